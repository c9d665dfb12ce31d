//! The `leaders` invariant: a group has at most one leader per term (Election Safety, figure 3 of the Raft
//! paper).
//!
//! Leaders that appear in no view are not checked.

use std::collections::BTreeMap;

use super::{Invariant, running_replicas, violation};
use crate::history::{NodeView, Violation};

/// The number of terms remembered per group.
const TERMS_MAX: usize = 4096;

/// Checks that no two members lead a group in the same term.
#[derive(Default)]
pub struct ElectionSafety {
    /// The leader's member id, by `(gid, incarnation)` and term.
    groups: BTreeMap<(u64, u64), BTreeMap<u64, u64>>,
}

impl Invariant for ElectionSafety {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (member, replica) in running_replicas(view).filter(|(_, replica)| replica.role == "leader") {
            let group = self.groups.entry((member.gid, member.incarnation)).or_default();
            let leader = *group.entry(replica.term).or_insert(member.member);
            if leader != member.member {
                let message = format!("two leaders in term {}: member {leader}, and {member}", replica.term);
                violations.push(violation("leaders", view, message));
            }
            if group.len() > TERMS_MAX {
                group.pop_first();
            }
        }
        violations
    }
}
