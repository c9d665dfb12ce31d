//! Tests of `invariants::dump_consistency`.

use std::collections::BTreeMap;

use flotilla_checker::history::{Action, Expected, OpOutcome, OpReply, Operation};
use flotilla_checker::invariants::dump_consistency::{DumpContents, as_reads, check};

fn op(key: &str, action: Action, at: (u64, u64), version: u64) -> Operation {
    let reply = OpReply { done: true, version: Some(version), ..OpReply::default() };
    Operation {
        client: 1,
        key: key.to_owned().into(),
        action,
        called_ns: at.0,
        returned_ns: Some(at.1),
        outcome: OpOutcome::Ok(reply),
    }
}

fn put(key: &str, value: &str, at: (u64, u64), version: u64) -> Operation {
    op(key, Action::Put { value: value.to_owned().into() }, at, version)
}

fn unknown(operation: Operation) -> Operation {
    Operation { returned_ns: None, outcome: OpOutcome::Unknown { reason: String::new() }, ..operation }
}

/// Returns a dump of one shard with write counter 2, requested at time 100 and done at 200.
fn dump(rows: &[(&str, u64, &str)]) -> DumpContents {
    let row = |(key, version, value): &(&str, u64, &str)| {
        ((*key).to_owned().into(), (*version, (*value).to_owned().into()))
    };
    DumpContents {
        migration: 1,
        requested_ns: 100,
        done_ns: 200,
        shards: 1,
        counters: BTreeMap::from([(0, 2)]),
        rows: rows.iter().map(row).collect(),
    }
}

fn violations(dump: &DumpContents, history: &[Operation]) -> String {
    check(dump, history).into_iter().map(|violation| violation.message).collect()
}

fn history() -> Vec<Operation> {
    vec![put("a", "one", (10, 20), 1), put("b", "two", (110, 120), 2), put("a", "three", (130, 140), 3)]
}

#[test]
fn cut_between_two_writes_passes() {
    let dump = dump(&[("a", 1, "one"), ("b", 2, "two")]);
    assert_eq!(violations(&dump, &history()), "");
    let deleted = [put("a", "one", (10, 20), 1), op("a", Action::Delete, (21, 22), 2)];
    assert_eq!(violations(&self::dump(&[]), &deleted), "");
    // Deleting an absent key is not a write, so it is not treated as included in the dump.
    let idle = Action::Swap { expected: Expected::Absent, new: None };
    let idle = [history(), vec![op("z", idle, (210, 220), 2)]].concat();
    assert_eq!(violations(&dump, &idle), "");
}

#[test]
fn lost_write_stale_value_and_phantom_row_are_detected() {
    assert!(violations(&dump(&[("b", 2, "two")]), &history()).contains("a is missing"));
    assert!(violations(&dump(&[("a", 1, "one"), ("b", 2, "twenty")]), &history()).contains("does not match"));
    let history = [history(), vec![put("c", "x", (1, 2), 2)]].concat();
    let stale = dump(&[("a", 1, "one"), ("b", 2, "two"), ("c", 1, "y")]);
    assert!(violations(&stale, &history).contains("c is \"y\" at version 1"));
    let phantom = dump(&[("a", 1, "one"), ("b", 2, "two"), ("c", 2, "x"), ("d", 1, "")]);
    assert!(violations(&phantom, &history).contains("was never written"));
}

#[test]
fn write_without_version_explains_a_row() {
    let outcome = OpOutcome::Ok(OpReply { done: true, ..OpReply::default() });
    let history = [Operation { outcome, ..put("a", "one", (10, 20), 1) }];
    assert_eq!(violations(&dump(&[("a", 1, "one")]), &history), "");
}

#[test]
fn newer_row_requires_write_with_unknown_outcome() {
    let late = dump(&[("a", 2, "other"), ("b", 2, "two")]);
    assert!(violations(&late, &history()).contains("a has version 2, which no write produced"));
    let history = [history(), vec![unknown(put("a", "other", (30, 31), 0))]].concat();
    assert_eq!(violations(&late, &history), "");
}

#[test]
fn cut_violating_real_time_order_is_detected() {
    // The excluded write returned before the included write was called.
    let history = [put("a", "one", (110, 115), 3), put("b", "two", (120, 130), 2)];
    let crossed = violations(&dump(&[("b", 2, "two")]), &history);
    assert!(crossed.contains("is in the dump, but") && crossed.contains("is not"), "{crossed}");
    let early = [put("a", "one", (10, 20), 3)];
    assert!(violations(&dump(&[]), &early).contains("before the dump was requested but is not in the dump"));
    let late = [put("a", "one", (210, 220), 2)];
    assert!(
        violations(&dump(&[("a", 2, "one")]), &late).contains("after the dump finished but is in the dump")
    );
    let read = op("a", Action::Get, (10, 20), 3);
    assert!(violations(&dump(&[]), &[read]).contains("before the dump was requested"));
}

#[test]
fn missing_shard_and_impossible_version_are_detected() {
    let short = DumpContents { counters: BTreeMap::new(), ..dump(&[]) };
    assert!(violations(&short, &[]).contains("shard 0 is not in the dump"));
    let history = [unknown(put("a", "x", (1, 2), 0))];
    assert!(violations(&dump(&[("a", 9, "x")]), &history).contains("above its shard's write counter 2"));
}

#[test]
fn dump_rows_convert_to_reads() {
    let dump = dump(&[("a", 1, "one")]);
    let reads = as_reads(&dump, &history(), 700);
    assert_eq!(reads.iter().map(|read| read.client).collect::<Vec<_>>(), [700, 701]);
    let version = |read: &Operation| match (&read.action, &read.outcome) {
        (Action::Get, OpOutcome::Ok(reply)) => reply.version,
        _ => None,
    };
    assert_eq!(reads.iter().map(version).collect::<Vec<_>>(), [Some(1), Some(2)]);
}
