//! Judges a recorded run from its lines alone: the history, what nodes said of themselves, and whether faults fired.
//!
//! What it does not judge: what only the running cluster could show (I7 and I9, panics), and silences of shards (I8), whose bound
//! is the run's own. If the run's own violations are in the record, they are given back as they are.

use std::collections::BTreeMap;

use crate::check::{Verdicts, judge_within};
use crate::history::{Event, Fault, Line, Operation, Run, View, Violation};
use crate::invariants::{Invariants, non_vacuity};
use crate::read::ReadError;
use crate::verdict::Limits;

/// What came of it.
#[derive(Clone, Debug)]
pub struct Judged {
    /// What was run, if the record says so.
    pub run: Option<Run>,
    /// The operations.
    pub history: Vec<Operation>,
    /// What the checkers say of them (I1, I2, I3).
    pub verdicts: Verdicts,
    /// How many views there are.
    pub views: usize,
    /// What the views violate, and faults that did not fire.
    pub invariants: Vec<Violation>,
    /// What the run itself recorded as violated.
    pub recorded: Vec<Violation>,
}

impl Judged {
    /// Whether nothing is wrong.
    pub fn holds(&self) -> bool {
        self.verdicts.hold() && self.invariants.is_empty() && self.recorded.is_empty()
    }
}

/// Reads and judges. The first line that cannot be read ends it.
pub fn judge(lines: impl Iterator<Item = Result<Line, ReadError>>) -> Result<Judged, ReadError> {
    let mut nodes = Nodes::default();
    let (mut run, mut history, mut faults, mut recorded) =
        (None, Vec::new(), Vec::<Fault>::new(), Vec::new());
    for line in lines {
        match line? {
            Line::Run(it) => run = Some(it),
            Line::Op(operation) => history.push(operation),
            Line::Fault(fault) => faults.push(fault),
            Line::View(view) => nodes.said(&view),
            Line::Event(event) => nodes.met(&event),
            Line::Violation(violation) => recorded.push(violation),
            Line::Message(_) | Line::End(_) => {}
        }
    }
    let Nodes { views, found: mut invariants, .. } = nodes;
    invariants.extend(non_vacuity::check(
        &history,
        &faults,
        non_vacuity::Floor { acknowledged: 0, faults: 0 },
    ));
    let verdicts =
        judge_within(&history, &Limits { shards: run.as_ref().and_then(shards), ..Limits::default() });
    Ok(Judged { run, history, verdicts, views, invariants, recorded })
}

/// The nodes, as the record tells of them.
#[derive(Default)]
struct Nodes {
    invariants: Invariants,
    /// When each of them was started last.
    started: BTreeMap<u64, u64>,
    views: usize,
    found: Vec<Violation>,
}

impl Nodes {
    fn said(&mut self, view: &View) {
        self.views += 1;
        self.found.extend(self.invariants.see(view));
        // Asked for before the node was started again, and written down after that: it is of the life before.
        if self.started.get(&view.node).is_some_and(|started| view.at_ns < *started) {
            self.invariants.restarted(view.node);
        }
    }

    fn met(&mut self, event: &Event) {
        match (&event.name[..], event.node) {
            // Chaos and the simulation on the wire write the one, the ordinary simulation the other, before every start.
            ("restarted" | "started", Some(node)) => {
                self.started.insert(node, event.at_ns);
                self.invariants.restarted(node);
            }
            ("forgot", Some(node)) => self.invariants.forgot(node),
            // Another cluster on the same machines: nothing of the first one is left.
            ("begun_anew", _) => self.invariants = Invariants::default(),
            _ => {}
        }
    }
}

/// How many shards the run had, if it says so.
pub fn shards(run: &Run) -> Option<u32> {
    run.choices.get("shards")?.parse().ok().filter(|shards| *shards > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::{Break, Shape, broken, history};
    use crate::history::ReplicaView;

    fn judged(lines: Vec<Line>) -> Judged {
        judge(lines.into_iter().map(Ok)).expect("good lines")
    }

    fn ops(history: Vec<Operation>) -> Vec<Line> {
        history.into_iter().map(Line::Op).collect()
    }

    #[test]
    fn a_good_run_holds_and_a_broken_one_does_not() {
        let shape = Shape::default();
        assert!(judged(ops(history(3, &shape))).holds());
        let stale = broken(3, &shape, Break::StaleRead).expect("an occasion");
        assert!(judged(ops(stale)).verdicts.found_by().starts_with('A'));
    }

    #[test]
    fn the_number_of_shards_counts() {
        // The version of one key goes back below that of another: nothing is wrong unless they share a shard.
        let shape = Shape { shards: 1, unknown_per_mille: 0, ..Shape::default() };
        let back = broken(5, &shape, Break::VersionBack).expect("an occasion");
        let mut run = Run::default();
        run.choices.insert("shards".to_owned(), "1".to_owned());
        let lines = [Line::Run(run)].into_iter().chain(ops(back)).collect();
        assert_eq!(judged(lines).verdicts.found_by(), "A");
    }

    #[test]
    fn views_are_judged_and_old_violations_kept() {
        let view = |term| {
            let replica = ReplicaView { gid: 1, member: 1, term, ..ReplicaView::default() };
            Line::View(View { at_ns: 0, node: 1, replicas: Some(vec![replica]) })
        };
        let old = Violation { at_ns: 0, by: "panic".to_owned(), what: "node 1".to_owned(), key: None };
        let judged = judged(vec![view(2), view(1), Line::Violation(old)]);
        assert_eq!((judged.views, judged.invariants.len(), judged.recorded.len()), (2, 1, 1));
        assert!(!judged.holds());
    }

    fn view(at_ns: u64, committed: u64) -> Line {
        // Each process counts its openings anew, so this is always the first.
        let replica =
            ReplicaView { gid: 1, member: 1, opening: 1, term: 1, committed, ..ReplicaView::default() };
        Line::View(View { at_ns, node: 1, replicas: Some(vec![replica]) })
    }

    #[test]
    fn a_node_that_was_started_again_may_know_less() {
        let wrong = |between: &[Line]| {
            let lines = [vec![view(10, 90)], between.to_vec(), vec![view(30, 40)]];
            judged(lines.concat()).invariants.len()
        };
        let started = |name: &str| {
            let (name, detail) = (name.to_owned(), String::new());
            Line::Event(Event { at_ns: 20, name, node: Some(1), gid: None, shard: None, detail })
        };
        assert_eq!(wrong(&[]), 1);
        assert_eq!(wrong(&[started("elected")]), 1);
        for name in ["restarted", "started", "begun_anew"] {
            assert_eq!(wrong(&[started(name)]), 0, "{name}");
        }
        assert_eq!(wrong(&[started("restarted"), view(19, 95)]), 0, "an answer of the life before");
        assert_eq!(wrong(&[started("restarted"), view(21, 95)]), 1);
    }
}
