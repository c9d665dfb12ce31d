//! The `config-order` invariant: the config numbers of a replica and of its shards never decrease, and no
//! shard is at a later config than its group.
//!
//! The numbers may decrease when the replica is restarted or reopened, because it replays its log. Views are
//! samples and may miss configs, so the state machine's own tests check that configs are applied one by one.

use std::collections::BTreeMap;

use super::{Invariant, ReplicaId, running_replicas, violation};
use crate::history::{NodeView, ReplicaView, Violation};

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
        // Entries are kept after a shard leaves: if it returns, it must not be at an earlier config.
        let shards: Vec<(u32, u64)> =
            replica.shards.iter().map(|shard| (shard.shard, shard.config)).collect();
        if replica.config < before {
            return Some(format!("replica config went back from {before} to {}", replica.config));
        }
        for (shard, config) in shards {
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

#[cfg(test)]
mod tests {
    use super::super::fixture::{replica, shard, view, violation_messages};
    use super::*;

    fn at(config: u64, shard_config: u64) -> NodeView {
        view(ReplicaView { config, shards: vec![shard(0, "serving", shard_config)], ..replica() })
    }

    #[test]
    fn growing_configs_and_restarts_pass() {
        let down = NodeView { at_ns: 0, node: 1, replicas: None };
        assert_eq!(
            violation_messages(ConfigOrder::default(), &[at(3, 3), at(5, 4), at(5, 5), down, at(4, 4)]),
            ""
        );
        let mut invariant = ConfigOrder::default();
        assert_eq!(invariant.observe(&at(5, 5)), []);
        invariant.on_restart(1);
        assert_eq!(invariant.observe(&at(4, 4)), []);
        let reopened = view(ReplicaView { open_id: 2, config: 3, shards: Vec::new(), ..replica() });
        assert_eq!(invariant.observe(&reopened), []);
    }

    #[test]
    fn unknown_state_is_no_regression_and_hides_none() {
        let unknown = view(ReplicaView { is_state_unknown: true, config: 0, ..replica() });
        let then = |last| violation_messages(ConfigOrder::default(), &[at(3, 3), unknown.clone(), last]);
        assert_eq!(then(at(3, 3)), "");
        assert!(then(at(2, 2)).contains("replica config went back from 3 to 2"));
    }

    #[test]
    fn config_regression_is_detected() {
        assert!(
            violation_messages(ConfigOrder::default(), &[at(3, 3), at(2, 2)])
                .contains("replica config went back from 3 to 2")
        );
        assert!(
            violation_messages(ConfigOrder::default(), &[at(5, 5), at(5, 4)])
                .contains("shard 0 went back from 5 to 4")
        );
        assert!(
            violation_messages(ConfigOrder::default(), &[at(5, 6)])
                .contains("shard 0 is at config 6, ahead of its group at 5")
        );
    }
}
