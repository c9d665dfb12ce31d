//! The `single-owner` invariant: at most one group owns a shard in any config.
//!
//! A replica that serves or pulls a shard claims ownership in the shard's current config. The source of a
//! move claims ownership in the config before the move. A config assigns each shard to one group, so two
//! groups that claim the same config contradict each other, regardless of when they reported it.
//!
//! This does not prove that the source stops serving before the target starts, because the two claim
//! different configs, and a lagging replica may legitimately report an old one. The history checkers detect
//! such an overlap as a stale read, a lost write or a config regression.

use std::collections::BTreeMap;

use super::{Invariant, running_replicas, violation};
use crate::history::{NodeView, ShardView, Violation};

/// Checks that no two groups claim a shard in the same config.
#[derive(Default)]
pub struct SingleOwner {
    /// The claiming gid and the first node that reported the claim, by `(shard, config)`.
    claims: BTreeMap<(u32, u64), (u64, u64)>,
}

impl Invariant for SingleOwner {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (member, replica) in running_replicas(view) {
            for shard in &replica.shards {
                let Some(config) = owned_at(shard) else { continue };
                let (gid, node) =
                    *self.claims.entry((shard.shard, config)).or_insert((member.gid, view.node));
                if gid != member.gid {
                    let message = format!(
                        "two groups own shard {} at config {config}: group {gid} on node {node}, \
                         and {member} on node {}",
                        shard.shard, view.node
                    );
                    violations.push(violation("single-owner", view, message));
                }
            }
        }
        violations
    }
}

/// Returns the latest config in which the reporting group is known to own the shard.
fn owned_at(shard: &ShardView) -> Option<u64> {
    match &shard.phase[..] {
        "serving" | "gcing" | "pulling" => Some(shard.config),
        "be_pulling" | "sealed" => shard.config.checked_sub(1),
        _ => None,
    }
}
