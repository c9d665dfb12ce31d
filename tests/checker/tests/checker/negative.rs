//! Every class of broken history is found, by whom it should be; and what is not broken is left in peace.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_checker::generate::{Anomaly, HistoryShape, history, history_with_anomaly};
use flotilla_checker::history::{Action, ByteString, OpOutcome, OpReply, Operation};
use flotilla_checker::{CheckLimits, check_history_with_limits, describe};
use flotilla_env::Rng;

const SEEDS: u64 = 60;

fn limits(shape: &HistoryShape) -> CheckLimits {
    CheckLimits {
        shards: Some(shape.shards),
        search_time_max: Duration::from_millis(300),
        ..CheckLimits::default()
    }
}

#[test]
fn valid_histories_pass() {
    for seed in 0..3 * SEEDS {
        let shape = HistoryShape { unknown_per_mille: seed % 4 * 30, ..HistoryShape::default() };
        let history = history(seed, &shape);
        let verdicts = check_history_with_limits(&history, &limits(&shape));
        let found: Vec<_> = verdicts.violations().map(|violation| violation.message.clone()).collect();
        assert!(found.is_empty(), "seed {seed}: {}{}", found.join("\n"), describe::operations(&history));
        assert!(
            verdicts.per_checker.iter().all(|verdict| verdict.keys > 0),
            "seed {seed}: {:?}",
            verdicts.per_checker
        );
    }
}

