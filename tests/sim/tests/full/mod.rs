//! The slow tests, which `make test` leaves out: the coverage check, the regression seeds, the fault matrix,
//! the other modes of the simulator, and tests of the simulator itself.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use flotilla_sim::plan::{FaultClass, Overrides};
use flotilla_sim::runner::SeedRunner;
use flotilla_sim::{fault_matrix, shrink};

use crate::{
    assert_passes, assert_seed_passes, assert_seeds_reach, failures_dir, run_seed, run_seed_with,
    seed_process, seed_runner,
};

mod scale;

#[test]
#[ignore = "long: run by make test-long"]
fn hundred_seeds_pass_and_cover_every_common_event() {
    let results = assert_passes(&seed_runner(101..=200));
    assert!(results.checks_coverage(), "the batch is too small for the coverage check");
    for name in ["points_checked", "bases_deleted", "chains_broken", "cutovers", "prefixes_taken_over"] {
        assert!(results.counts.get(name) > Some(&0), "no seed reached {name}");
    }
}

#[test]
fn regression_seeds_pass_part_1() {
    assert_regression_seeds_pass(0);
}

#[test]
fn regression_seeds_pass_part_2() {
    assert_regression_seeds_pass(1);
}

#[test]
fn regression_seeds_pass_part_3() {
    assert_regression_seeds_pass(2);
}

/// Runs every third seed of the corpus. As one test, the corpus would end the suite on a single CPU.
fn assert_regression_seeds_pass(offset: usize) {
    let corpus = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/seeds.txt"));
    let corpus = corpus.expect("the corpus is part of the repository");
    for line in corpus.lines().filter(|line| line.starts_with("--seed ")).skip(offset).step_by(3) {
        let options = line.split('#').next().unwrap_or_default();
        let summary = run_seed(options);
        assert_eq!(summary.violations, [], "{line}");
    }
}

/// Pauses and crashes each participant of a move at each of its steps. To save time, the crashes alternate
/// between a kill and a power cut; `--matrix` runs both everywhere.
#[test]
fn move_survives_fault_at_every_step() {
    let with_fault = |fault: &'static str| {
        fault_matrix::cases().into_iter().filter(move |case| case.name().ends_with(fault))
    };
    let crashes = with_fault(":kill").step_by(2).chain(with_fault(":power-cut").skip(1).step_by(2));
    let cases: Vec<_> = crashes.chain(with_fault(":pause")).collect();
    assert_eq!(cases.len(), 80);
    let (table, passed) = fault_matrix::run(&cases, 1, &seed_process(), 1, &failures_dir().join("matrix"));
    println!("{table}");
    assert!(passed, "see FAILED above");
}

/// The schedule's own checks are in `schedule_workload.rs`. Some ordinary seeds run it too.
#[test]
fn backup_schedule_takes_and_deletes_backups_under_faults() {
    let flags = "--migrates true --schedules true --restores false --clients 2 --admins 1 --faults-ms 15000";
    let mut deleted = 0;
    // Only some seeds have time for enough backups, and which ones changes with the code.
    for seed in 8..=40 {
        if seed > 10 && deleted > 0 {
            break;
        }
        let faults = "--with crash,partition,clock,store";
        let options = format!("--seed {seed} {faults} --txn-clients 0 --watchers 0 {flags}");
        let summary = assert_seed_passes(&options);
        assert!(summary.counts.get("scheduled_backups") > Some(&0), "{options} took no scheduled backup");
        deleted += summary.count("scheduled_backups_deleted");
    }
    assert!(deleted > 0, "retention never ran");
}

/// All clocks jump ahead and back, and the reset runs among shard moves, replayed writes and other faults.
#[test]
fn clock_jumps_are_undone_under_faults_and_moves() {
    let flags = "--with clock --clock-jumps --admins 2 --faults-ms 12000";
    assert_seeds_reach(1..=4, flags, &["shard_clock_resets", "late_writes", "moves"]);
}

/// Loses most nodes while shards move, and recovers. The seeds are fixed so that every kind of recovery
/// occurs.
#[test]
fn recovery_from_lost_quorum_reports_every_loss() {
    let names = [
        "recovery_controller_force",
        "recovery_group_force",
        "recovery_writes_lost",
        "recovery_txns",
        "recovery_watch_resets",
    ];
    assert_seeds_reach(1..=16, "--loses-quorum --faults-ms 2000", &names);
}

