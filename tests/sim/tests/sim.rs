//! Runs the simulator on fresh seeds, regression seeds and the fault matrix, and tests the simulator itself.
//!
//! Cargo runs these tests in parallel. `random_seeds_pass` uses every core for its whole time budget. On a
//! two-core host the other tests run one at a time beside it, and are sized to finish first.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use flotilla_sim::plan::{FaultClass, Overrides};
use flotilla_sim::runner::{self, SUMMARY_PREFIX, SeedProcess, SeedRunner, SeedSummary};
use flotilla_sim::{fault_matrix, shrink};

mod auto_join;
mod disk_space;
mod many_groups;
mod multi_raft;
mod quorum;
mod relay;
mod scale;
mod scans;
mod scripted;
mod transactions;
mod users;
mod watch;

/// How long fresh seeds run, unless `FLOTILLA_SIM_SECONDS` is set.
const DEFAULT_RUN_SECONDS: u64 = 150;
/// The maximum number of TCP seeds, and the time after which no more are started.
const TCP_BUDGET: (u64, Duration) = (10, Duration::from_secs(20));
/// The time after which no more RocksDB seeds are started. It allows about 3 to 12.
const ROCKSDB_BUDGET: Duration = Duration::from_secs(12);
/// The number of most recent corpus seeds to run.
const REGRESSION_SEEDS_MAX: usize = 50;

fn seed_process() -> SeedProcess {
    let program = PathBuf::from(env!("CARGO_BIN_EXE_flotilla-sim"));
    SeedProcess { program, timeout: Duration::from_secs(240) }
}

fn failures_dir() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("sim-failures")
}

/// Returns a runner that starts fresh seeds for `time`.
fn new_seed_runner(time: Duration) -> SeedRunner {
    SeedRunner {
        first_seed: first_seed(),
        seeds: None,
        deadline: Some(Instant::now() + time),
        jobs: std::thread::available_parallelism().map_or(2, usize::from).min(8),
        overrides: Overrides::default(),
        failures_dir: failures_dir(),
        child: seed_process(),
    }
}

fn assert_passes(runner: &SeedRunner) {
    println!("seeds from {}", runner.first_seed);
    let results = runner.run();
    println!("{}", results.format_report());
    if let Some(smallest) = shrink::shrink_first(runner, &results, shrink::SHRINK_TIME_LIMIT) {
        println!("minimal failing run: {}", smallest.repro_command);
    }
    assert!(
        results.passed(),
        "see FAILED and NEVER above; histories are in {}",
        runner.failures_dir.display()
    );
}

#[test]
fn random_seeds_pass() {
    let seconds = std::env::var("FLOTILLA_SIM_SECONDS").ok().and_then(|text| text.parse().ok());
    assert_passes(&new_seed_runner(Duration::from_secs(seconds.unwrap_or(DEFAULT_RUN_SECONDS))));
}

/// Runs real HTTP/2 over simulated TCP.
#[test]
fn random_seeds_pass_over_tcp() {
    let (seeds, time) = TCP_BUDGET;
    let overrides = Overrides { tcp: true, ..Overrides::default() };
    // History files are named by seed, and `random_seeds_pass` uses the same seeds.
    let failures_dir = failures_dir().join("tcp");
    assert_passes(&SeedRunner {
        seeds: Some(seeds),
        jobs: 1,
        overrides,
        failures_dir,
        ..new_seed_runner(time)
    });
}

/// Runs on real RocksDB in temporary directories.
#[test]
fn random_seeds_pass_on_rocksdb() {
    let overrides = Overrides { rocksdb: true, ..Overrides::default() };
    let failures_dir = failures_dir().join("rocksdb");
    assert_passes(&SeedRunner { jobs: 1, overrides, failures_dir, ..new_seed_runner(ROCKSDB_BUDGET) });
}

#[test]
fn matrix_kill_and_power_cut_are_different_faults() {
    for (fault, expected) in [("kill", "killed"), ("power-cut", "lost power")] {
        let history = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("matrix-{fault}.jsonl"));
        let mut command = Command::new(seed_process().program);
        command.args(["--seed", "1", "--case", &format!("source-leader:seal:{fault}"), "--history"]);
        let output = command.arg(&history).output().expect("flotilla-sim runs");
        assert!(output.status.success(), "{output:?}");
        let history = std::fs::read_to_string(history).expect("a history");
        let crash = history.lines().find(|line| line.contains("\"crashed\"")).expect("a crash");
        assert!(crash.contains(expected), "{crash}");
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

/// The schedule's own checks are in `schedule_workload.rs`. Fresh seeds run it too.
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
        let summary = run_seed(options.split_whitespace(), &BTreeMap::new(), Path::new("."));
        assert_eq!(summary.violations, [], "{options}");
        assert!(summary.counts.get("scheduled_backups") > Some(&0), "{options} took no scheduled backup");
        deleted += summary.counts.get("scheduled_backups_deleted").unwrap_or(&0);
    }
    assert!(deleted > 0, "retention never ran");
}

