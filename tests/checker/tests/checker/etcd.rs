//! The checker of etcd keyspaces accepts a correct history, and rejects each way of spoiling it.

use flotilla_checker::etcd::{Call, Excuses, KeyspaceHistory, Lease, Outcome, WatchStream, check, model};
use flotilla_etcd_messages::mvcc::{Event, KeyValue};
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchResponse,
};

const SECOND: u64 = 1_000_000_000;
const LEASE: i64 = 7;

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

fn put(key: &'static str, value: &'static str, lease: i64) -> Request {
    Request::RequestPut(PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() })
}

fn delete(key: &'static str, end: &'static str) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false })
}

fn get(key: &'static str, revision: i64) -> Request {
    Request::RequestRange(RangeRequest { key: key.into(), revision, ..RangeRequest::default() })
}

fn watch(is_reference: bool, revisions: &[(u64, Vec<Event>)]) -> WatchStream {
    let created = WatchResponse { header: header(1), created: true, ..WatchResponse::default() };
    let response = |(at_ns, events): &(u64, Vec<Event>)| {
        let header = header(model::revision(&events[0]));
        (*at_ns, WatchResponse { header, events: events.clone(), ..WatchResponse::default() })
    };
    let all =
        WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true, ..Default::default() };
    let responses = [(0, created)].into_iter().chain(revisions.iter().map(response)).collect();
    WatchStream { is_reference, watchers: vec![all], responses }
}

/// Returns a correct history, in which call `n` is made in second `n`.
fn history() -> KeyspaceHistory {
    // Each call has its operations, and whether it is acknowledged.
    let calls = [
        (vec![put("a", "1", 0), put("b", "2", 0)], true), // revision 2
        (vec![get("a", 0)], true),
        (vec![put("a", "3", 0)], true), // 3
        (vec![get("a", 2)], true),
        (vec![put("c", "4", LEASE), put("d", "5", LEASE)], false), // 4
        (vec![put("lock/1", "", 0)], false),                       // 5
        (vec![put("lock/2", "", 0)], false),                       // 6
        (vec![delete("a", "")], false),                            // 7
        (vec![put("a2", "6", 0)], false),                          // 8
        (vec![delete("a", "b")], false),                           // 9
        (vec![delete("c", "e")], false),                           // 10, which becomes the lease's end
    ];
    let mut history = KeyspaceHistory::default();
    let mut states = vec![model::State::new(); 2];
    let mut revisions = Vec::new();
    for (second, (operations, is_acknowledged)) in (0..).zip(calls) {
        let current = states.len() - 1;
        let read = match &operations[0] {
            Request::RequestRange(range) if range.revision > 0 => range.revision as usize,
            _ => current,
        };
        let success = operations.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        let request = TxnRequest { success, ..TxnRequest::default() };
        let (reply, events) = model::run(&states[read], current as i64 + 1, &request);
        if !events.is_empty() {
            let mut state = states[current].clone();
            events.iter().for_each(|event| drop(model::apply(&mut state, event)));
            states.push(state);
            revisions.push((second * SECOND + 2, events));
        }
        let reply = TxnResponse { header: header(states.len() as i64 - 1), ..reply };
        let outcome = if is_acknowledged { Outcome::Ok(reply) } else { Outcome::Unknown };
        history.txns.push(Call {
            called_ns: second * SECOND,
            returned_ns: second * SECOND + 1,
            request,
            outcome,
        });
    }
    history.txns.pop();
    history.leases.insert(LEASE, Lease { deadline_ns: 10 * SECOND, ..Lease::default() });
    history.locks.push(("lock/1".into(), 6));
    history.listings.push(RangeResponse { header: header(1), ..RangeResponse::default() });
    history.streams = vec![watch(true, &revisions), watch(false, &revisions)];
    let kvs = states[3].values().cloned().collect();
    history.restored.push((2 * SECOND, RangeResponse { header: header(1 << 50), kvs, ..Default::default() }));
    history
}

/// Returns the response with the events of `revision` on stream 0, the reference, or on stream 1.
fn response(history: &mut KeyspaceHistory, stream: usize, revision: usize) -> &mut WatchResponse {
    &mut history.streams[stream].responses[revision - 1].1
}

fn lease(history: &mut KeyspaceHistory) -> &mut Lease {
    history.leases.entry(LEASE).or_default()
}

fn compaction(revision: i64) -> Call<i64, ()> {
    Call { called_ns: 0, returned_ns: 1, request: revision, outcome: Outcome::Ok(()) }
}

