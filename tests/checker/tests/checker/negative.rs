//! Every class of broken history is found, by whom it should be; and what is not broken is left in peace.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_checker::generate::{Break, Shape, broken, history};
use flotilla_checker::history::{Action, Answer, Operation, Outcome, Text};
use flotilla_checker::{Limits, describe, judge_within};
use flotilla_env::Rng;

const SEEDS: u64 = 60;

fn limits(shape: &Shape) -> Limits {
    Limits { shards: Some(shape.shards), search_time_max: Duration::from_millis(300), ..Limits::default() }
}

#[test]
fn honest_histories_are_left_in_peace() {
    for seed in 0..3 * SEEDS {
        let shape = Shape { unknown_per_mille: seed % 4 * 30, ..Shape::default() };
        let history = history(seed, &shape);
        let verdicts = judge_within(&history, &limits(&shape));
        let found: Vec<_> = verdicts.violations().map(|violation| violation.what.clone()).collect();
        assert!(found.is_empty(), "seed {seed}: {}{}", found.join("\n"), describe::operations(&history));
        assert!(verdicts.each.iter().all(|verdict| verdict.keys > 0), "seed {seed}: {:?}", verdicts.each);
    }
}

/// In how many of a hundred histories each checker must find the class. Those that see values alone cannot see
/// everything, as an operation of unknown outcome, or one under way, may explain it; and D sees appends only.
fn wanted(how: Break) -> [(&'static str, u64); 4] {
    let [values, appends] = match how {
        Break::VersionBack | Break::TwoOwners | Break::ConfigBack => [0, 0],
        Break::DuplicatedAppend | Break::RetriedAppend | Break::LostUpdate => [95, 30],
        Break::LostWrite | Break::FailedWriteActs => [85, 30],
        Break::StaleRead => [95, 15],
        Break::ReorderedSwap | Break::RefusedSwap => [95, 0],
        Break::ResurrectedDelete => [85, 0],
    };
    // It knows no more of unknown outcomes than the others.
    let all = if how == Break::RetriedAppend { 95 } else { 98 };
    [("A", all), ("B", values), ("C", values), ("D", appends)]
}

#[test]
fn every_class_is_found_by_whom_it_should_be() {
    println!("{:<20} {:>6} {:>5} {:>5} {:>5} {:>5}", "class", "seeds", "A", "B", "C", "D");
    let mut complaints = Vec::new();
    for how in Break::ALL {
        let mut found: BTreeMap<&str, u64> = BTreeMap::new();
        let mut seeds = 0;
        for seed in 0..SEEDS {
            let shape = Shape {
                unknown_per_mille: if seed % 2 == 0 || how == Break::RetriedAppend { 30 } else { 0 },
                ..Shape::default()
            };
            let Some(history) = broken(seed, &shape, how) else { continue };
            seeds += 1;
            let verdicts = judge_within(&history, &limits(&shape));
            assert_eq!(verdicts.disagreements, [], "{how:?} seed {seed}");
            if verdicts.hold() {
                complaints.push(format!("{how:?}: nobody found it in seed {seed}"));
            }
            for verdict in verdicts.each.iter().filter(|verdict| !verdict.holds()) {
                *found.entry(verdict.by).or_default() += 1;
            }
        }
        let count = |by: &str| found.get(by).copied().unwrap_or_default();
        let row = ["A", "B", "C", "D"].map(count);
        println!(
            "{:<20} {seeds:>6} {:>5} {:>5} {:>5} {:>5}",
            format!("{how:?}"),
            row[0],
            row[1],
            row[2],
            row[3]
        );
        if seeds < SEEDS / 2 {
            complaints.push(format!("{how:?}: only {seeds} histories gave an occasion"));
        }
        for (by, percent) in wanted(how) {
            if count(by) * 100 < percent * seeds {
                complaints
                    .push(format!("{how:?}: {by} found it in {} of {seeds}, {percent}% were due", count(by)));
            }
            if percent == 0 && how.is_of_numbers() && count(by) > 0 {
                complaints
                    .push(format!("{how:?}: {by} cannot have seen it, and said so {} times", count(by)));
            }
        }
    }
    assert!(complaints.is_empty(), "\n{}", complaints.join("\n"));
}

/// What a read says that only knows that nothing was there: in a batch, or as a key that a scan did not bring.
fn nothing() -> Outcome {
    Outcome::Ok(Answer { done: true, ..Answer::default() })
}

#[test]
fn a_scan_that_passes_over_a_key_is_found() {
    // B and C do not search the long histories of logs.
    let shape = Shape { unknown_per_mille: 0, logs: 0, ..Shape::default() };
    for seed in 0..SEEDS {
        let mut history = history(seed, &shape);
        let found = |op: &Operation| match &op.outcome {
            Outcome::Ok(answer) if op.action == Action::Get => Some(answer.value.is_some()),
            _ => None,
        };
        history.iter_mut().filter(|op| found(op) == Some(false)).for_each(|op| op.outcome = nothing());
        let verdicts = judge_within(&history, &limits(&shape));
        assert!(verdicts.hold(), "seed {seed}: {:?}", verdicts.violations().next());
        // One of the last reads, when all is quiet.
        let last = history.iter_mut().rev().find(|op| found(op) == Some(true)).expect("some key is there");
        last.outcome = nothing();
        let by = judge_within(&history, &limits(&shape)).found_by();
        assert!(by.starts_with("ABC"), "seed {seed}: found by {by:?}");
    }
}

/// How a batch is not atomic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Torn {
    Nowhere,
    /// It reads one key as it was before another batch, and the rest as it is after it.
    Reading,
    /// Somebody else writes in the middle of it.
    Writing,
}

