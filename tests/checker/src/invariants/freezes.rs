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
