//! Tests the checkers of transactions and watchers with handwritten anomalies and generated histories.

use std::collections::BTreeMap;

use flotilla_checker::history::{ByteString, HistoryLine};
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_checker::txn::{
    self, Access, Change, KEY_PREFIX, Step, Transaction, TxnKind, TxnOutcome, WatchRecord, Watched,
};
use flotilla_env::Rng;

/// Expands a short name: `0a` is an account's key, `L` a lease, and anything else a list.
fn key(name: &str) -> ByteString {
    let prefix = match name.as_bytes()[0] {
        b'0'..=b'9' => txn::ACCOUNT_PREFIX,
        b'L' => txn::LEASE_PREFIX,
        _ => txn::LIST_PREFIX,
    };
    format!("{prefix}{name}").into()
}

fn value(text: &str) -> ByteString {
    text.to_owned().into()
}

/// Parses a step: `x=1;` is a read, `x=` a read of an absent key, `x+1;` an append, `x:1;` a put and `x~` a
/// delete. A suffix such as `#3` is the version.
fn step(text: &str) -> Step {
    let (text, version) = text.split_once('#').map_or((text, None), |(text, at)| (text, at.parse().ok()));
    let (name, rest) = text.split_at(text.find(['=', '+', ':', '~']).expect("an operator"));
    let access = match rest.split_at(1) {
        ("=", "") => Access::Read(None),
        ("=", read) => Access::Read(Some(value(read))),
        ("+", token) => Access::Append(value(token)),
        (":", token) => Access::Put(value(token)),
        _ => Access::Delete,
    };
    Step { key: key(name), access, version }
}

fn line(called_ns: u64, returned_ns: Option<u64>, outcome: TxnOutcome, steps: &str) -> HistoryLine {
    let steps = steps.split_whitespace().map(step).collect();
    HistoryLine::Txn(Transaction {
        client: 1,
        kind: TxnKind::Then,
        steps,
        called_ns,
        position: 0,
        returned_ns,
        outcome,
    })
}

fn ok(called_ns: u64, returned_ns: u64, steps: &str) -> HistoryLine {
    line(called_ns, Some(returned_ns), TxnOutcome::Committed, steps)
}

fn aborted(called_ns: u64, steps: &str) -> HistoryLine {
    line(called_ns, Some(called_ns + 1), TxnOutcome::Aborted { reason: String::new() }, steps)
}

fn unknown(called_ns: u64, steps: &str) -> HistoryLine {
    line(called_ns, None, TxnOutcome::Unknown { reason: String::new() }, steps)
}

fn violations(lines: &[HistoryLine], dumps: &[DumpContents]) -> String {
    let verdicts = txn::check(lines, dumps);
    verdicts.violations().map(|found| format!("{}: {}\n", found.check, found.message)).collect()
}

#[track_caller]
fn assert_found(lines: &[HistoryLine], expected: &[&str]) {
    let found = violations(lines, &[]);
    assert!(expected.iter().all(|text| found.contains(text)), "expected {expected:?} in:\n{found}");
}

#[test]
fn valid_lists_pass() {
    let history = [
        ok(1, 5, "x+1; y+2; x=1; x+3;"),
        ok(2, 9, "x= y="),
        unknown(6, "x+4; y+5;"),
        unknown(7, "x+6; y+7;"),
        aborted(8, "x+8;"),
        ok(10, 11, "x=1;3; y=2;"),
        ok(12, 13, "x=1;3;4; y=2;5;"),
    ];
    assert_eq!(violations(&history, &[]), "");
    let counts = txn::check(&history, &[]).counts;
    assert_eq!(
        [counts["checked_list-append"], counts["txns_unknown"], counts["txns_unknown_committed"]],
        [2, 2, 1]
    );
}

