//! The `commits` invariant: a replica's commit, applied and snapshot indexes never decrease while it is open,
//! and it applies only committed entries.
//!
//! The indexes may decrease when the replica is restarted or reopened, because it relearns the commit index
//! from the leader. The loss of a committed entry is detected by `replica-consistency` and the history
//! checkers.

use std::collections::BTreeMap;

use super::{Invariant, ReplicaId, running_replicas, violation};
use crate::history::{NodeView, ReplicaView, Violation};

/// Checks that each replica's indexes only increase.
#[derive(Default)]
pub struct CommitMonotonicity {
    latest: BTreeMap<(u64, ReplicaId, u64), [u64; 3]>,
}

impl Invariant for CommitMonotonicity {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        if view.replicas.is_none() {
            self.on_restart(view.node);
        }
        let mut violations = Vec::new();
        // Skip stopped replicas: they make no progress, and their indexes may have been sampled at different
        // times.
        for (member, replica) in running_replicas(view).filter(|(_, replica)| replica.role != "stopped") {
            let before = self
                .latest
                .insert((view.node, member, replica.open_id), indices(replica))
                .unwrap_or_default();
            violations.extend(
                check_indices(before, replica)
                    .map(|message| violation("commits", view, format!("{member}: {message}"))),
            );
        }
        violations
    }

    fn on_restart(&mut self, node: u64) {
        self.latest.retain(|(at, ..), _| *at != node);
    }
}

fn indices(replica: &ReplicaView) -> [u64; 3] {
    [replica.committed, replica.applied, replica.snapshot]
}

fn check_indices(before: [u64; 3], replica: &ReplicaView) -> Option<String> {
    let names = ["committed", "applied", "snapshot"];
    let mut all = names.into_iter().zip(before).zip(indices(replica));
    if let Some(((name, before), now)) = all.find(|((_, before), now)| now < before) {
        return Some(format!("{name} index went back from {before} to {now}"));
    }
    (replica.applied > replica.committed)
        .then(|| format!("applied index {} exceeds commit index {}", replica.applied, replica.committed))
}
