//! A leader that has been replaced stops reporting a quorum.
//!
//! The quorum that has elected a successor rejects the old leader from then on, and it overlaps every other
//! quorum. The check needs no knowledge of the faults, but it says nothing about a group without a successor
//! or about followers.

use std::collections::BTreeMap;

use super::{Invariant, running_replicas, violation};
use crate::history::{NodeView, Violation};

/// How long a replaced leader may still report a quorum: two election timeouts of up to 2 s, the timeout of
/// an append whose reply is delayed, and a margin.
const DELAY_NS_MAX: u64 = 8_000_000_000;

/// Checks that no leader reports a quorum long after a leader of a later term was seen.
#[derive(Default)]
pub struct ReportedQuorum {
    /// When the leader of each term was first seen, by gid and incarnation.
    groups: BTreeMap<(u64, u64), BTreeMap<u64, u64>>,
    /// Whether a voter may have forgotten a term, so that two leaders can both have a quorum.
    has_rolled_back: bool,
}

impl Invariant for ReportedQuorum {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (member, replica) in running_replicas(view).filter(|(_, replica)| replica.role == "leader") {
            let leaders = self.groups.entry((member.gid, member.incarnation)).or_default();
            let is_old = |seen_ns: u64| view.at_ns.saturating_sub(seen_ns) > DELAY_NS_MAX;
            // A candidate that is paused learns of its election late, and counts from then.
            let has_led_long = is_old(*leaders.entry(replica.term).or_insert(view.at_ns));
            let successor = leaders.iter().find(|(term, seen_ns)| **term > replica.term && is_old(**seen_ns));
            if let Some((term, _)) = successor.filter(|_| has_led_long && !self.has_rolled_back)
                && replica.has_quorum
            {
                let message = format!(
                    "{member} reports a quorum in term {}, long after the election of term {term}",
                    replica.term
                );
                violations.push(violation("reported-quorum", view, message));
            }
        }
        violations
    }

    fn on_disk_rollback(&mut self, _node: u64) {
        self.has_rolled_back = true;
    }
}