#[test]
fn impossible_values_are_detected() {
    assert_found(&[ok(1, 2, "x=1;")], &["list-append", "no transaction wrote \"1;\""]);
    assert_found(&[ok(1, 2, "y+1;"), ok(3, 4, "x=1;")], &["no transaction wrote"]);
    assert_found(&[aborted(1, "x+1;"), ok(3, 4, "x=1;")], &["never committed"]);
    assert_found(&[ok(1, 9, "x+1; x+2;"), ok(3, 4, "x=1;")], &["only part of"]);
    assert_found(&[ok(1, 9, "x+1; x+2;"), ok(2, 9, "x+3;"), ok(3, 4, "x=1;3;2;")], &["only part of"]);
    assert_found(&[ok(1, 2, "x+1;"), ok(3, 4, "x=1;1;")], &["a write twice"]);
    assert_found(&[ok(1, 2, "L+1!"), ok(3, 4, "L:2!"), ok(5, 6, "L=1!2!")], &["replaced"]);
    assert_found(&[ok(1, 2, "x+1; x=")], &["contradicts its own transaction"]);
    assert_found(&[ok(1, 9, "x+1;"), ok(2, 9, "x= x=1;")], &["contradicts its own transaction"]);
    assert_found(&[ok(1, 2, "x=1; x+1;")], &["the reader's own write"]);
    assert_found(&[unknown(1, "x+1;"), unknown(1, "y+2;"), ok(3, 4, "x=1; y=2;")], &["committed twice"]);
}

#[test]
fn lost_partial_and_diverging_appends_are_detected() {
    assert_found(&[ok(1, 2, "x+1;"), ok(3, 4, "x=")], &["was lost"]);
    assert_found(&[unknown(1, "x+1; y+2;"), ok(3, 4, "x=1;"), ok(5, 6, "y=")], &["applied in part"]);
    assert_found(&[ok(1, 9, "x= x+1;"), ok(2, 9, "x= x+2;")], &["neither extends the other"]);
}

#[test]
fn cycles_are_explained_edge_by_edge() {
    let write_cycle = [ok(1, 9, "x+1; y+2;"), ok(2, 9, "x+3; y+4;"), ok(10, 11, "x=1;3; y=4;2;")];
    assert_found(&write_cycle, &["T2 appended to txn/list/x after T1", "T1 appended to txn/list/y after T2"]);
    assert_found(
        &[ok(1, 9, "x+1; y=2;"), ok(2, 9, "y+2; x=1;")],
        &["T2 read the append of T1", "T1 read the append"],
    );
    let write_skew = [ok(1, 9, "x= y+1;"), ok(2, 9, "y= x+2;")];
    assert_found(
        &write_skew,
        &["T1 read txn/list/x as \"\", without the append of T2", "T2 read txn/list/y"],
    );
    assert_found(&[unknown(1, "x+1; y+2;"), ok(2, 3, "x=1; y=")], &["(wr)", "(rw)"]);
    let stale_read = [ok(1, 2, "x+1;"), ok(3, 4, "y="), ok(5, 6, "x="), ok(7, 8, "x=1;")];
    assert_found(&stale_read, &["T1 returned before T2 was called", "(rw)"]);
    assert!(!violations(&stale_read, &[]).contains("T3"), "the unrelated read must not be shown");
}

/// Returns `requests`, which have the same call time, as one pipeline, followed by `others`.
fn pipelined(requests: &[HistoryLine], others: &[HistoryLine]) -> Vec<HistoryLine> {
    let mut lines = requests.to_vec();
    for (position, line) in lines.iter_mut().enumerate() {
        if let HistoryLine::Txn(txn) = line {
            txn.position = position;
        }
    }
    [&lines[..], others].concat()
}

#[test]
fn pipeline_takes_effect_in_program_order() {
    let writes = [ok(1, 9, "x+1;"), ok(1, 9, "y+2;")];
    assert_eq!(violations(&pipelined(&writes, &[ok(2, 3, "x=1; y=")]), &[]), "", "it need not be atomic");
    assert_found(&pipelined(&writes, &[ok(2, 3, "x= y=2;")]), &["(program order)"]);

    let reads = [ok(1, 9, "y=2;"), ok(1, 9, "x=")];
    assert_found(&pipelined(&reads, &[ok(2, 3, "x+1; y+2;")]), &["(program order)"]);

    // A lock `x` is taken, and `y` is read from before its previous holder wrote it.
    let early_read = [ok(1, 9, "x+3;"), ok(1, 9, "y=")];
    let holder = [ok(2, 3, "y+1;"), ok(4, 5, "x= x+2;")];
    assert_found(&pipelined(&early_read, &holder), &["(program order)"]);
}

