//! Short handwritten histories, each with the exact set of checkers that must flag it.

use flotilla_checker::history::{Action, ByteString, Expected, OpOutcome, OpReply, Operation};
use flotilla_checker::{CHECKER_NAMES, SEARCH_CHECKER_NAMES, check_appends, check_history, expiry};

/// The checkers that apply to a key that is not append-only.
const ALL_BUT_APPEND: &[&str] = &["version", "wgl", "porcupine"];

/// Returns an operation on the key `k` that is called at time `at` and returns at `at + 1`.
fn op(at: u64, action: Action, outcome: OpOutcome) -> Operation {
    let returned_ns = (!matches!(outcome, OpOutcome::Unknown { .. })).then_some(at + 1);
    Operation { client: at, key: "k".into(), action, called_ns: at, returned_ns, outcome }
}

fn unknown() -> OpOutcome {
    OpOutcome::Unknown { reason: "lost".to_owned() }
}

fn done(version: u64) -> OpOutcome {
    OpOutcome::Ok(OpReply { done: true, version: Some(version), ..OpReply::default() })
}

fn put(at: u64, value: &'static str, version: u64) -> Operation {
    op(at, Action::Put { value: value.into() }, done(version))
}

fn append(at: u64, value: &'static str, version: u64) -> Operation {
    op(at, Action::Append { value: value.into() }, done(version))
}

fn unknown_append(at: u64, value: &'static str) -> Operation {
    op(at, Action::Append { value: value.into() }, unknown())
}

fn failed_append(at: u64, value: &'static str) -> Operation {
    op(at, Action::Append { value: value.into() }, OpOutcome::Fail { reason: "refused".to_owned() })
}

fn get(at: u64, value: Option<&'static str>, version: u64) -> Operation {
    let value = value.map(ByteString::from);
    op(
        at,
        Action::Get,
        OpOutcome::Ok(OpReply { value, done: true, version: Some(version), ..OpReply::default() }),
    )
}

fn delete(at: u64, version: Option<u64>) -> Operation {
    op(at, Action::Delete, OpOutcome::Ok(OpReply { done: version.is_some(), version, ..OpReply::default() }))
}

/// Whether a compare-and-swap reported that it wrote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Swapped {
    Yes,
    No,
}

fn swap(at: u64, expected: Expected, new: &'static str, swapped: Swapped, version: u64) -> Operation {
    let done = swapped == Swapped::Yes;
    let reply = OpReply { done, version: Some(version), ..OpReply::default() };
    op(at, Action::Swap { expected, new: Some(new.into()) }, OpOutcome::Ok(reply))
}

fn expect_value(value: &'static str) -> Expected {
    Expected::Value(value.into())
}

#[track_caller]
fn assert_flagged_by(checkers: &[&str], history: &[Operation]) {
    let verdicts = check_history(history);
    let messages: Vec<_> = verdicts.violations().map(|violation| &violation.message[..]).collect();
    assert_eq!(verdicts.failed_checkers(), checkers, "{}", messages.join("\n"));
    assert_eq!(verdicts.disagreements, []);
}

#[test]
fn valid_histories_pass() {
    assert_flagged_by(&[], &[]);
    assert_flagged_by(
        &[],
        &[get(0, None, 0), put(2, "a", 5), get(4, Some("a"), 5), put(6, "b", 7), get(8, Some("b"), 7)],
    );
    assert_flagged_by(
        &[],
        &[put(0, "a", 1), delete(2, Some(2)), delete(4, None), get(6, None, 9), append(8, "x;", 10)],
    );
    assert_flagged_by(
        &[],
        &[
            put(0, "a", 1),
            swap(2, expect_value("a"), "b", Swapped::Yes, 2),
            swap(4, expect_value("a"), "c", Swapped::No, 2),
        ],
    );
    assert_flagged_by(
        &[],
        &[put(0, "a", 3), swap(2, Expected::Version(3), "b", Swapped::Yes, 4), get(4, Some("b"), 4)],
    );
    assert_flagged_by(
        &[],
        &[swap(0, Expected::Absent, "a", Swapped::Yes, 1), swap(2, Expected::Absent, "b", Swapped::No, 1)],
    );
}

#[test]
fn unknown_outcome_may_apply_late_or_never() {
    let before = append(0, "a;", 1);
    let lost = unknown_append(2, "b;");
    let after = append(4, "c;", 3);
    let with = |read: &'static str| [before.clone(), lost.clone(), after.clone(), get(6, Some(read), 3)];
    assert_flagged_by(&[], &with("a;c;"));
    assert_flagged_by(&[], &with("a;b;c;"));
    let late = [before.clone(), lost.clone(), append(4, "c;", 2), get(6, Some("a;c;b;"), 3)];
    assert_flagged_by(&[], &late);
    let early = [before.clone(), lost.clone(), get(6, Some("b;a;"), 2)];
    assert!(!check_appends(&early).passed(), "an append cannot apply before it is called");
    let seen_then_gone = [lost.clone(), get(4, Some("b;"), 1), get(6, None, 1)];
    assert_flagged_by(&CHECKER_NAMES, &seen_then_gone);
    assert_flagged_by(&CHECKER_NAMES, &[lost.clone(), get(4, Some("b;b;"), 2)]);
    assert_flagged_by(&CHECKER_NAMES, &[get(0, Some("b;"), 1), lost]);
}

