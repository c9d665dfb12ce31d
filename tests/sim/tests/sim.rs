//! Runs the simulator on fixed seeds and scripted scenarios. The slow tests are in [`full`].
//!
//! Which seeds run never depends on the speed of the host. `make sim` runs new ones.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flotilla_sim::plan::Overrides;
use flotilla_sim::runner::{RunnerResults, SUMMARY_PREFIX, SeedProcess, SeedRunner, SeedSummary};
use flotilla_sim::shrink;

mod address_change;
mod auto_join;
mod backups;
mod balancing;
mod batches;
mod broken_links;
mod continuous;
mod direct_calls;
mod disk;
mod disk_space;
mod etcd;
mod full;
mod initial_members;
mod latency;
mod leaders;
mod load;
mod locks;
mod many_groups;
mod many_moves;
mod multi_raft;
mod outages;
mod partial_failures;
mod pause;
mod placement;
mod quorum;
mod redis;
mod redundancy;
mod relay;
mod replica_copies;
mod reservations;
mod scans;
mod scripted;
mod timing;
mod transactions;
mod upgrade;
mod users;
mod watch;

fn seed_process() -> SeedProcess {
    let program = PathBuf::from(env!("CARGO_BIN_EXE_flotilla-sim"));
    // The timeout only ends a seed that hangs. Under cargo-nextest, seeds yield the CPU to other tests.
    SeedProcess { program, timeout: Duration::from_secs(900) }
}

fn failures_dir() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("sim-failures")
}

fn seed_runner(seeds: RangeInclusive<u64>) -> SeedRunner {
    SeedRunner {
        first_seed: *seeds.start(),
        seeds: Some(seeds.count() as u64),
        deadline: None,
        jobs: std::thread::available_parallelism().map_or(2, usize::from).min(8),
        overrides: Overrides::default(),
        failures_dir: failures_dir(),
        child: seed_process(),
    }
}

fn assert_passes(runner: &SeedRunner) -> RunnerResults {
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
    results
}

/// The seeds with access control are in [`users`].
#[test]
fn fixed_seeds_pass() {
    let results = assert_passes(&seed_runner(1..=16));
    for name in
        ["crashes", "partitions", "moves", "txns_committed", "watch_events", "gateway_ops", "etcd_writes"]
    {
        assert!(results.counts.get(name) > Some(&0), "no seed reached {name}");
    }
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

/// Covers `flotilla-sim | head`.
#[test]
fn closed_stdout_exits_silently_with_code_2() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = Command::new(seed_process().program).args(["--seeds", "1"]).stdout(writer).output();
    let output = output.expect("flotilla-sim runs");
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr)), (Some(2), "".into()));
}

/// Runs one seed with the space-separated `options`.
fn run_seed(options: &str) -> SeedSummary {
    run_seed_with(&mut Command::new(seed_process().program), options)
}

fn run_seed_with(command: &mut Command, options: &str) -> SeedSummary {
    command.args(options.split_whitespace()).arg("--summary").arg("--failures").arg(failures_dir());
    let output = command.output().expect("flotilla-sim runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(SUMMARY_PREFIX))
        .unwrap_or_else(|| panic!("no summary: {text}"));
    serde_json::from_str(line).expect("a summary is JSON")
}

/// Like [`run_seed`], and asserts that the seed passes.
fn assert_seed_passes(options: &str) -> SeedSummary {
    let summary = run_seed(options);
    assert_eq!(summary.violations, [], "{options}");
    summary
}

/// Asserts that all `seeds` pass with `flags`, and that each counter in `names` is positive in one of them.
fn assert_seeds_reach(seeds: RangeInclusive<u64>, flags: &str, names: &[&str]) {
    let summaries: Vec<_> = seeds.map(|seed| assert_seed_passes(&format!("--seed {seed} {flags}"))).collect();
    for name in names {
        assert!(summaries.iter().any(|it| it.count(name) > 0), "no seed reached {name}: {summaries:?}");
    }
}

/// The command line's tests rely on the absence of this symbol from `flotilla`.
#[test]
fn binary_has_a_symbol_for_the_function_that_injects_a_bug() {
    let binary = std::fs::read(env!("CARGO_BIN_EXE_flotilla-sim")).expect("the binary is readable");
    assert!(String::from_utf8_lossy(&binary).contains("14flotilla_types7mutants6inject"));
}
