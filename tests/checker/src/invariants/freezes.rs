//! I11, its first half: while a freeze is in force nothing is written, and a freeze ends with its migration.
//!
//! A replica says which freezes are in force and what its shards' write counters add up to. That sum belongs to the freeze:
//! every replica of the group says the same for as long as the freeze lasts. A freeze that the same replica calls thawed
//! does not begin. (One that is in force may be called so: the thaw of a later freeze refuses all earlier ones, and ends only its own.) One that has
//! ended does not begin again. And a migration that is over does not leave a group read-only for longer than a freeze's lease and the time in which
//! a thaw may get lost.
//!
//! What it does not check: that no write was acknowledged (the dump shows that: `cut`), a group that has no leader, and a freeze
//! that ended and began again between two looks.

use std::collections::{BTreeMap, BTreeSet};

use super::{Invariant, Member, running, violation};
use crate::history::{FreezeView, ReplicaView, View, Violation};

/// How long a group may stay read-only once its migration is over: a lease of 30 s, and two elections.
const OUTLIVES_NS: u64 = 50_000_000_000;

/// What was seen of freezes.
#[derive(Default)]
pub struct Freezes {
    /// By group, incarnation and freeze: the writes at its beginning, and who said so.
    writes: BTreeMap<(u64, u64, u64), (u64, u64)>,
    /// Those that began while nobody called them thawed.
    begun: BTreeSet<(u64, u64, u64)>,
    /// By replica, since it was opened: the freezes that were seen in force, and whether they still are.
    stand: BTreeMap<(u64, Member, u64), BTreeMap<u64, bool>>,
    /// By migration: when it was first seen to be over.
    over: BTreeMap<u64, u64>,
}

impl Invariant for Freezes {
    fn see(&mut self, view: &View) -> Vec<Violation> {
        let mut found = Vec::new();
        for (member, replica) in running(view) {
            self.remember(view, replica);
            for freeze in self.begun_again(view.node, member, replica) {
                found.push(violation(
                    "I11",
                    view,
                    format!("freeze {freeze} had ended on {member} and began again"),
                ));
            }
            for freeze in &replica.freezes {
                let key = (member.gid, member.incarnation, freeze.freeze);
                let (writes, node) = *self.writes.entry(key).or_insert((freeze.writes, view.node));
                if writes != freeze.writes {
                    let what = format!(
                        "{member} on node {} was written to during freeze {}: {} writes, and {writes} on node {node}",
                        view.node, freeze.freeze, freeze.writes
                    );
                    found.push(violation("I11", view, what));
                }
                if !freeze.over {
                    self.begun.insert(key);
                } else if !self.begun.contains(&key) {
                    let what = format!("freeze {} began on {member} and was thawed for good", freeze.freeze);
                    found.push(violation("I11", view, what));
                }
                if replica.role == "leader" && self.outlives(view, freeze) {
                    let what = format!(
                        "{member} is still read-only for migration {}, which is over",
                        freeze.migration
                    );
                    found.push(violation("I11", view, what));
                }
            }
        }
        found
    }

    fn restarted(&mut self, node: u64) {
        self.stand.retain(|(at, ..), _| *at != node);
    }
}

impl Freezes {
    fn begun_again(&mut self, node: u64, member: Member, replica: &ReplicaView) -> Vec<u64> {
        let stand = self.stand.entry((node, member, replica.opening)).or_default();
        let now: BTreeSet<u64> = replica.freezes.iter().map(|freeze| freeze.freeze).collect();
        let again = now.iter().copied().filter(|freeze| stand.get(freeze) == Some(&false)).collect();
        stand.iter_mut().for_each(|(freeze, stands)| *stands = now.contains(freeze));
        stand.extend(now.into_iter().map(|freeze| (freeze, true)));
        again
    }

    fn remember(&mut self, view: &View, replica: &ReplicaView) {
        for job in replica.jobs.iter().filter(|job| job.is_terminal()) {
            self.over.entry(job.id).or_insert(view.at_ns);
        }
    }

    fn outlives(&self, view: &View, freeze: &FreezeView) -> bool {
        self.over.get(&freeze.migration).is_some_and(|since| view.at_ns > since + OUTLIVES_NS)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{replica, told, view};
    use super::*;
    use crate::history::JobView;

    fn frozen(writes: u64, over: bool) -> View {
        view(ReplicaView { freezes: vec![FreezeView { freeze: 3, migration: 7, writes, over }], ..replica() })
    }

    fn ended(at_ns: u64) -> View {
        let job = JobView { id: 7, state: "cancelled".to_owned(), ..JobView::default() };
        View { at_ns, ..view(ReplicaView { gid: 0, jobs: vec![job], ..replica() }) }
    }

    #[test]
    fn a_freeze_that_holds_is_honest() {
        let later = View { at_ns: 30_000_000_000, ..frozen(40, false) };
        assert_eq!(told(Freezes::default(), &[frozen(40, false), ended(1_000), later]), "");
    }

    #[test]
    fn a_write_during_a_freeze_is_found() {
        let words = told(Freezes::default(), &[frozen(40, false), frozen(41, false)]);
        assert!(words.contains("written to during freeze 3"), "{words}");
    }

    #[test]
    fn a_freeze_that_begins_again_is_found() {
        let none = || view(replica());
        let again = told(Freezes::default(), &[frozen(40, false), none(), frozen(40, true)]);
        assert!(
            again.contains("freeze 3 had ended on member 11 of group 1 (incarnation 1) and began again"),
            "{again}"
        );
        let down = View { at_ns: 0, node: 1, replicas: None };
        let mut replayed = Freezes::default();
        [frozen(40, false), none(), down].iter().for_each(|view| drop(replayed.see(view)));
        replayed.restarted(1);
        assert!(replayed.see(&frozen(40, false)).is_empty(), "its log is applied again");
    }

    #[test]
    fn a_freeze_that_is_over_or_outlives_its_job_is_found() {
        assert!(told(Freezes::default(), &[frozen(40, true)]).contains("thawed for good"));
        let earlier = [frozen(40, false), frozen(40, true)];
        assert_eq!(told(Freezes::default(), &earlier), "", "the thaw of a later one");
        let later = View { at_ns: 90_000_000_000, ..frozen(40, false) };
        let words = told(Freezes::default(), &[ended(1_000), later]);
        assert!(words.contains("still read-only for migration 7"), "{words}");
    }
}