#[test]
fn impossible_values_are_flagged() {
    assert_flagged_by(ALL_BUT_APPEND, &[put(0, "a", 1), get(2, None, 1)]);
    assert_flagged_by(ALL_BUT_APPEND, &[put(0, "a", 1), put(2, "b", 2), get(4, Some("a"), 1)]);
    assert_flagged_by(ALL_BUT_APPEND, &[get(0, Some("a"), 1), put(2, "a", 1)]);
    assert_flagged_by(ALL_BUT_APPEND, &[put(0, "a", 1), delete(2, Some(2)), get(4, Some("a"), 1)]);
    assert_flagged_by(ALL_BUT_APPEND, &[put(0, "a", 1), delete(2, None)]);
    assert_flagged_by(ALL_BUT_APPEND, &[delete(0, Some(1))]);
    assert_flagged_by(ALL_BUT_APPEND, &[put(0, "a", 1), swap(2, expect_value("q"), "b", Swapped::Yes, 2)]);
    assert_flagged_by(ALL_BUT_APPEND, &[put(0, "a", 1), swap(2, expect_value("a"), "b", Swapped::No, 1)]);
    assert_flagged_by(ALL_BUT_APPEND, &[put(0, "a", 1), swap(2, Expected::Absent, "b", Swapped::Yes, 2)]);
    assert_flagged_by(ALL_BUT_APPEND, &[swap(0, Expected::Absent, "b", Swapped::No, 0)]);
}

#[test]
fn lost_duplicated_or_reordered_appends_are_flagged() {
    let a = append(0, "a;", 1);
    let b = append(2, "b;", 2);
    let read = |value| [a.clone(), b.clone(), get(4, Some(value), 2)];
    assert_flagged_by(&[], &read("a;b;"));
    assert_flagged_by(&CHECKER_NAMES, &read("a;"));
    assert_flagged_by(&CHECKER_NAMES, &read("b;a;"));
    assert_flagged_by(&CHECKER_NAMES, &read("a;b;b;"));
    assert_flagged_by(&CHECKER_NAMES, &read("a;x;b;"));
    assert_flagged_by(&CHECKER_NAMES, &read("a;b"));
    assert_flagged_by(&CHECKER_NAMES, &[a.clone(), failed_append(2, "b;"), get(4, Some("a;b;"), 2)]);
    assert_flagged_by(
        &CHECKER_NAMES,
        &[a.clone(), b.clone(), get(4, Some("a;b;"), 2), get(6, Some("a;"), 1)],
    );
}

fn increment(at: u64, delta: i64, value: &'static str, version: u64) -> Operation {
    Operation { action: Action::Increment { delta }, ..get(at, Some(value), version) }
}

#[test]
fn lost_or_duplicated_increments_are_flagged() {
    let first = increment(0, 5, "5", 1);
    let then = |next: &[Operation]| [std::slice::from_ref(&first), next].concat();
    assert_flagged_by(&[], &then(&[increment(2, -7, "-2", 4), get(4, Some("-2"), 4)]));
    assert_flagged_by(ALL_BUT_APPEND, &then(&[increment(2, 3, "3", 2)]));
    assert_flagged_by(ALL_BUT_APPEND, &then(&[increment(2, 3, "13", 3)]));
    assert_flagged_by(ALL_BUT_APPEND, &then(&[get(2, Some("10"), 2)]));
    assert_flagged_by(ALL_BUT_APPEND, &then(&[get(2, None, 1)]));
    assert_flagged_by(ALL_BUT_APPEND, &then(&[increment(2, 3, "8", 2), get(4, Some("5"), 1)]));
    assert_flagged_by(&["version"], &then(&[get(2, Some("5"), 2)]));
    assert_flagged_by(&["version"], &then(&[increment(2, 3, "8", 1)]));

    let lost = || op(2, Action::Increment { delta: 100 }, unknown());
    assert_flagged_by(&[], &then(&[lost(), get(4, Some("5"), 1), increment(6, 1, "106", 3)]));
    assert_flagged_by(ALL_BUT_APPEND, &then(&[lost(), get(4, Some("105"), 2), get(6, Some("205"), 3)]));
    assert_flagged_by(ALL_BUT_APPEND, &[get(0, Some("100"), 1), lost()]);
    let failed =
        Operation { outcome: OpOutcome::Fail { reason: "refused".to_owned() }, ..increment(2, 1, "", 0) };
    assert_flagged_by(ALL_BUT_APPEND, &then(&[failed, get(4, Some("6"), 2)]));
}