/// The last of the batches; it reads, and the one before it writes.
const LAST: u64 = 30;

/// Batches on three keys of one shard, of which one of the last two is torn. What stands near each other overlaps, so each key by
/// itself is in order. A value is its version.
fn batches(seed: u64, torn: Torn) -> Vec<Operation> {
    let (rng, mut history) = (Rng::new(seed), Vec::new());
    let (mut rows, mut before) = ([0; 3], [0; 3]);
    for at in 0..=LAST {
        let reads = at == LAST || (at > 0 && at < LAST - 1 && rng.permille(500));
        if !reads {
            before = rows;
        }
        for key in [0, 1, 2] {
            let is_odd = |how| torn == how && key == 1 && at >= LAST - 1;
            if !reads {
                rows[key] = rows.iter().max().expect("there are three") + 1;
            }
            let version = if reads && is_odd(Torn::Reading) { before[key] } else { rows[key] };
            let client = if !reads && is_odd(Torn::Writing) { LAST + 1 } else { at };
            history.push(in_batch(at, client, key, reads, version));
        }
    }
    history
}

fn in_batch(at: u64, client: u64, key: usize, reads: bool, version: u64) -> Operation {
    let value = Text::from(format!("{version};"));
    let (action, value) = if reads { (Action::Get, Some(value)) } else { (Action::Put { value }, None) };
    Operation {
        client,
        key: format!("{{tag}}{key}").into(),
        action,
        called_ns: 1000 + at * 100,
        returned_ns: Some(1750 + at * 100),
        outcome: Outcome::Ok(Answer { value, done: true, version: Some(version), ..Answer::default() }),
    }
}

#[test]
fn a_torn_batch_is_found_by_its_versions() {
    let limits = limits(&Shape::default());
    for seed in 0..SEEDS {
        for (torn, by) in [(Torn::Nowhere, ""), (Torn::Reading, "A"), (Torn::Writing, "A")] {
            let history = batches(seed, torn);
            let verdicts = judge_within(&history, &limits);
            let what: Vec<_> = verdicts.violations().map(|violation| &violation.what[..]).collect();
            assert_eq!(verdicts.found_by(), by, "seed {seed}, {torn:?}: {}", what.join("\n"));
        }
    }
}
