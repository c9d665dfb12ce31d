//! Tracks the incoming replicas of the scheduler's own changes, so that it can choose another target for one
//! that cannot catch up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Registry, Replica};
use flotilla_shardctrler::api::ChangeCause;
use flotilla_shardctrler::placement::{Health, Observations};
use tokio::time::Instant;

/// How long a target must be down, stopped, stalled or not ready without a break. A restart or a link that
/// is silent for some seconds takes less.
const FAILURE_DURATION_MIN: Duration = Duration::from_secs(20);
/// How long a group avoids a target that has failed while its node was alive. Without the replica, such a
/// node may look healthy again.
const COOLDOWN: Duration = Duration::from_secs(300);

/// The state that the scheduler keeps between polls. Both maps are keyed by (gid, node).
#[derive(Default)]
pub struct FailedTargets {
    failing_since: BTreeMap<(u64, u64), Instant>,
    avoided_until: BTreeMap<(u64, u64), Instant>,
}

impl FailedTargets {
    /// Returns the value of [`Observations::failed_targets`]. `is_ready` returns whether the node has opened
    /// its replica of the group with this gid, and has disk space.
    pub fn update(
        &mut self,
        registry: &Registry,
        observed: &Observations,
        is_ready: impl Fn(u64, &Replica) -> bool,
    ) -> BTreeSet<(u64, u64)> {
        let now = Instant::now();
        let before = std::mem::take(&mut self.failing_since);
        // A recovery chooses its own targets.
        for group in registry.groups.iter().filter(|_| registry.active_recovery().is_none()) {
            let Some(change) = &group.change else { continue };
            let node = change.adding_node;
            let Some(replica) = group.replicas.iter().find(|replica| replica.node == node) else { continue };
            let target = (group.gid, node);
            self.avoided_until.remove(&target);
            let is_own = !matches!(
                change.cause(),
                ChangeCause::Requested | ChangeCause::Wiped | ChangeCause::Rollback
            );
            let is_alive = observed.health.get(&node) == Some(&Health::Alive);
            let is_failing =
                !is_alive || observed.stopped.contains_key(&target) || !is_ready(group.gid, replica);
            if is_own && is_failing {
                let since = before.get(&target).copied().unwrap_or(now);
                self.failing_since.insert(target, since);
                if now - since >= FAILURE_DURATION_MIN {
                    self.avoided_until.insert(target, if is_alive { now + COOLDOWN } else { now });
                }
            }
        }
        self.avoided_until.retain(|_, until| *until >= now);
        self.avoided_until.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{GroupRecord, ReplicaChange};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn target_fails_only_without_a_break_and_is_avoided_if_it_was_alive() {
        let drain = Some(ChangeCause::Drain);
        let requested = Some(ChangeCause::Requested);
        let mut tracker = FailedTargets::default();
        for (step, seconds_later, cause, health, is_low, expected) in [
            ("the target is silent", 0, drain, Health::Suspect, false, false),
            ("it answers again", 15, drain, Health::Alive, false, false),
            ("it is silent again", 15, drain, Health::Suspect, false, false),
            ("it stays silent", 20, drain, Health::Suspect, false, true),
            ("it returns after the rollback", 1, None, Health::Alive, false, false),
            ("its disk is low", 1, drain, Health::Alive, true, false),
            ("its disk stays low", 20, drain, Health::Alive, true, true),
            ("it recovers while it is still the target", 1, drain, Health::Alive, false, false),
            ("its disk is low again", 1, drain, Health::Alive, true, false),
            ("its disk stays low again", 20, drain, Health::Alive, true, true),
            ("the rollback frees its disk", 299, None, Health::Alive, false, true),
            ("the cooldown ends", 2, None, Health::Alive, false, false),
            ("an operator's target is silent", 1, requested, Health::Suspect, false, false),
            ("that target stays silent", 60, requested, Health::Suspect, false, false),
        ] {
            tokio::time::advance(Duration::from_secs(seconds_later)).await;
            let change = cause.map(|cause| ReplicaChange {
                cause: cause.into(),
                adding_node: 4,
                ..Default::default()
            });
            let replicas = vec![Replica { node: 4, ..Replica::default() }];
            let groups = vec![GroupRecord { gid: 7, replicas, change, ..GroupRecord::default() }];
            let observed = Observations { health: [(4, health)].into(), ..Observations::default() };
            let failed =
                tracker.update(&Registry { groups, ..Registry::default() }, &observed, |_, _| !is_low);
            assert_eq!(failed.contains(&(7, 4)), expected, "{step}");
        }
    }
}
