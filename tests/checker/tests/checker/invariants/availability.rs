//! Tests of `invariants::availability`.

use flotilla_checker::history::{
    Action, Fault, HistoryLine, NodeView, OpOutcome, OpReply, Operation, ReplicaView, RunInfo, ShardView,
    Violation,
};
use flotilla_checker::invariants::availability::find;

const SECOND: u64 = 1_000_000_000;

fn get(called: u64, returned: u64) -> HistoryLine {
    let [called_ns, returned_ns] = [called, returned].map(|ms| ms * 1_000_000);
    HistoryLine::Op(Operation {
        client: 1,
        key: "k".into(),
        action: Action::Get,
        called_ns,
        returned_ns: Some(returned_ns),
        outcome: OpOutcome::Ok(OpReply::default()),
    })
}

fn view(second: u64, term: u64, phase: &str) -> HistoryLine {
    let shard = ShardView { phase: phase.to_owned(), config: 1, ..ShardView::default() };
    let role = "leader".to_owned();
    let replica =
        ReplicaView { gid: 1, member: 1, term, role, shards: vec![shard], ..ReplicaView::default() };
    HistoryLine::View(NodeView { at_ns: second * SECOND, node: 1, replicas: Some(vec![replica]) })
}

fn run(more: Vec<HistoryLine>) -> Vec<HistoryLine> {
    let mut run = RunInfo::default();
    run.params.insert("shards".to_owned(), "1".to_owned());
    [vec![HistoryLine::Run(run), get(10_000, 10_010), get(20_000, 23_000)], more].concat()
}

fn check(lines: &[HistoryLine], bound_ns: u64) -> Vec<Violation> {
    find(lines, bound_ns).iter().filter_map(|outage| outage.violation(bound_ns)).collect()
}

fn stable_views() -> Vec<HistoryLine> {
    (0..40).map(|second| view(second, 1, "serving")).collect()
}

#[test]
fn outage_of_stable_shard_is_detected() {
    let found = check(&run(stable_views()), SECOND);
    assert!(
        matches!(&found[..], [violation]
            if violation.check == "availability" && violation.message.contains("3000 ms")),
        "{found:?}"
    );
    assert_eq!(check(&run(stable_views()), 4 * SECOND), []);
    let outages = find(&run(stable_views()), SECOND);
    assert_eq!((outages.len(), outages[0].violation(4 * SECOND)), (1, None), "found, but within the bound");
}

fn refused(called: u64) -> HistoryLine {
    let HistoryLine::Op(operation) = get(called, called + 2) else { unreachable!() };
    HistoryLine::Op(Operation { outcome: OpOutcome::Fail { reason: "frozen".into() }, ..operation })
}

#[test]
fn idle_time_is_not_an_outage() {
    let once = [stable_views(), vec![refused(30_000), get(34_000, 34_010)]].concat();
    assert_eq!(check(&run(once), 3 * SECOND + SECOND / 2), []);
    let retries = (0..20).map(|attempt| refused(30_000 + attempt * 200)).chain([get(34_000, 34_010)]);
    let retries = [stable_views(), retries.collect()].concat();
    assert_eq!(check(&run(retries), 3 * SECOND + SECOND / 2).len(), 1);
}

#[test]
fn unknown_operation_begins_an_outage_that_ends_at_its_timeout() {
    let last_message = |called| {
        let HistoryLine::Op(operation) = get(called, called) else { unreachable!() };
        let outcome = OpOutcome::Unknown { reason: "timed out".into() };
        let unknown = HistoryLine::Op(Operation { returned_ns: None, outcome, ..operation });
        let lines = run([stable_views(), vec![unknown, get(35_000, 37_000)]].concat());
        check(&lines, SECOND).pop().expect("an outage").message
    };
    assert!(last_message(30_000).contains("from 30000 to 37000 ms"));
    assert!(last_message(24_000).contains("from 35000 to 37000 ms"));
}

fn fault(from: u64, to: u64) -> HistoryLine {
    let [kind, detail, evidence] = ["pause", "", ""].map(str::to_owned);
    let at_ns = from * SECOND;
    let until_ns = Some(to * SECOND);
    HistoryLine::Fault(Fault { at_ns, until_ns, kind, nodes: vec![1], detail, evidence })
}

#[test]
fn fault_election_or_move_exempts_outage() {
    let faulty = [stable_views(), vec![fault(19, 21)]].concat();
    let mut elected = stable_views();
    elected[21] = view(21, 2, "serving");
    let mut moved = stable_views();
    moved[21] = view(21, 1, "be_pulling");
    for lines in [faulty, elected, moved] {
        assert_eq!(check(&run(lines), SECOND), []);
    }
}

#[test]
fn later_election_does_not_exempt_outage() {
    let mut elected = stable_views();
    for (second, line) in elected.iter_mut().enumerate().skip(30) {
        *line = view(second as u64, 2, "serving");
    }
    assert_eq!(check(&run(elected), SECOND).len(), 1);
}

#[test]
fn move_of_other_shards_does_not_exempt_outage() {
    let mut adopted = stable_views();
    for line in adopted.iter_mut().skip(21) {
        let HistoryLine::View(NodeView { replicas: Some(replicas), .. }) = line else { unreachable!() };
        replicas[0].shards[0].config = 2;
    }
    assert_eq!(check(&run(adopted), SECOND).len(), 1);
}

#[test]
fn outage_time_before_fault_counts() {
    let late = || run([stable_views(), vec![get(30_000, 38_000), fault(36, 37)]].concat());
    assert_eq!(check(&late(), 5 * SECOND).len(), 1, "the outage began 6 s before the fault");
    assert_eq!(check(&late(), 7 * SECOND), []);
}
