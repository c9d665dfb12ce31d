use super::*;

fn op(key: &str, action: Action, at: (u64, u64), version: u64) -> Operation {
    let answer = Answer { done: true, version: Some(version), ..Answer::default() };
    Operation {
        client: 1,
        key: key.to_owned().into(),
        action,
        called_ns: at.0,
        returned_ns: Some(at.1),
        outcome: Outcome::Ok(answer),
    }
}

fn put(key: &str, value: &str, at: (u64, u64), version: u64) -> Operation {
    op(key, Action::Put { value: value.to_owned().into() }, at, version)
}

fn unknown(operation: Operation) -> Operation {
    Operation { returned_ns: None, outcome: Outcome::Unknown { why: String::new() }, ..operation }
}

/// One shard with two writes, asked for at 100 and done at 200.
fn dump(rows: &[(&str, u64, &str)]) -> Dump {
    let row = |(key, version, value): &(&str, u64, &str)| {
        ((*key).to_owned().into(), (*version, (*value).to_owned().into()))
    };
    Dump {
        migration: 1,
        asked_ns: 100,
        done_ns: 200,
        shards: 1,
        counters: BTreeMap::from([(0, 2)]),
        rows: rows.iter().map(row).collect(),
    }
}

fn wrong(dump: &Dump, history: &[Operation]) -> String {
    check(dump, history).into_iter().map(|violation| violation.what).collect()
}

fn history() -> Vec<Operation> {
    vec![put("a", "one", (10, 20), 1), put("b", "two", (110, 120), 2), put("a", "three", (130, 140), 3)]
}

#[test]
fn a_cut_between_two_writes_is_honest() {
    let dump = dump(&[("a", 1, "one"), ("b", 2, "two")]);
    assert_eq!(wrong(&dump, &history()), "");
    let deleted = [put("a", "one", (10, 20), 1), op("a", Action::Delete, (21, 22), 2)];
    assert_eq!(wrong(&self::dump(&[]), &deleted), "");
    // What found nothing and left nothing was no write: it may see the shard of any moment.
    let idle = Action::Swap { expected: Expected::Absent, new: None };
    let idle = [history(), vec![op("z", idle, (210, 220), 2)]].concat();
    assert_eq!(wrong(&dump, &idle), "");
}

#[test]
fn a_lost_write_an_old_value_and_a_row_from_nowhere_are_found() {
    assert!(wrong(&dump(&[("b", 2, "two")]), &history()).contains("a is missing"));
    assert!(wrong(&dump(&[("a", 1, "one"), ("b", 2, "twenty")]), &history()).contains("not what"));
    let history = [history(), vec![put("c", "x", (1, 2), 2)]].concat();
    let stale = dump(&[("a", 1, "one"), ("b", 2, "two"), ("c", 1, "y")]);
    assert!(wrong(&stale, &history).contains("c is \"y\" of version 1"));
    let strange = dump(&[("a", 1, "one"), ("b", 2, "two"), ("c", 2, "x"), ("d", 1, "")]);
    assert!(wrong(&strange, &history).contains("nobody has ever written it"));
}

#[test]
fn a_later_row_needs_a_write_of_unknown_outcome() {
    let late = dump(&[("a", 2, "other"), ("b", 2, "two")]);
    assert!(wrong(&late, &history()).contains("a has version 2, which nobody has written"));
    let history = [history(), vec![unknown(put("a", "other", (30, 31), 0))]].concat();
    assert_eq!(wrong(&late, &history), "");
}

#[test]
fn a_cut_that_time_contradicts_is_found() {
    // What is not in it was over before something that is in it began.
    let history = [put("a", "one", (110, 115), 3), put("b", "two", (120, 130), 2)];
    let crossed = wrong(&dump(&[("b", 2, "two")]), &history);
    assert!(crossed.contains("is in it, and") && crossed.contains("is not"), "{crossed}");
    let early = [put("a", "one", (10, 20), 3)];
    assert!(wrong(&dump(&[]), &early).contains("over before it was begun, is not in it"));
    let late = [put("a", "one", (210, 220), 2)];
    assert!(wrong(&dump(&[("a", 2, "one")]), &late).contains("called after its end, is in it"));
    let read = op("a", Action::Get, (10, 20), 3);
    assert!(wrong(&dump(&[]), &[read]).contains("over before it was begun"));
}

#[test]
fn a_missing_shard_and_an_impossible_version_are_found() {
    let short = Dump { counters: BTreeMap::new(), ..dump(&[]) };
    assert!(wrong(&short, &[]).contains("shard 0 is not in it"));
    let history = [unknown(put("a", "x", (1, 2), 0))];
    assert!(wrong(&dump(&[("a", 9, "x")]), &history).contains("its shard only 2 writes"));
}

#[test]
fn the_rows_go_into_the_history_as_reads() {
    let dump = dump(&[("a", 1, "one")]);
    let reads = reads(&dump, &history(), 700);
    assert_eq!(reads.iter().map(|read| read.client).collect::<Vec<_>>(), [700, 701]);
    let versions: Vec<_> = reads.iter().filter_map(number).collect();
    assert_eq!(versions, [(1, Counted::No), (2, Counted::No)]);
}
