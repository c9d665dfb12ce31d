//! The part of `dump-consistency` that views can check: a frozen group accepts no writes, and a freeze ends
//! with its migration.
//!
//! Each replica reports its active freezes and the sum of its shards' write counters. The checks are:
//!
//! - All replicas of a group report the same sum for the whole duration of a freeze, once they have no
//!   intents. Until then they finish the transactions that were prepared before the freeze.
//! - A freeze does not start after it was thawed. A freeze that is already active may be reported as thawed:
//!   thawing a freeze ends only that freeze, but also marks all lower ids as thawed so that none of them can
//!   start.
//! - A freeze that has ended on a replica does not become active again.
//! - No leader is still frozen [`THAW_TIMEOUT_NS`] after the migration ended.
//!
//! Limits: writes that were acknowledged but not counted are left to [`super::dump_consistency`]. The timeout
//! does not apply to a group without a leader. A freeze that ends and restarts between two views is missed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Invariant, ReplicaId, running_replicas, violation};
use crate::history::{FreezeView, NodeView, ReplicaView, Violation};

/// How long a group may stay frozen after its migration has ended: the 30 s lease, in case the thaw is lost,
/// plus time for two elections.
const THAW_TIMEOUT_NS: u64 = 50_000_000_000;

/// Checks that freezes block writes and end in time.
#[derive(Default)]
pub struct FreezeSafety {
    /// The first reported write count and the reporting node, by `(gid, incarnation, freeze)`.
    writes: BTreeMap<(u64, u64, u64), (u64, u64)>,
    /// The freezes that were seen active and not thawed, by `(gid, incarnation, freeze)`.
    started: BTreeSet<(u64, u64, u64)>,
    /// The freezes seen on each `(node, replica, open id)`, and whether each is still active.
    active: BTreeMap<(u64, ReplicaId, u64), BTreeMap<u64, bool>>,
    /// The time at which each job was first seen in a terminal state.
    job_ended_ns: BTreeMap<u64, u64>,
}

impl Invariant for FreezeSafety {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (member, replica) in running_replicas(view).filter(|(_, replica)| !replica.is_state_unknown) {
            self.record_ended_jobs(view, replica);
            for freeze in self.reactivated_freezes(view.node, member, replica) {
                violations.push(violation(
                    "dump-consistency",
                    view,
                    format!("freeze {freeze} had ended on {member} but is active again"),
                ));
            }
            for freeze in &replica.freezes {
                let key = (member.gid, member.incarnation, freeze.freeze);
                if replica.shards.iter().all(|shard| shard.intents == 0)
                    && let (writes, node) = *self.writes.entry(key).or_insert((freeze.writes, view.node))
                    && writes != freeze.writes
                {
                    let message = format!(
                        "{member} on node {} was written to during freeze {}: {} writes, \
                         but {writes} on node {node}",
                        view.node, freeze.freeze, freeze.writes
                    );
                    violations.push(violation("dump-consistency", view, message));
                }
                if !freeze.thawed {
                    self.started.insert(key);
                } else if !self.started.contains(&key) {
                    let message = format!("freeze {} started on {member} after it was thawed", freeze.freeze);
                    violations.push(violation("dump-consistency", view, message));
                }
                if replica.role == "leader" && self.outlives_job(view, freeze) {
                    let message = format!(
                        "{member} is still read-only for migration {}, which has ended",
                        freeze.migration
                    );
                    violations.push(violation("dump-consistency", view, message));
                }
            }
        }
        violations
    }

    fn on_restart(&mut self, node: u64) {
        self.active.retain(|(at, ..), _| *at != node);
    }
}

impl FreezeSafety {
    fn reactivated_freezes(&mut self, node: u64, member: ReplicaId, replica: &ReplicaView) -> Vec<u64> {
        let active = self.active.entry((node, member, replica.open_id)).or_default();
        let now: BTreeSet<u64> = replica.freezes.iter().map(|freeze| freeze.freeze).collect();
        let reactivated = now.iter().copied().filter(|freeze| active.get(freeze) == Some(&false)).collect();
        active.iter_mut().for_each(|(freeze, is_active)| *is_active = now.contains(freeze));
        active.extend(now.into_iter().map(|freeze| (freeze, true)));
        reactivated
    }