/// In how many of a hundred histories each checker must find the class. Those that see values alone cannot see
/// everything, as an operation of unknown outcome, or one under way, may explain it; and D sees appends only.
fn detection_percent_min(kind: Anomaly) -> [(&'static str, u64); 4] {
    let [values, appends] = match kind {
        Anomaly::VersionRegression | Anomaly::TwoOwners | Anomaly::ConfigRegression => [0, 0],
        Anomaly::DuplicatedAppend | Anomaly::RetriedAppend | Anomaly::LostUpdate => [95, 30],
        Anomaly::LostWrite | Anomaly::FailedWriteApplied => [85, 30],
        Anomaly::StaleRead => [95, 15],
        Anomaly::ReorderedSwap | Anomaly::RefusedSwap => [95, 0],
        Anomaly::ResurrectedDelete => [85, 0],
    };
    // It knows no more of unknown outcomes than the others.
    let all = if kind == Anomaly::RetriedAppend { 95 } else { 98 };
    [("A", all), ("B", values), ("C", values), ("D", appends)]
}

#[test]
fn each_anomaly_is_detected_by_expected_checkers() {
    println!("{:<20} {:>6} {:>5} {:>5} {:>5} {:>5}", "class", "seeds", "A", "B", "C", "D");
    let mut failures = Vec::new();
    for kind in Anomaly::ALL {
        let mut found: BTreeMap<&str, u64> = BTreeMap::new();
        let mut seeds = 0;
        for seed in 0..SEEDS {
            let shape = HistoryShape {
                unknown_per_mille: if seed % 2 == 0 || kind == Anomaly::RetriedAppend { 30 } else { 0 },
                ..HistoryShape::default()
            };
            let Some(history) = history_with_anomaly(seed, &shape, kind) else { continue };
            seeds += 1;
            let verdicts = check_history_with_limits(&history, &limits(&shape));
            assert_eq!(verdicts.disagreements, [], "{kind:?} seed {seed}");
            if verdicts.all_passed() {
                failures.push(format!("{kind:?}: nobody found it in seed {seed}"));
            }
            for verdict in verdicts.per_checker.iter().filter(|verdict| !verdict.passed()) {
                *found.entry(verdict.checker).or_default() += 1;
            }
        }
        let count = |checker: &str| found.get(checker).copied().unwrap_or_default();
        let row = ["A", "B", "C", "D"].map(count);
        println!(
            "{:<20} {seeds:>6} {:>5} {:>5} {:>5} {:>5}",
            format!("{kind:?}"),
            row[0],
            row[1],
            row[2],
            row[3]
        );
        if seeds < SEEDS / 2 {
            failures.push(format!("{kind:?}: only {seeds} histories gave an occasion"));
        }
        for (checker, percent) in detection_percent_min(kind) {
            if count(checker) * 100 < percent * seeds {
                failures.push(format!(
                    "{kind:?}: {checker} found it in {} of {seeds}, {percent}% were due",
                    count(checker)
                ));
            }
            if percent == 0 && kind.is_metadata_only() && count(checker) > 0 {
                failures.push(format!(
                    "{kind:?}: {checker} cannot have seen it, and said so {} times",
                    count(checker)
                ));
            }
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// What a read says that only knows that nothing was there: in a batch, or as a key that a scan did not bring.
fn absent_without_version() -> OpOutcome {
    OpOutcome::Ok(OpReply { done: true, ..OpReply::default() })
}

#[test]
fn scan_skipping_key_is_detected() {
    // B and C do not search the long histories of logs.
    let shape = HistoryShape { unknown_per_mille: 0, append_only_keys: 0, ..HistoryShape::default() };
    for seed in 0..SEEDS {
        let mut history = history(seed, &shape);
        let found = |op: &Operation| match &op.outcome {
            OpOutcome::Ok(reply) if op.action == Action::Get => Some(reply.value.is_some()),
            _ => None,
        };
        history
            .iter_mut()
            .filter(|op| found(op) == Some(false))
            .for_each(|op| op.outcome = absent_without_version());
        let verdicts = check_history_with_limits(&history, &limits(&shape));
        assert!(verdicts.all_passed(), "seed {seed}: {:?}", verdicts.violations().next());
        // One of the last reads, when all is quiet.
        let last = history.iter_mut().rev().find(|op| found(op) == Some(true)).expect("some key is there");
        last.outcome = absent_without_version();
        let checker = check_history_with_limits(&history, &limits(&shape)).failed_checkers();
        assert!(checker.starts_with("ABC"), "seed {seed}: found by {checker:?}");
    }
}

/// How a batch is not atomic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Torn {
    No,
    /// It reads one key as it was before another batch, and the rest as it is after it.
    Read,
    /// Somebody else writes in the middle of it.
    Write,
}

/// The last of the batches; it reads, and the one before it writes.
const LAST_BATCH: u64 = 30;

/// Batches on three keys of one shard, of which one of the last two is torn. What stands near each other overlaps, so each key by
/// itself is in order. A value is its version.
fn batches(seed: u64, torn: Torn) -> Vec<Operation> {
    let (rng, mut history) = (Rng::new(seed), Vec::new());
    let (mut rows, mut before) = ([0; 3], [0; 3]);
    for at in 0..=LAST_BATCH {
        let reads = at == LAST_BATCH || (at > 0 && at < LAST_BATCH - 1 && rng.permille(500));
        if !reads {
            before = rows;
        }
        for key in [0, 1, 2] {
            let is_torn = |kind| torn == kind && key == 1 && at >= LAST_BATCH - 1;
            if !reads {
                rows[key] = rows.iter().max().expect("there are three") + 1;
            }
            let version = if reads && is_torn(Torn::Read) { before[key] } else { rows[key] };
            let client = if !reads && is_torn(Torn::Write) { LAST_BATCH + 1 } else { at };
            history.push(in_batch(at, client, key, reads, version));
        }
    }
    history
}

fn in_batch(at: u64, client: u64, key: usize, reads: bool, version: u64) -> Operation {
    let value = ByteString::from(format!("{version};"));
    let (action, value) = if reads { (Action::Get, Some(value)) } else { (Action::Put { value }, None) };
    Operation {
        client,
        key: format!("{{tag}}{key}").into(),
        action,
        called_ns: 1000 + at * 100,
        returned_ns: Some(1750 + at * 100),
        outcome: OpOutcome::Ok(OpReply { value, done: true, version: Some(version), ..OpReply::default() }),
    }
}

#[test]
fn torn_batch_is_detected_by_version_checker() {
    let limits = limits(&HistoryShape::default());
    for seed in 0..SEEDS {
        for (torn, checker) in [(Torn::No, ""), (Torn::Read, "A"), (Torn::Write, "A")] {
            let history = batches(seed, torn);
            let verdicts = check_history_with_limits(&history, &limits);
            let message: Vec<_> = verdicts.violations().map(|violation| &violation.message[..]).collect();
            assert_eq!(verdicts.failed_checkers(), checker, "seed {seed}, {torn:?}: {}", message.join("\n"));
        }
    }
}
