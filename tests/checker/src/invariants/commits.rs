//! What is applied or known to be committed never goes back while a replica is open, and nothing is applied that is not
//! committed.
//!
//! What it does not check: that what was committed stays in the log (the digests and the histories show that). After a
//! restart, or once it was opened again, a replica may know of less: it learns what is committed from its leader.

use std::collections::BTreeMap;

use super::{Invariant, ReplicaId, running_replicas, violation};
use crate::history::{NodeView, ReplicaView, Violation};

/// The latest indices of each replica.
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
        // Who has stopped applies and learns nothing more; what it says of itself may be of different moments.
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
        return Some(format!("its {name} index went back from {before} to {now}"));
    }
    (replica.applied > replica.committed).then(|| {
        format!("it has applied {} and knows only {} to be committed", replica.applied, replica.committed)
    })
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{replica, view, violation_messages};
    use super::*;

    fn at(committed: u64, applied: u64, snapshot: u64) -> NodeView {
        view(ReplicaView { committed, applied, snapshot, ..replica() })
    }

    #[test]
    fn growing_indices_and_restarts_pass() {
        let down = NodeView { at_ns: 0, node: 1, replicas: None };
        assert_eq!(
            violation_messages(
                CommitMonotonicity::default(),
                &[at(9, 8, 5), at(9, 9, 5), at(12, 10, 9), down, at(9, 9, 9)]
            ),
            ""
        );
        let reopened = view(ReplicaView { open_id: 2, committed: 7, applied: 7, ..replica() });
        assert_eq!(violation_messages(CommitMonotonicity::default(), &[at(9, 8, 50), reopened]), "");
    }

    #[test]
    fn index_regression_and_uncommitted_apply_are_detected() {
        let messages = |views: &[NodeView]| violation_messages(CommitMonotonicity::default(), views);
        assert!(messages(&[at(9, 8, 5), at(8, 8, 5)]).contains("its committed index went back from 9 to 8"));
        assert!(messages(&[at(9, 8, 5), at(9, 7, 5)]).contains("its applied index went back from 8 to 7"));
        assert!(messages(&[at(9, 8, 5), at(9, 8, 4)]).contains("its snapshot index went back from 5 to 4"));
        assert!(messages(&[at(9, 10, 5)]).contains("applied 10 and knows only 9"));
    }
}