    fn record_ended_jobs(&mut self, view: &NodeView, replica: &ReplicaView) {
        for job in replica.jobs.iter().filter(|job| job.is_terminal()) {
            self.job_ended_ns.entry(job.id).or_insert(view.at_ns);
        }
    }

    fn outlives_job(&self, view: &NodeView, freeze: &FreezeView) -> bool {
        self.job_ended_ns.get(&freeze.migration).is_some_and(|since| view.at_ns > since + THAW_TIMEOUT_NS)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{replica, view, violation_messages};
    use super::*;
    use crate::history::JobView;

    const FREEZE: FreezeView = FreezeView { freeze: 3, migration: 7, writes: 0, thawed: false };

    fn frozen(writes: u64) -> NodeView {
        view(ReplicaView { freezes: vec![FreezeView { writes, ..FREEZE }], ..replica() })
    }

    fn frozen_after_thaw(writes: u64) -> NodeView {
        view(ReplicaView { freezes: vec![FreezeView { writes, thawed: true, ..FREEZE }], ..replica() })
    }

    fn ended(at_ns: u64) -> NodeView {
        let job = JobView { id: 7, state: "cancelled".to_owned(), ..JobView::default() };
        NodeView { at_ns, ..view(ReplicaView { gid: 0, jobs: vec![job], ..replica() }) }
    }

    #[test]
    fn freeze_without_writes_passes() {
        let later = NodeView { at_ns: 30_000_000_000, ..frozen(40) };
        assert_eq!(violation_messages(FreezeSafety::default(), &[frozen(40), ended(1_000), later]), "");
    }

    #[test]
    fn write_during_freeze_is_detected() {
        let messages = violation_messages(FreezeSafety::default(), &[frozen(40), frozen(41)]);
        assert!(messages.contains("written to during freeze 3"), "{messages}");
    }

    #[test]
    fn writes_may_grow_only_until_the_last_intent_is_finished() {
        let messages = |states: [(u64, u64); 3]| {
            let views = states.map(|(writes, intents)| {
                let mut view = frozen(writes);
                view.replicas.iter_mut().flatten().for_each(|replica| replica.shards[0].intents = intents);
                view
            });
            violation_messages(FreezeSafety::default(), &views)
        };
        assert_eq!(messages([(40, 2), (43, 0), (41, 1)]), "", "the last view is of a lagging replica");
        assert!(messages([(40, 0), (40, 1), (41, 0)]).contains("written to during freeze 3"));
    }

    #[test]
    fn reactivated_freeze_is_detected() {
        let none = || view(replica());
        let reactivated =
            violation_messages(FreezeSafety::default(), &[frozen(40), none(), frozen_after_thaw(40)]);
        assert!(
            reactivated
                .contains("freeze 3 had ended on member 11 of group 1 (incarnation 1) but is active again"),
            "{reactivated}"
        );
        let down = NodeView { at_ns: 0, node: 1, replicas: None };
        let mut replayed = FreezeSafety::default();
        [frozen(40), none(), down].iter().for_each(|view| drop(replayed.observe(view)));
        replayed.on_restart(1);
        assert!(replayed.observe(&frozen(40)).is_empty(), "a restarted replica replays its log");
    }

    #[test]
    fn freeze_after_thaw_or_outliving_job_is_detected() {
        assert!(
            violation_messages(FreezeSafety::default(), &[frozen_after_thaw(40)])
                .contains("after it was thawed")
        );
        let earlier = [frozen(40), frozen_after_thaw(40)];
        assert_eq!(violation_messages(FreezeSafety::default(), &earlier), "", "a later freeze was thawed");
        let later = NodeView { at_ns: 90_000_000_000, ..frozen(40) };
        let messages = violation_messages(FreezeSafety::default(), &[ended(1_000), later]);
        assert!(messages.contains("still read-only for migration 7"), "{messages}");
    }
}
