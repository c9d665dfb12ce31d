//! The `config-order` invariant: the config numbers of a replica and of its shards never decrease, and no
//! shard is at a later config than its group.
//!
//! The numbers may decrease when the replica is restarted or reopened, because it replays its log. Views are
//! samples and may miss configs, so the state machine's own tests check that configs are applied one by one.

use std::collections::BTreeMap;

use super::{Invariant, ReplicaId, running_replicas, violation};
use crate::history::{NodeView, ReplicaView, ShardView, Violation};

/// Checks that each replica's config numbers only increase.
#[derive(Default)]
pub struct ConfigOrder {
    latest: BTreeMap<(u64, ReplicaId, u64), LatestConfigs>,
}

#[derive(Default)]
struct LatestConfigs {
    config: u64,
    shards: BTreeMap<u32, u64>,
}

impl Invariant for ConfigOrder {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        if view.replicas.is_none() {
            self.on_restart(view.node);
        }
        let mut violations = Vec::new();
        for (member, replica) in running_replicas(view).filter(|(_, replica)| !replica.is_state_unknown) {
            let latest = self.latest.entry((view.node, member, replica.open_id)).or_default();
            violations.extend(
                latest
                    .check(replica)
                    .map(|message| violation("config-order", view, format!("{member}: {message}"))),
            );
        }
        violations
    }

    fn on_restart(&mut self, node: u64) {
        self.latest.retain(|(at, ..), _| *at != node);
    }
}

impl LatestConfigs {
    fn check(&mut self, replica: &ReplicaView) -> Option<String> {
        let before = std::mem::replace(&mut self.config, replica.config);
        if replica.config < before {
            return Some(format!("replica config went back from {before} to {}", replica.config));
        }
        // Entries are kept after a shard leaves: if it returns, it must not be at an earlier config.
        for &ShardView { shard, config, .. } in &replica.shards {
            let before = self.shards.insert(shard, config).unwrap_or_default();
            if config < before {
                return Some(format!("the config of shard {shard} went back from {before} to {config}"));
            }
            if config > replica.config {
                return Some(format!(
                    "shard {shard} is at config {config}, ahead of its group at {}",
                    replica.config
                ));
            }
        }
        None
    }
}