#[test]
fn correct_history_passes_with_every_check_in_use() {
    let counts = check(&history(), Excuses::default()).unwrap();
    let expected = [
        ("etcd_lease_ends", 1),
        ("etcd_locks", 1),
        ("etcd_old_ranges", 1),
        ("etcd_reads", 1),
        ("etcd_restores", 1),
        ("etcd_unknown_writes", 6),
        ("etcd_watch_responses", 18),
        ("etcd_writes", 2),
    ];
    assert_eq!(counts, expected.into());
}

#[test]
fn model_gives_a_key_its_revisions_and_its_version() {
    let kv = response(&mut history(), 0, 3).events[0].kv.clone();
    let expected = KeyValue {
        key: "a".into(),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        value: "3".into(),
        lease: 0,
    };
    assert_eq!(kv, Some(expected));
}

#[test]
fn unknown_deletions_that_fit_several_revisions_are_matched() {
    let mut history = history();
    // The range now comes first, and fits revision 7 as well as revision 9.
    history.txns[9].called_ns = 0;
    history.txns.swap(7, 9);
    check(&history, Excuses::default()).unwrap();
}

#[test]
fn early_end_of_a_lease_needs_a_revocation_or_faulty_clocks() {
    let mut history = history();
    lease(&mut history).deadline_ns = 11 * SECOND;
    assert!(check(&history, Excuses::default()).unwrap_err().contains("revision 10"));
    check(&history, Excuses { faulty_clocks: true, lost_writes: false }).unwrap();
    lease(&mut history).revoked_ns = Some(8 * SECOND);
    check(&history, Excuses::default()).unwrap();
}

#[test]
fn each_anomaly_is_rejected() {
    type Spoil = fn(&mut KeyspaceHistory);
    let anomalies: [(&str, Spoil, &str); 21] = [
        ("stale read", |it| it.txns[1].called_ns = 3 * SECOND, "was seen before the call"),
        ("write into the past", |it| it.txns[2].called_ns = 5 * SECOND, "was seen before the call"),
        ("wrong old value", |it| it.txns[3].request.success[0].request = Some(get("a", 3)), "should be"),
        ("lost write", |it| it.txns[2].request.success[0].request = Some(put("a", "x", 0)), "instead of"),
        ("revision issued twice", |it| it.txns.push(it.txns[2].clone()), "issued twice"),
        ("refused write applied", |it| it.txns[4].outcome = Outcome::Refused, "revision 4, first seen"),
        ("another tenant's write", |it| drop(it.txns.remove(5)), "revision 5, first seen"),
        ("effect before the call", |it| it.txns[4].called_ns = 5 * SECOND, "revision 4, first seen"),
        (
            "unknown write applied twice",
            |it| {
                it.txns.remove(7);
                it.txns[8].called_ns = 0;
            },
            "revision 9, first seen",
        ),
        ("lease keeps a key", |it| drop(response(it, 0, 10).events.pop()), "revision 10, first seen"),
        ("lease missed early", |it| lease(it).missed_ns = Some(5 * SECOND), "ended early"),
        ("gap in the reference", |it| drop(it.streams[0].responses.remove(2)), "are missing"),
        ("gap", |it| drop(it.streams[1].responses.remove(2)), "events through revision 4"),
        ("duplicate", |it| *response(it, 1, 4) = response(it, 1, 3).clone(), "events through revision 3"),
        ("half a revision", |it| drop(response(it, 1, 2).events.pop()), "events through revision 2"),
        ("progress before events", |it| response(it, 1, 9).events.clear(), "events through revision 9"),
        ("no previous value", |it| response(it, 1, 3).events[0].prev_kv = None, "events through revision 3"),
        ("compacted without cause", |it| it.txns[3].outcome = Outcome::Compacted, "no compaction"),
        ("read below a compaction", |it| it.compactions.push(compaction(3)), "compacted revision was read"),
        ("two holders", |it| it.locks.push(("lock/2".into(), 6)), "its holder is"),
        ("watch cancelled without cause", |it| response(it, 1, 3).compact_revision = 5, "no compaction"),
    ];
    let restores: [(&str, Spoil, &str); 3] = [
        ("revision not raised", |it| it.restored[0].1.header = header(3), "issued before"),
        ("key lost", |it| drop(it.restored[0].1.kvs.pop()), "no state"),
        ("older than its backup", |it| it.restored[0].0 = 7 * SECOND, "no state"),
    ];
    for (name, spoil, expected) in anomalies.into_iter().chain(restores) {
        let mut history = history();
        spoil(&mut history);
        let result = check(&history, Excuses::default());
        assert!(result.as_ref().is_err_and(|message| message.contains(expected)), "{name}: {result:?}");
    }
}