#[test]
fn interrupted_pipeline_leaves_a_prefix_of_its_writes() {
    let crashed = [unknown(1, "x+1;"), unknown(1, "y+2;")];
    for state in ["x= y=", "x=1; y=", "x=1; y=2;", "y=2;"] {
        assert_eq!(violations(&pipelined(&crashed, &[ok(2, 3, state), ok(4, 5, state)]), &[]), "", "{state}");
    }
    assert_found(&pipelined(&crashed, &[ok(2, 3, "y=2;"), ok(4, 5, "x=")]), &["an earlier one did not"]);
    assert_found(&pipelined(&crashed, &[ok(2, 3, "x= y=2;"), ok(4, 5, "x=1;")]), &["(program order)"]);
    assert_found(&pipelined(&[aborted(1, "x+1;"), ok(1, 3, "y+2;")], &[]), &["an earlier one did not"]);
}

#[test]
fn dump_is_one_read_of_all_keys() {
    let found = |rows: &[(&str, &str)]| {
        let rows = rows.iter().map(|(name, text)| (key(name), (1, value(text)))).collect();
        let dump = DumpContents { requested_ns: 2, done_ns: 8, rows, ..DumpContents::default() };
        violations(&[ok(1, 9, "x+1; y+2;")], &[dump])
    };
    assert_eq!(found(&[]) + &found(&[("x", "1;"), ("y", "2;")]), "");
    assert!(found(&[("x", "1;")]).contains("form a cycle"));
    assert!(found(&[("z", "1;")]).contains("no transaction wrote"));
}

/// Returns a history in which the bank is opened, and then `rest` happens.
fn bank(rest: &[HistoryLine]) -> Vec<HistoryLine> {
    [&[ok(1, 2, "0a= 0b= 0a:100@a; 1a:100@b; 2a:100@c; 3a:100@d;")], rest].concat()
}

#[test]
fn bank_anomalies_are_detected() {
    let transfer = || ok(3, 6, "0a=100@a; 1a=100@b; 0a:90@e; 1a:110@f;");
    let rename = || ok(3, 6, "0a=100@a; 0b= 0a~ 0b:100@g;");
    let audit = |accounts: &str| ok(4, 5, &format!("{accounts} 1b= 2a=100@c; 2b= 3a=100@d; 3b="));
    let valid = bank(&[ok(0, 9, "0a= 0b="), transfer(), audit("0a=90@e; 0b= 1a=110@f;")]);
    assert_eq!(violations(&valid, &[]), "");
    assert_eq!(txn::check(&valid, &[]).counts["bank_reads"], 1);
    assert_eq!(violations(&bank(&[rename(), audit("0a= 0b=100@g; 1a=100@b;")]), &[]), "");

    assert_found(&bank(&[transfer(), audit("0a=90@e; 0b= 1a=100@b;")]), &["bank", "390 instead of 400"]);
    assert_found(&bank(&[rename(), ok(4, 5, "0a= 0b=")]), &["under neither"]);
    assert_found(&bank(&[rename(), ok(4, 5, "0a=100@a; 0b=100@g;")]), &["under both"]);
    assert_found(&bank(&[transfer(), ok(4, 5, "0a=100@a; 0a~")]), &["two transactions replaced"]);
    assert_found(&bank(&[ok(0, 9, "0a= 0a:100@h;")]), &["two transactions replaced"]);
    assert_found(&bank(&[transfer(), ok(7, 8, "0a=100@a;")]), &["after it had been replaced"]);
    assert_found(&bank(&[aborted(3, "0a:5@i;"), ok(7, 8, "0a=5@i;")]), &["bank", "never committed"]);
}

