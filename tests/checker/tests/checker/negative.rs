//! Negative tests: each kind of anomaly is detected by the expected checkers, and valid histories pass.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_checker::generate::{Anomaly, HistoryShape, history, history_with_anomaly};
use flotilla_checker::history::{Action, ByteString, OpOutcome, OpReply, Operation};
use flotilla_checker::{CHECKER_NAMES, CheckLimits, check_history_with_limits, describe};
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

/// Returns the percentage of histories in which each checker must detect the anomaly. The value-only checkers
/// miss some, because an unknown or concurrent operation can explain the result. `append` covers only
/// append-only keys.
fn detection_percent_min(kind: Anomaly) -> [(&'static str, u64); 4] {
    let [values, appends] = match kind {
        Anomaly::VersionRegression | Anomaly::TwoOwners | Anomaly::ConfigRegression => [0, 0],
        Anomaly::DuplicatedAppend | Anomaly::RetriedAppend | Anomaly::LostUpdate => [95, 30],
        Anomaly::LostWrite | Anomaly::FailedWriteApplied => [85, 30],
        Anomaly::StaleRead => [95, 15],
        Anomaly::ReorderedSwap | Anomaly::RefusedSwap => [95, 0],
        Anomaly::ResurrectedDelete => [85, 0],
    };
    // Versions help less here, because an unknown operation returns none.
    let all = if kind == Anomaly::RetriedAppend { 95 } else { 98 };
    [("version", all), ("wgl", values), ("porcupine", values), ("append", appends)]
}

#[test]
fn each_anomaly_is_detected_by_expected_checkers() {
    println!("{:<20} {:>6}{}", "anomaly", "seeds", CHECKER_NAMES.map(|name| format!("{name:>10}")).concat());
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
                failures.push(format!("{kind:?}: no checker detected it in seed {seed}"));
            }
            for verdict in verdicts.per_checker.iter().filter(|verdict| !verdict.passed()) {
                *found.entry(verdict.checker).or_default() += 1;
            }
        }
        let count = |checker: &str| found.get(checker).copied().unwrap_or_default();
        let row = CHECKER_NAMES.map(|checker| format!("{:>10}", count(checker))).concat();
        println!("{:<20} {seeds:>6}{row}", format!("{kind:?}"));
        if seeds < SEEDS / 2 {
            failures.push(format!("{kind:?}: injected into only {seeds} histories"));
        }
        for (checker, percent) in detection_percent_min(kind) {
            if count(checker) * 100 < percent * seeds {
                failures.push(format!(
                    "{kind:?}: {checker} detected it in {} of {seeds} histories, expected {percent}%",
                    count(checker)
                ));
            }
            if percent == 0 && kind.is_metadata_only() && count(checker) > 0 {
                failures.push(format!(
                    "{kind:?}: {checker} cannot detect it but flagged {} histories",
                    count(checker)
                ));
            }
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Returns the outcome of a miss without a version, as recorded for a transaction read or for a key that a
/// scan skipped.
fn absent_without_version() -> OpOutcome {
    OpOutcome::Ok(OpReply { done: true, ..OpReply::default() })
}

#[test]
fn scan_skipping_key_is_detected() {
    // No append-only keys: their histories can be too long for the search checkers.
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
        // Drop the result of one of the final reads, which run without concurrent writes.
        let last = history.iter_mut().rev().find(|op| found(op) == Some(true)).expect("some key exists");
        last.outcome = absent_without_version();
        let checkers = check_history_with_limits(&history, &limits(&shape)).failed_checkers();
        assert!(checkers.starts_with(&["version", "wgl", "porcupine"]), "seed {seed}: found by {checkers:?}");
    }
}

/// The way in which a transaction violates atomicity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Torn {
    No,
    /// The transaction reads one key from before another transaction and the other keys from after it.
    Read,
    /// Another client writes in the middle of the transaction.
    Write,
}

/// The index of the last transaction. It reads, and the transaction before it writes.
const LAST_TXN: u64 = 30;

/// Generates transactions on three keys of one shard, tearing one of the last two as `torn` says.
/// Neighbouring transactions overlap in time, so each key on its own is linearizable. Each value equals its
/// version.
fn txns(seed: u64, torn: Torn) -> Vec<Operation> {
    let rng = Rng::new(seed);
    let mut history = Vec::new();
    let mut rows = [0; 3];
    let mut before = [0; 3];
    for at in 0..=LAST_TXN {
        let reads = at == LAST_TXN || (at > 0 && at < LAST_TXN - 1 && rng.permille(500));
        if !reads {
            before = rows;
        }
        for key in [0, 1, 2] {
            let is_torn = |kind| torn == kind && key == 1 && at >= LAST_TXN - 1;
            if !reads {
                rows[key] = rows.iter().max().expect("three rows") + 1;
            }
            let version = if reads && is_torn(Torn::Read) { before[key] } else { rows[key] };
            let client = if !reads && is_torn(Torn::Write) { LAST_TXN + 1 } else { at };
            history.push(in_txn(at, client, key, reads, version));
        }
    }
    history
}

fn in_txn(at: u64, client: u64, key: usize, reads: bool, version: u64) -> Operation {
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
fn torn_txn_is_detected_by_version_checker() {
    let limits = limits(&HistoryShape::default());
    for seed in 0..SEEDS {
        for (torn, checkers) in
            [(Torn::No, &[][..]), (Torn::Read, &["version"][..]), (Torn::Write, &["version"][..])]
        {
            let history = txns(seed, torn);
            let verdicts = check_history_with_limits(&history, &limits);
            let message: Vec<_> = verdicts.violations().map(|violation| &violation.message[..]).collect();
            assert_eq!(verdicts.failed_checkers(), checkers, "seed {seed}, {torn:?}: {}", message.join("\n"));
        }
    }
}
