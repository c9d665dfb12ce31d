//! Judges a recorded run from its lines alone: the history, what nodes said of themselves, and whether faults fired.
//!
//! What it does not judge: what only the running cluster could show (I7 and I9, panics), and silences of shards (I8), whose bound
//! is the run's own. If the run's own violations are in the record, they are given back as they are.

use std::collections::BTreeMap;

use crate::check::{Verdicts, check_history_with_limits};
use crate::history::{Event, Fault, HistoryLine, NodeView, Operation, RunInfo, Violation};
use crate::invariants::{Invariants, non_vacuity};
use crate::read::ReadError;
use crate::verdict::CheckLimits;

/// What came of it.
#[derive(Clone, Debug)]
pub struct CheckedRun {
    /// What was run, if the record says so.
    pub run: Option<RunInfo>,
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

impl CheckedRun {
    /// Whether nothing is wrong.
    pub fn passed(&self) -> bool {
        self.verdicts.all_passed() && self.invariants.is_empty() && self.recorded.is_empty()
    }
}

/// Reads and judges. The first line that cannot be read ends it.
pub fn check_lines(
    lines: impl Iterator<Item = Result<HistoryLine, ReadError>>,
) -> Result<CheckedRun, ReadError> {
    let mut nodes = NodeChecker::default();
    let (mut run, mut history, mut faults, mut recorded) =
        (None, Vec::new(), Vec::<Fault>::new(), Vec::new());
    for line in lines {
        match line? {
            HistoryLine::Run(info) => run = Some(info),
            HistoryLine::Op(operation) => history.push(operation),
            HistoryLine::Fault(fault) => faults.push(fault),
            HistoryLine::View(view) => nodes.on_view(&view),
            HistoryLine::Event(event) => nodes.on_event(&event),
            HistoryLine::Violation(violation) => recorded.push(violation),
            HistoryLine::Message(_) | HistoryLine::End(_) => {}
        }
    }
    let NodeChecker { views, violations: mut invariants, .. } = nodes;
    invariants.extend(non_vacuity::check(
        &history,
        &faults,
        non_vacuity::MinimumActivity { acknowledged: 0, faults: 0 },
    ));
    let verdicts = check_history_with_limits(
        &history,
        &CheckLimits { shards: run.as_ref().and_then(shard_count), ..CheckLimits::default() },
    );
    Ok(CheckedRun { run, history, verdicts, views, invariants, recorded })
}

/// The nodes, as the record tells of them.
#[derive(Default)]
struct NodeChecker {
    invariants: Invariants,
    /// When each of them was started last.
    started: BTreeMap<u64, u64>,
    views: usize,
    violations: Vec<Violation>,
}

impl NodeChecker {
    fn on_view(&mut self, view: &NodeView) {
        self.views += 1;
        self.violations.extend(self.invariants.observe(view));
        // Asked for before the node was started again, and written down after that: it is of the life before.
        if self.started.get(&view.node).is_some_and(|started| view.at_ns < *started) {
            self.invariants.on_restart(view.node);
        }
    }

    fn on_event(&mut self, event: &Event) {
        match (&event.name[..], event.node) {
            // Chaos and the simulation on the wire write the one, the ordinary simulation the other, before every start.
            ("restarted" | "started", Some(node)) => {
                self.started.insert(node, event.at_ns);
                self.invariants.on_restart(node);
            }
            ("forgot", Some(node)) => self.invariants.on_disk_rollback(node),
            // Another cluster on the same machines: nothing of the first one is left.
            ("begun_anew", _) => self.invariants = Invariants::default(),
            _ => {}
        }
    }
}

/// How many shards the run had, if it says so.
pub fn shard_count(run: &RunInfo) -> Option<u32> {
    run.params.get("shards")?.parse().ok().filter(|shards| *shards > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::{Anomaly, HistoryShape, history, history_with_anomaly};
    use crate::history::ReplicaView;

    fn check(lines: Vec<HistoryLine>) -> CheckedRun {
        check_lines(lines.into_iter().map(Ok)).expect("good lines")
    }

    fn ops(history: Vec<Operation>) -> Vec<HistoryLine> {
        history.into_iter().map(HistoryLine::Op).collect()
    }

    #[test]
    fn valid_run_passes_and_stale_read_fails() {
        let shape = HistoryShape::default();
        assert!(check(ops(history(3, &shape))).passed());
        let stale = history_with_anomaly(3, &shape, Anomaly::StaleRead).expect("an occasion");
        assert!(check(ops(stale)).verdicts.failed_checkers().starts_with('A'));
    }

    #[test]
    fn version_check_uses_recorded_shard_count() {
        // The version of one key goes back below that of another: nothing is wrong unless they share a shard.
        let shape = HistoryShape { shards: 1, unknown_per_mille: 0, ..HistoryShape::default() };
        let back = history_with_anomaly(5, &shape, Anomaly::VersionRegression).expect("an occasion");
        let mut run = RunInfo::default();
        run.params.insert("shards".to_owned(), "1".to_owned());
        let lines = [HistoryLine::Run(run)].into_iter().chain(ops(back)).collect();
        assert_eq!(check(lines).verdicts.failed_checkers(), "A");
    }

    #[test]
    fn views_are_checked_and_recorded_violations_kept() {
        let view = |term| {
            let replica = ReplicaView { gid: 1, member: 1, term, ..ReplicaView::default() };
            HistoryLine::View(NodeView { at_ns: 0, node: 1, replicas: Some(vec![replica]) })
        };
        let old = Violation { at_ns: 0, check: "panic".to_owned(), message: "node 1".to_owned(), key: None };
        let checked = check(vec![view(2), view(1), HistoryLine::Violation(old)]);
        assert_eq!((checked.views, checked.invariants.len(), checked.recorded.len()), (2, 1, 1));
        assert!(!checked.passed());
    }

    fn view(at_ns: u64, committed: u64) -> HistoryLine {
        // Each process counts its openings anew, so this is always the first.
        let replica =
            ReplicaView { gid: 1, member: 1, open_id: 1, term: 1, committed, ..ReplicaView::default() };
        HistoryLine::View(NodeView { at_ns, node: 1, replicas: Some(vec![replica]) })
    }

    #[test]
    fn restarted_node_may_report_lower_commit_index() {
        let violation_count = |between: &[HistoryLine]| {
            let lines = [vec![view(10, 90)], between.to_vec(), vec![view(30, 40)]];
            check(lines.concat()).invariants.len()
        };
        let started = |name: &str| {
            let (name, detail) = (name.to_owned(), String::new());
            HistoryLine::Event(Event { at_ns: 20, name, node: Some(1), gid: None, shard: None, detail })
        };
        assert_eq!(violation_count(&[]), 1);
        assert_eq!(violation_count(&[started("elected")]), 1);
        for name in ["restarted", "started", "begun_anew"] {
            assert_eq!(violation_count(&[started(name)]), 0, "{name}");
        }
        assert_eq!(violation_count(&[started("restarted"), view(19, 95)]), 0, "an answer of the life before");
        assert_eq!(violation_count(&[started("restarted"), view(21, 95)]), 1);
    }
}