/// What a watcher receives first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WatchStart {
    /// The existing keys.
    List,
    /// The first change.
    Events,
}

fn opened(lists: bool) -> Watched {
    Watched::Opened { called_ns: 0, prefix: value(KEY_PREFIX), lists, shards: 1, retention_ns: 1000 }
}

/// Parses an event: `x:1;#3` is a put, `x~#3` a delete and `x=#3` an expiry.
fn event(text: &str) -> Watched {
    let Step { key, access, version } = step(text);
    let change = match access {
        Access::Put(value) => Change::Put(value),
        Access::Delete => Change::Delete,
        _ => Change::Expired,
    };
    let version = version.expect("a version");
    Watched::Changed { key, version, position: version, change, more: None }
}

fn cursor(position: u64) -> Watched {
    Watched::Cursor { positions: vec![(0, position)] }
}

fn final_state(versions: &[(&str, u64)]) -> Watched {
    Watched::FinalState { versions: versions.iter().map(|(name, version)| (key(name), *version)).collect() }
}

/// Returns `txns`, and a watcher that opens at time 0 and receives `items` at time 100.
fn watched(txns: &[HistoryLine], start: WatchStart, items: &[Watched]) -> Vec<HistoryLine> {
    let record = |at_ns, item| HistoryLine::Watch(WatchRecord { watcher: 1, at_ns, item });
    let records = items.iter().map(|item| record(100, item.clone()));
    txns.iter().cloned().chain([record(0, opened(start == WatchStart::List))]).chain(records).collect()
}

#[test]
fn gaps_and_duplicates_in_a_watch_are_detected() {
    let txns = [ok(1, 2, "x+1;"), ok(3, 4, "x+2;"), ok(5, 6, "y+3;#4"), ok(7, 8, "L:4!"), ok(9, 10, "L~")];
    let [x1, x2, y, put, delete] = ["x:1;#1", "x:1;2;#2", "y:3;#4", "L:4!#5", "L~#7"].map(event);
    let synced = Watched::Synced { called_ns: 50 };
    let history = |items: &[&Watched]| {
        watched(&txns, WatchStart::Events, &items.iter().copied().cloned().collect::<Vec<_>>())
    };
    let end = final_state(&[("x", 2), ("y", 4)]);
    let valid = history(&[&cursor(0), &x1, &cursor(1), &x2, &y, &put, &delete, &synced, &cursor(9), &end]);
    assert_eq!(violations(&valid, &[]), "");

    assert_found(&history(&[&x1, &x1]), &["watch", "a duplicate or out of order"]);
    assert_found(&history(&[&y, &x1]), &["a duplicate or out of order"]);
    assert_found(&history(&[&cursor(1), &x1]), &["a duplicate or out of order"]);
    assert_found(&history(&[&x1, &cursor(0)]), &["behind version 1"]);
    assert_found(&history(&[&cursor(3), &cursor(4)]), &["at version 4 was not delivered"]);
    assert_found(&history(&[&x1, &y, &put, &delete, &synced]), &["without this write to txn/list/x"]);
    assert_found(&history(&[&x1, &x2, &y, &put, &synced]), &["without this write to txn/lease/L"]);
    assert_found(&history(&[&x1, &end]), &["is at version 2, but the watcher has it at version 1"]);
    assert_found(&history(&[&put, &end]), &["is absent, but the watcher has it at version 5"]);
    assert_found(&history(&[&Watched::Compacted]), &["its events were trimmed"]);
    let foreign =
        Watched::Changed { key: value("other"), version: 1, position: 1, change: Change::Delete, more: None };
    assert_found(&history(&[&foreign]), &["is out of range"]);
}

