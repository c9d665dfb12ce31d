//! The JSON that the report's script draws, for small handwritten histories.

use flotilla_checker::history::*;
use flotilla_checker::report;
use serde_json::{Value, json};

fn data(lines: &[HistoryLine]) -> Value {
    let page = report::page(lines);
    let rest = page.split_once("id=\"data\">").expect("the data element").1;
    serde_json::from_str(rest.split_once("</script>").expect("the element's end").0).expect("JSON")
}

/// Returns one field of each element of a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().expect("a list").iter().map(|element| element[field].clone()).collect()
}

fn get(called_ns: u64, value: &str) -> HistoryLine {
    let value = Some(value.to_owned().into());
    let outcome = OpOutcome::Ok(OpReply { value, done: true, version: Some(4), ..OpReply::default() });
    let returned_ns = Some(called_ns + 10);
    HistoryLine::Op(Operation {
        client: 1,
        key: "k".into(),
        action: Action::Get,
        called_ns,
        returned_ns,
        outcome,
    })
}

fn violation(at_ns: u64) -> HistoryLine {
    let key = Some("k".into());
    HistoryLine::Violation(Violation { at_ns, check: "version".into(), message: "stale".into(), key })
}

#[test]
fn violating_operation_is_highlighted() {
    let lines: Vec<_> = (0..1_000).map(|at| get(at * 100, "v")).chain([violation(70_010)]).collect();
    let example = &data(&lines)["counterexamples"][0];
    assert_eq!([&example["before"], &example["after"]], [580, 180]);
    let highlighted: Value = (0..240).map(|index| index == 120).collect();
    assert_eq!(column(&example["operations"], "impossible"), highlighted);
    assert_eq!(example["operations"][120]["called"], 0.07);
}

#[test]
fn long_values_keep_head_and_tail() {
    let tokens: String = (0..40).map(|at| format!("1.{at};")).collect();
    let lines = [get(0, "5.9............;"), get(1, "aaaa"), get(2, &tokens), violation(10)];
    assert_eq!(
        column(&data(&lines)["counterexamples"][0]["operations"], "label"),
        json!([
            "get → “5.9…;” @4",
            "get → “aaaa” @4",
            "get → “1.0;1.1;1.2;1.….33;1.34;1.35;1.36;1.37;1.38;1.39;” @4"
        ])
    );
}

#[test]
fn overlapping_faults_get_separate_rows_and_their_class_determines_their_effect() {
    let fault = |at_ns, until_ns, kind: &str| {
        let [kind, detail, evidence] = [kind, "", ""].map(str::to_owned);
        HistoryLine::Fault(Fault { at_ns, until_ns, kind, nodes: vec![1], detail, evidence })
    };
    let lines = [
        fault(0, Some(10), "power_loss"),
        fault(5, Some(7), "pause"),
        fault(8, None, "partition_ring"),
        fault(11, Some(12), "rolling_restart"),
    ];
    let faults = &data(&lines)["faults"];
    assert_eq!(column(faults, "row"), json!([0, 1, 1, 0]));
    assert_eq!(column(faults, "effect"), json!(["down", "paused", "partitioned", "degraded"]));
}

#[test]
fn move_is_shown_and_lagging_replica_ignored() {
    let view = |at_ms: u64, gid, applied, phase: &str, config| {
        let shards = vec![ShardView { phase: phase.into(), config, ..ShardView::default() }];
        let replica = ReplicaView { gid, applied, shards, ..ReplicaView::default() };
        HistoryLine::View(NodeView { at_ns: at_ms * 1_000_000, node: 1, replicas: Some(vec![replica]) })
    };
    let lines = [
        view(0, 1, 10, "serving", 1),
        view(1, 2, 5, "pulling", 2),
        view(2, 1, 12, "sealed", 2),
        view(3, 1, 11, "serving", 1),
        view(4, 2, 9, "gcing", 2),
        view(5, 1, 14, "absent", 3),
        view(6, 2, 10, "serving", 2),
    ];
    let track = &data(&lines)["timeline"]["shards"][0];
    let owner = |gid: u64, phase: &str, config: u64| json!({ "gid": gid, "phase": phase, "config": config });
    let expected = json!([
        [0.0, 2.0, owner(1, "serving", 1)],
        [2.0, 4.0, owner(1, "sealed", 2)],
        [4.0, 6.0, owner(2, "gcing", 2)]
    ]);
    assert_eq!(track["owner"], expected);
    assert_eq!(track["pulling"], json!([[1.0, 4.0, 2]]));
}

#[test]
fn segment_count_is_bounded() {
    let view = |term| {
        let replica = ReplicaView { term, ..ReplicaView::default() };
        HistoryLine::View(NodeView { at_ns: term * 1_000, node: 1, replicas: Some(vec![replica]) })
    };
    let timeline = &data(&Vec::from_iter((0..=2_000).map(view)))["timeline"];
    assert_eq!(timeline["nodes"][0]["rows"][0]["segments"].as_array().map(Vec::len), Some(1_500));
    assert_eq!(timeline["omitted"], 500);
}