/// The checks of each operator error are in `operator_errors.rs`.
#[test]
fn duplicate_ids_and_a_second_bootstrap_do_no_harm() {
    let mut kept = 0;
    // In these seeds the controller stays on its first nodes, so the old node must refuse the new bootstrap.
    for seed in [1, 3, 4] {
        let options =
            format!("--seed {seed} --operator-errors --no-faults --migrates false --clients 1 --admins 1");
        let summary = assert_seed_passes(&options);
        let counts = ["unmanaged_nodes_refused", "second_bootstraps"].map(|name| summary.count(name));
        assert_eq!(counts, [8, 1], "{options}");
        kept += summary.count("replicas_kept_by_unmanaged_nodes");
    }
    assert!(kept > 0, "no replaced node had a replica to keep");
}

/// The trace must not depend on the process, its environment variables or its working directory.
#[test]
fn equal_seeds_give_equal_traces() {
    let fault_flags = "--with crash,partition,network,failpoints,disk --faults-ms 6000";
    for seed in 11..=13 {
        let options = format!("--seed {seed} {fault_flags}");
        let first = run_seed(&options);
        let mut elsewhere = Command::new(seed_process().program);
        elsewhere.envs([("HOME", "/nowhere"), ("RUST_BACKTRACE", "1"), ("SOME_LONGER_VARIABLE", "x")]);
        let second = run_seed_with(elsewhere.current_dir(std::env::temp_dir()), &options);
        assert_eq!(first.hash, second.hash, "{options} is not deterministic");
    }
    assert_ne!(
        run_seed("--seed 14").hash,
        run_seed("--seed 15").hash,
        "different seeds must have different traces"
    );
}

/// Tests the harness itself. A no-op fsync loses acknowledged writes, which the checkers must detect, and the
/// shrunk run must fail the same checker.
#[test]
fn fake_fsync_is_detected_and_shrunk() {
    let crash = vec![FaultClass::Crash];
    let overrides = Overrides {
        fake_fsync: true,
        classes: Some(crash.clone()),
        with: crash,
        faults_ms: Some(8_000),
        ..Overrides::default()
    };
    let runner = |seed| SeedRunner {
        overrides: overrides.clone(),
        failures_dir: failures_dir().join("fake-fsync"),
        ..seed_runner(seed..=seed)
    };
    let mut runs = (1..=12).map(runner).map(|runner| (runner.run(), runner));
    // A child process that failed to run does not count as a detection.
    let found = runs
        .find(|(results, _)| results.failed.iter().any(|summary| summary.failed_checkers() != ["process"]));
    let (results, runner) = found.expect("none of 12 seeds detected the fake fsync");
    println!("found by {}", results.failed[0].repro_command);
    let smallest = shrink::shrink_first(&runner, &results, Duration::from_secs(10));
    let smallest = smallest.expect("a failed seed can be shrunk");
    println!("minimal failing run: {}", smallest.repro_command);
    assert_eq!(smallest.seed, runner.first_seed);
    assert!(
        smallest.failed_checkers().contains(&results.failed[0].failed_checkers()[0]),
        "{:?}",
        smallest.violations
    );
}

/// Half of all seeds use the gateway, so these are enough to reach it. `--watchers` keeps Redis clients out.
#[test]
fn histories_through_the_gateway_are_linearizable_under_faults() {
    let flags = "--with crash,partition --migrates false --clients 6 --watchers 0 --faults-ms 8000";
    assert_seeds_reach(1..=4, flags, &["gateway_ops", "gateway_repeats", "moves", "crashes"]);
}

/// Plain seeds have no upgrade, and few of them have both rebalancing and a cutover.
#[test]
fn rebalancing_runs_during_an_upgrade_and_a_cutover() {
    let flags =
        "--balances true --shards 8 --clients 2 --txn-clients 0 --watchers 0 --admins 0 --faults-ms 15000";
    for mode in ["--upgrade --migrates false", "--continuous cutover"] {
        assert_seeds_reach(1..=2, &format!("{flags} {mode}"), &["auto_rebalanced"]);
    }
}
