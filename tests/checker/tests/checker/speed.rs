//! Performance tests: long histories are checked within seconds.

use std::time::{Duration, Instant};

use flotilla_checker::generate::{HistoryShape, history};
use flotilla_checker::{CheckLimits, check_history_with_limits};

fn shape(operations: usize) -> HistoryShape {
    HistoryShape {
        operations,
        clients: 40,
        keys: 40,
        operations_per_key: 100,
        append_only_keys: 1,
        shards: 16,
        unknown_per_mille: 5,
        failed_per_mille: 5,
        moved_per_mille: 1,
    }
}

/// Generates and checks a history of `operations` operations. Returns how long the check took.
fn time_check(operations: usize) -> Duration {
    let shape = shape(operations);
    let started = Instant::now();
    let history = history(7, &shape);
    println!("{} operations generated in {:?}", history.len(), started.elapsed());
    let started = Instant::now();
    let verdicts = check_history_with_limits(
        &history,
        &CheckLimits { shards: Some(shape.shards), ..CheckLimits::default() },
    );
    let elapsed = started.elapsed();
    for verdict in &verdicts.per_checker {
        println!("{verdict}");
    }
    println!("{} operations checked in {elapsed:?}", history.len());
    assert!(verdicts.all_passed(), "{:?}", verdicts.violations().next());
    elapsed
}

#[test]
fn checks_20k_operations_quickly() {
    assert!(time_check(20_000) < Duration::from_secs(20));
}

/// The target is for two cores.
#[test]
#[ignore = "slow to generate: make test-large"]
fn checks_million_operations_in_ten_seconds() {
    assert!(time_check(1_000_000) < Duration::from_secs(10));
}