/// All clocks jump ahead and back, and the reset runs among shard moves, replayed writes and other faults.
#[test]
fn clock_excursions_are_undone_under_faults_and_moves() {
    let flags = "--with clock --excursions --admins 2 --faults-ms 12000";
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
        let summary = run_seed(options.split_whitespace(), &BTreeMap::new(), Path::new("."));
        assert_eq!(summary.violations, [], "{options}");
        let count = |name: &str| summary.counts.get(name).copied().unwrap_or(0);
        assert_eq!((count("unmanaged_nodes_refused"), count("second_bootstraps")), (8, 1), "{options}");
        kept += count("replicas_kept_by_unmanaged_nodes");
    }
    assert!(kept > 0, "no replaced node had a replica to keep");
}

/// Covers `flotilla-sim | head`.
#[test]
fn closed_stdout_exits_silently_with_code_2() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = Command::new(seed_process().program).args(["--seeds", "1"]).stdout(writer).output();
    let output = output.expect("flotilla-sim runs");
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr)), (Some(2), "".into()));
}

/// Derives the first seed from the commit, so that every commit tests new seeds and a rerun reproduces a
/// failure. `make sim` derives its seeds from the time instead.
fn first_seed() -> u64 {
    seed_from_commit().unwrap_or_else(runner::seed_from_clock)
}

/// Returns `None` if git or the commit is unavailable.
fn seed_from_commit() -> Option<u64> {
    let args = ["rev-parse", "--verify", "HEAD"];
    let output = Command::new("git").args(args).current_dir(env!("CARGO_MANIFEST_DIR")).output().ok()?;
    let name = String::from_utf8(output.stdout).ok().filter(|_| output.status.success())?;
    u64::from_str_radix(name.get(..12)?, 16).ok()
}

#[test]
fn regression_seeds_pass() {
    let corpus = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/seeds.txt"));
    let corpus = corpus.expect("the corpus is part of the repository");
    let lines: Vec<&str> = corpus.lines().filter(|line| line.starts_with("--seed ")).collect();
    for line in lines.iter().rev().take(REGRESSION_SEEDS_MAX) {
        let options = line.split('#').next().unwrap_or_default();
        let summary = run_seed(options.split_whitespace(), &BTreeMap::new(), Path::new("."));
        assert_eq!(summary.violations, [], "{line}");
    }
}

fn run_seed<'a>(
    options: impl Iterator<Item = &'a str>,
    variables: &BTreeMap<&str, &str>,
    dir: &Path,
) -> SeedSummary {
    let mut command = Command::new(seed_process().program);
    command.args(options).arg("--summary").arg("--failures").arg(failures_dir());
    let output = command.envs(variables).current_dir(dir).output().expect("flotilla-sim runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(SUMMARY_PREFIX))
        .unwrap_or_else(|| panic!("no summary: {text}"));
    serde_json::from_str(line).expect("a summary is JSON")
}

/// Asserts that all `seeds` pass with `flags`, and that each counter in `names` is positive in one of them.
fn assert_seeds_reach(seeds: RangeInclusive<u64>, flags: &str, names: &[&str]) {
    let mut counts = BTreeMap::<String, u64>::new();
    for seed in seeds {
        let options = format!("--seed {seed} {flags}");
        let summary = run_seed(options.split_whitespace(), &BTreeMap::new(), Path::new("."));
        assert_eq!(summary.violations, [], "{options}");
        summary.counts.into_iter().for_each(|(name, count)| *counts.entry(name).or_default() += count);
    }
    for name in names {
        assert!(counts.get(*name) > Some(&0), "no seed reached {name}: {counts:?}");
    }
}

/// The trace must not depend on the process, its environment variables or its working directory.
#[test]
fn equal_seeds_give_equal_traces() {
    let fault_flags = "--with crash,partition,network,failpoints,disk --faults-ms 6000";
    for (seed, extra_flags) in [(11, fault_flags), (12, fault_flags), (13, fault_flags), (11, "--tcp")] {
        let options = format!("--seed {seed} {extra_flags}");
        let first = run_seed(options.split_whitespace(), &BTreeMap::new(), Path::new("."));
        let variables =
            BTreeMap::from([("HOME", "/nowhere"), ("RUST_BACKTRACE", "1"), ("SOME_LONGER_VARIABLE", "x")]);
        let second = run_seed(options.split_whitespace(), &variables, &std::env::temp_dir());
        assert_eq!(first.hash, second.hash, "{options} is not deterministic");
    }
    let other = run_seed(["--seed", "14"].into_iter(), &BTreeMap::new(), Path::new("."));
    let another = run_seed(["--seed", "15"].into_iter(), &BTreeMap::new(), Path::new("."));
    assert_ne!(other.hash, another.hash, "different seeds must have different traces");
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
    let runner = |first_seed| SeedRunner {
        first_seed,
        seeds: Some(1),
        deadline: None,
        jobs: 1,
        overrides: overrides.clone(),
        failures_dir: failures_dir().join("fake-fsync"),
        child: seed_process(),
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

/// Half of all seeds use the gateway, so these are enough to reach it.
#[test]
fn histories_through_the_gateway_are_linearizable_under_faults() {
    let flags = "--with crash,partition --migrates false --clients 6 --faults-ms 8000";
    assert_seeds_reach(1..=4, flags, &["gateway_ops", "gateway_repeats", "moves", "crashes"]);
}