#[test]
fn transaction_that_ends_early_or_never_is_detected() {
    let history = |marks: [bool; 2]| {
        let mut items = vec![event("x:1;#1"), event("y:2;#2"), final_state(&[("x", 1), ("y", 2)])];
        for (item, mark) in items.iter_mut().zip(marks) {
            if let Watched::Changed { more, .. } = item {
                *more = Some(mark);
            }
        }
        watched(&[ok(1, 2, "x+1; y+2;")], WatchStart::Events, &items)
    };
    assert_eq!(violations(&history([true, false]), &[]), "");
    assert_found(&history([false, false]), &["came after the end of its transaction"]);
    assert_found(&history([true, true]), &["has not sent the rest of a transaction"]);
}

#[test]
fn one_event_may_deliver_several_appends_only_with_redis_clients() {
    let history = |txns: &[HistoryLine], last: &str| {
        watched(txns, WatchStart::Events, &[event("x:1;#1"), event(last), Watched::Synced { called_ns: 50 }])
    };
    let redis = pipelined(&[ok(3, 9, "x+2;"), ok(3, 9, "x+3;")], &[ok(1, 2, "x+1;")]);
    assert_eq!(violations(&history(&redis, "x:1;2;3;#2"), &[]), "");
    assert_found(&history(&redis, "x:1;2;#2"), &["without this write"]);
    assert_found(&history(&redis, "x:2;3;#2"), &["an event is missing"]);
    let native = [ok(1, 2, "x+1;"), ok(3, 9, "x+2;"), ok(4, 9, "x+3;")];
    assert_found(&history(&native, "x:1;2;3;#2"), &["an event is missing"]);
}

#[test]
fn event_of_a_reserved_version_is_due_at_its_position() {
    let txns = [ok(1, 4, "x+1;#1"), ok(2, 3, "y+2;#2")];
    let late = || Watched::Changed {
        key: key("x"),
        version: 1,
        position: 3,
        change: Change::Put(value("1;")),
        more: None,
    };
    let history = |passed| {
        watched(&txns, WatchStart::Events, &[cursor(0), event("y:2;#2"), cursor(passed), late(), cursor(3)])
    };
    assert_eq!(violations(&history(2), &[]), "");
    assert_found(&history(3), &["at version 1 was not delivered"]);
}

#[test]
fn wrong_events_are_detected() {
    let found = |txns: &[HistoryLine], events: &str, expected: &str| {
        let events: Vec<_> = events.split_whitespace().map(event).collect();
        assert_found(&watched(txns, WatchStart::Events, &events), &["watch", expected]);
    };
    found(&[aborted(1, "x+1;")], "x:1;#1", "never committed");
    found(&[ok(1, 2, "x+1; x+2;")], "x:1;#1", "only part of");
    found(&[ok(1, 2, "L:1!")], "L:1!#1 L:1!#2", "the same write has version 1");
    found(&[ok(1, 2, "x+1;#1"), ok(3, 4, "y+2;")], "y:2;#1", "was seen as an append of txn/list/x");
    found(&[ok(1, 2, "x+1;")], "x:1;#1 x~#2", "can have deleted it");
    found(&[ok(1, 2, "x+1;")], "x:1;#1 x=#2", "no short TTL");
    found(&[ok(1, 2, "L:1!")], "L:1!#1 L=#2 L=#3", "follows the key's removal");
    let appends = [ok(1, 2, "L+1!"), ok(3, 4, "L+2!")];
    found(&appends, "L:1!#1 L:2!#3", "an event is missing");
    found(
        &[ok(1, 2, "L+1!"), ok(3, 4, "L+2! L=1!2!")],
        "L:1!#1 L=#2 L:2!#3",
        "its transaction left \"1!2!\"",
    );
    assert_eq!(
        violations(&watched(&appends, WatchStart::Events, &["L:1!#1", "L=#2", "L:2!#3"].map(event)), &[]),
        ""
    );
}