#[test]
fn expire_must_find_the_key_and_keep_its_value() {
    let expire = |at, outcome| op(at, Action::Expire { ttl_ms: 0 }, outcome);
    let first = || increment(2, 5, "5", 1);
    let not_found = || OpOutcome::Ok(OpReply::default());
    assert_flagged_by(&[], &[expire(0, not_found()), first(), expire(4, done(2)), get(6, Some("5"), 2)]);
    assert_flagged_by(&[], &[first(), expire(4, unknown()), get(6, Some("5"), 2)]);
    assert_flagged_by(ALL_BUT_APPEND, &[expire(0, done(1))]);
    assert_flagged_by(ALL_BUT_APPEND, &[first(), expire(4, not_found())]);
    assert_flagged_by(ALL_BUT_APPEND, &[first(), expire(4, done(2)), get(6, Some("6"), 2)]);
    assert_flagged_by(&["version"], &[first(), expire(4, done(2)), get(6, Some("5"), 1)]);
}

#[test]
fn impossible_versions_are_flagged_by_version_checker() {
    assert_flagged_by(&["version"], &[put(0, "a", 5), put(2, "b", 5)]);
    assert_flagged_by(&["version"], &[put(0, "a", 5), get(2, Some("a"), 4)]);
    assert_flagged_by(&["version"], &[put(0, "a", 5), put(2, "b", 4), get(4, Some("b"), 4)]);
    assert_flagged_by(&["version"], &[put(0, "a", 5), swap(2, Expected::Version(4), "b", Swapped::Yes, 6)]);
    assert_flagged_by(&["version"], &[put(0, "a", 5), swap(2, Expected::Version(5), "b", Swapped::No, 5)]);
    assert_flagged_by(&["version"], &[get(0, None, 7), put(2, "a", 7)]);
    let with_config_and_group = |operation: Operation, config: u64, gid: u64| {
        let OpOutcome::Ok(reply) = operation.outcome else { unreachable!("the operation was acknowledged") };
        let reply = OpReply { config: Some(config), gid: Some(gid), ..reply };
        Operation { outcome: OpOutcome::Ok(reply), ..operation }
    };
    assert_flagged_by(
        &[],
        &[with_config_and_group(put(0, "a", 1), 3, 1), with_config_and_group(get(2, Some("a"), 1), 4, 2)],
    );
    assert_flagged_by(
        &["version"],
        &[with_config_and_group(put(0, "a", 1), 3, 1), with_config_and_group(get(2, Some("a"), 1), 3, 2)],
    );
    assert_flagged_by(
        &["version"],
        &[with_config_and_group(put(0, "a", 1), 3, 1), with_config_and_group(get(2, Some("a"), 1), 2, 1)],
    );
}

#[test]
fn read_of_failed_write_is_flagged() {
    let failed = op(0, Action::Put { value: "a".into() }, OpOutcome::Fail { reason: "refused".to_owned() });
    let verdicts = check_history(&[failed, get(2, Some("a"), 1)]);
    assert_eq!(verdicts.failed_checkers(), ALL_BUT_APPEND);
    let messages =
        verdicts.violations().map(|violation| &violation.message[..]).collect::<Vec<_>>().join("\n");
    assert!(messages.contains("key k: a read returned the value of a failed write"), "{messages}");
    assert!(messages.contains("failed (refused)"), "{messages}");
}

#[test]
fn early_expiry_and_resurrection_are_flagged() {
    let expires = |from| expiry::operation("k".into(), "a".into(), from, 99);
    let gone = |at, version| get(at, None, version);
    let a = put(0, "a", 1);
    let b = put(6, "b", 4);
    // Expiry is not a write, so a miss may carry the same version as the expired value.
    let valid = [a.clone(), expires(0), gone(4, 1), get(2, Some("a"), 1), b.clone(), get(8, Some("b"), 4)];
    assert_flagged_by(&[], &valid);
    assert_flagged_by(ALL_BUT_APPEND, &[a.clone(), gone(4, 1), expires(6)]);
    // The `version` checker cannot detect these two.
    assert_flagged_by(&SEARCH_CHECKER_NAMES, &[a.clone(), expires(0), gone(2, 1), get(4, Some("a"), 1)]);
    assert_flagged_by(&SEARCH_CHECKER_NAMES, &[a, expires(0), b, gone(8, 4)]);
}

#[test]
fn hundreds_of_appends_on_one_key_are_decided() {
    let mut history: Vec<Operation> = Vec::new();
    let mut value = String::new();
    for at in 0..600_u64 {
        let token = format!("{at};");
        let is_lost = at % 20 == 7;
        let outcome = if is_lost { unknown() } else { done(at + 1) };
        let mut append = op(at * 10, Action::Append { value: token.clone().into() }, outcome);
        append.returned_ns = append.returned_ns.map(|_| at * 10 + 35);
        history.push(append);
        // Half of the unknown appends take effect.
        if !is_lost || at % 40 == 7 {
            value += &token;
        }
    }
    let reply = OpReply { value: Some(value.into()), done: true, version: Some(600), ..OpReply::default() };
    history.push(op(10_000, Action::Get, OpOutcome::Ok(reply)));
    let verdicts = check_history(&history);
    assert!(verdicts.all_passed(), "{:?}", verdicts.violations().next());
    assert!(
        verdicts.per_checker.iter().all(|verdict| verdict.undecided.is_empty()),
        "{:?}",
        verdicts.per_checker
    );
}
