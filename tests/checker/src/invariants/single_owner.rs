//! I4: at most one group serves a shard at any configuration.
//!
//! A replica that serves a shard says at which configuration its group owns it; one that the shard is leaving, that its
//! group owned it at the configuration before that of the move. A configuration has one owner for each shard, so two
//! groups that say the same number contradict each other, at whatever moments they said it.
//!
//! What it does not check: that an old owner has stopped before the new one begins (both say true numbers, which
//! differ): the histories show that, by stale or lost values and by configurations that go back. A replica that falls
//! behind may truthfully say that it serves at an old configuration.

use std::collections::BTreeMap;

use super::{Invariant, running_replicas, violation};
use crate::history::{NodeView, ShardView, Violation};

/// Who has said to own which shard at which configuration.
#[derive(Default)]
pub struct SingleOwner {
    /// By shard and configuration: the group, and the node that said so first.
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
                        "two groups own shard {} at config {config}: group {gid} on node {node}, and {member} on node {}",
                        shard.shard, view.node
                    );
                    violations.push(violation("single-owner", view, message));
                }
            }
        }
        violations
    }
}

/// The last configuration at which the group certainly owns a shard of which it says this.
fn owned_at(shard: &ShardView) -> Option<u64> {
    match &shard.phase[..] {
        "serving" | "gcing" | "pulling" => Some(shard.config),
        "be_pulling" | "sealed" => shard.config.checked_sub(1),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{replica, shard, view, violation_messages};
    use super::*;
    use crate::history::ReplicaView;

    fn with(gid: u64, phase: &str, config: u64) -> NodeView {
        view(ReplicaView { gid, shards: vec![shard(4, phase, config)], ..replica() })
    }

    #[test]
    fn shard_move_passes() {
        let views = [
            with(1, "serving", 3),
            with(1, "be_pulling", 4),
            with(2, "pulling", 4),
            with(1, "sealed", 4),
            with(2, "gcing", 4),
            with(2, "serving", 6),
            with(1, "serving", 3),
        ];
        assert_eq!(violation_messages(SingleOwner::default(), &views), "");
    }

    #[test]
    fn two_owners_are_detected() {
        let both = [with(1, "serving", 4), with(2, "gcing", 4)];
        assert!(
            violation_messages(SingleOwner::default(), &both).contains("two groups own shard 4 at config 4")
        );
        let kept = [with(1, "sealed", 5), with(2, "serving", 4)];
        assert!(
            violation_messages(SingleOwner::default(), &kept).contains("two groups own shard 4 at config 4")
        );
    }
}
