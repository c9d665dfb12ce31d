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
