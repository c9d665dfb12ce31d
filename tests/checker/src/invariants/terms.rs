//! The `terms` invariant: a replica's term never decreases, because Raft persists a term before acting on it
//! (figure 2 of the Raft paper).
//!
//! A view shows the in-memory term, which a restart may lose if it was not yet persisted. A term in which the
//! replica was leader must have been persisted, so after a restart the term is compared only with the last
//! term in which the replica led.
//!
//! A replica that loses its disk returns with a new member id and is tracked separately.

use std::collections::BTreeMap;

use super::{Invariant, ReplicaId, running_replicas, violation};
use crate::history::{NodeView, Violation};

/// Checks that each replica's term only increases.
#[derive(Default)]
pub struct TermMonotonicity {
    members: BTreeMap<ReplicaId, TermState>,
}

#[derive(Clone, Copy, Default)]
struct TermState {
    node: u64,
    open_id: u64,
    latest: u64,
    /// The latest term in which the replica was leader.
    last_led: u64,
}

impl Invariant for TermMonotonicity {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (member, replica) in running_replicas(view) {
            let state = self.members.entry(member).or_default();
            if replica.open_id != state.open_id {
                state.open_id = replica.open_id;
                state.latest = state.last_led;
            }
            if replica.term < state.latest {
                let message =
                    format!("the term of {member} went back from {} to {}", state.latest, replica.term);
                violations.push(violation("terms", view, message));
            }
            state.node = view.node;
            state.latest = replica.term;
            if replica.role == "leader" {
                state.last_led = replica.term;
            }
        }
        violations
    }

    fn on_restart(&mut self, node: u64) {
        let on_node = self.members.values_mut().filter(|state| state.node == node);
        on_node.for_each(|state| state.latest = state.last_led);
    }

    fn on_disk_rollback(&mut self, node: u64) {
        self.members.retain(|_, state| state.node != node);
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{replica, view, violation_messages};
    use super::*;
    use crate::history::ReplicaView;

    fn at(term: u64, role: &str) -> NodeView {
        view(ReplicaView { term, role: role.to_owned(), ..replica() })
    }

    #[test]
    fn term_regression_is_detected() {
        assert_eq!(
            violation_messages(
                TermMonotonicity::default(),
                &[at(3, "leader"), at(3, "follower"), at(7, "candidate")]
            ),
            ""
        );
        let down = NodeView { at_ns: 0, node: 1, replicas: None };
        let messages =
            violation_messages(TermMonotonicity::default(), &[at(3, "follower"), down, at(2, "follower")]);
        assert!(messages.contains("went back from 3 to 2"));
    }

    #[test]
    fn restart_may_only_lose_unpersisted_term() {
        let after = |before: NodeView, after: NodeView| {
            let mut terms = TermMonotonicity::default();
            terms.observe(&before);
            terms.on_restart(1);
            terms.observe(&after).len()
        };
        assert_eq!(after(at(3, "candidate"), at(2, "follower")), 0, "the vote had not reached the disk");
        let reopened =
            |term, open_id| view(ReplicaView { term, open_id, role: "follower".to_owned(), ..replica() });
        assert_eq!(violation_messages(TermMonotonicity::default(), &[reopened(3, 1), reopened(2, 2)]), "");
        assert!(
            violation_messages(TermMonotonicity::default(), &[at(3, "leader"), reopened(2, 2)])
                .contains("went back from 3 to 2")
        );
        assert_eq!(after(at(3, "leader"), at(2, "follower")), 1, "a leader has persisted its term");
    }

    #[test]
    fn disk_rollback_may_restore_old_term() {
        let violation_count = |node| {
            let mut terms = TermMonotonicity::default();
            terms.observe(&at(3, "leader"));
            terms.on_disk_rollback(node);
            terms.observe(&at(2, "follower")).len()
        };
        assert_eq!((violation_count(1), violation_count(2)), (0, 1), "only the rolled-back node is exempt");
    }
}
