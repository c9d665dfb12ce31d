//! Checks of a recorded run.

use flotilla_checker::generate::{Anomaly, HistoryShape, history, history_with_anomaly};
use flotilla_checker::history::{Event, HistoryLine, NodeView, Operation, ReplicaView, RunInfo, Violation};
use flotilla_checker::offline::{CheckedRun, check_lines};

fn check(lines: Vec<HistoryLine>) -> CheckedRun {
    check_lines(lines.into_iter().map(Ok)).expect("no read errors")
}

fn ops(history: Vec<Operation>) -> Vec<HistoryLine> {
    history.into_iter().map(HistoryLine::Op).collect()
}

#[test]
fn valid_run_passes_and_stale_read_fails() {
    let shape = HistoryShape::default();
    assert!(check(ops(history(3, &shape))).passed());
    let stale = history_with_anomaly(3, &shape, Anomaly::StaleRead).expect("the anomaly was injected");
    assert!(check(ops(stale)).verdicts.failed_checkers().contains(&"version"));
}

#[test]
fn version_check_uses_recorded_shard_count() {
    // One key's version drops below another's, which is a violation only if they share a shard.
    let shape = HistoryShape { shards: 1, unknown_per_mille: 0, ..HistoryShape::default() };
    let back = history_with_anomaly(5, &shape, Anomaly::VersionRegression).expect("the anomaly was injected");
    let mut run = RunInfo::default();
    run.params.insert("shards".to_owned(), "1".to_owned());
    let lines = [HistoryLine::Run(run)].into_iter().chain(ops(back)).collect();
    assert_eq!(check(lines).verdicts.failed_checkers(), ["version"]);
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
    // Open ids restart with each process, so the id alone does not reveal a restart.
    let replica = ReplicaView { gid: 1, member: 1, open_id: 1, term: 1, committed, ..ReplicaView::default() };
    HistoryLine::View(NodeView { at_ns, node: 1, replicas: Some(vec![replica]) })
}

#[test]
fn restarted_node_may_report_lower_commit_index() {
    let violation_count = |between: &[HistoryLine]| {
        let lines = [vec![view(10, 90)], between.to_vec(), vec![view(30, 40)]];
        check(lines.concat()).invariants.len()
    };
    let started = |name: &str| {
        let name = name.to_owned();
        let detail = String::new();
        HistoryLine::Event(Event { at_ns: 20, name, node: Some(1), gid: None, shard: None, detail })
    };
    assert_eq!(violation_count(&[]), 1);
    assert_eq!(violation_count(&[started("elected")]), 1);
    for name in ["restarted", "started", "cluster_reset"] {
        assert_eq!(violation_count(&[started(name)]), 0, "{name}");
    }
    assert_eq!(violation_count(&[started("restarted"), view(19, 95)]), 0, "a view from before the restart");
    assert_eq!(violation_count(&[started("restarted"), view(21, 95)]), 1);
}