#[test]
fn cache_must_equal_final_state() {
    let txns = [ok(1, 2, "x+1; y+2;")];
    let listed = || Watched::Listed { key: key("x"), version: 1, value: value("1;") };
    let end = || final_state(&[("x", 1), ("y", 2)]);
    assert_eq!(violations(&watched(&txns, WatchStart::List, &[listed(), event("y:2;#2"), end()]), &[]), "");
    assert_found(&watched(&txns, WatchStart::List, &[listed(), end()]), &["the watcher has it absent"]);
    assert_found(&watched(&txns, WatchStart::List, &[listed(), event("x:1;#1")]), &["a duplicate"]);
    assert_found(&watched(&txns, WatchStart::List, &[listed(), listed()]), &["known already"]);

    let mut reset = watched(
        &txns,
        WatchStart::List,
        &[listed(), cursor(1), Watched::Reset { shard: 0 }, listed(), cursor(9)],
    );
    assert_found(&reset, &["its events were trimmed"]);
    for line in &mut reset {
        if let HistoryLine::Watch(record) = line {
            record.at_ns *= 10;
        }
    }
    assert_eq!(violations(&reset, &[]), "", "a reset is legitimate once the retention time has passed");
}

/// Executes random transactions one after the other, with calls that overlap and a watcher. Ends with a read
/// of all lists that is called after all else has returned.
fn generated(seed: u64) -> Vec<HistoryLine> {
    let rng = Rng::new(seed);
    let mut lists = BTreeMap::from(["w", "x", "y", "z"].map(|name| (name, String::new())));
    let mut txns = Vec::new();
    let mut items = vec![cursor(0)];
    for at in 1..60 {
        let mut staged = lists.clone();
        let mut steps = Vec::new();
        let fate = rng.below(10);
        for position in 0..rng.range(1, 4) {
            let (name, list) = staged.iter_mut().nth(rng.index(4)).expect("four lists");
            if rng.permille(600) {
                *list += &format!("{at}.{position};");
                steps.push(format!("{name}+{at}.{position};"));
            } else if fate > 2 {
                steps.push(format!("{name}={list}"));
            }
        }
        // The call times are distinct, because they identify requests.
        let called_ns = 100 * (at + 5 - rng.below(5)) + at;
        let steps = steps.join(" ");
        txns.push(match fate {
            0 => aborted(called_ns, &steps),
            1 | 2 => unknown(called_ns, &steps),
            _ => ok(called_ns, 100 * (at + 6 + rng.below(5)), &steps),
        });
        if fate > 1 {
            for (name, list) in staged.iter().filter(|(name, list)| lists[*name] != **list) {
                items.push(event(&format!("{name}:{list}#{}", items.len())));
            }
            lists = staged;
        }
    }
    txns.push(ok(
        10_000,
        10_001,
        &lists.iter().map(|(name, list)| format!("{name}={list} ")).collect::<String>(),
    ));
    items.extend([Watched::Synced { called_ns: 10_002 }, cursor(1000)]);
    watched(&txns, WatchStart::Events, &items)
}

#[test]
fn generated_histories_pass_and_survive_serialization() {
    for seed in 0..100 {
        assert_eq!(violations(&generated(seed), &[]), "", "seed {seed}");
    }
    let history =
        [generated(0), watched(&[], WatchStart::List, &[final_state(&[("x", 1)]), Watched::ListDone])]
            .concat();
    let text: String = history.iter().map(|line| serde_json::to_string(line).expect("JSON") + "\n").collect();
    let parsed: Result<Vec<_>, _> = flotilla_checker::read::lines(text.as_bytes()).collect();
    assert_eq!(parsed.expect("valid lines"), history);
}

#[test]
fn lost_event_or_stale_read_in_generated_history_is_detected() {
    for seed in 0..100 {
        let mut history = generated(seed);
        let is_event = |line: &HistoryLine| {
            matches!(line, HistoryLine::Watch(WatchRecord { item: Watched::Changed { .. }, .. }))
        };
        let first_event = history.iter().position(is_event).expect("an event");
        history.remove(first_event + 30 + Rng::new(seed).index(5));
        assert!(violations(&history, &[]).contains("watch: "), "seed {seed}: a lost event");

        let history = [generated(seed), vec![ok(10_003, 10_004, "x=")]].concat();
        assert!(violations(&history, &[]).contains("form a cycle"), "seed {seed}: a stale read");
    }
}
