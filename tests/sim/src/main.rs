//! The `flotilla-sim` command: runs one seed, many seeds, the fault matrix or the mutants.

mod entropy;

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Parser;
use flotilla_checker::history::HistoryLine;
use flotilla_sim::plan::Overrides;
use flotilla_sim::run::{self, RunOutcome};
use flotilla_sim::runner::{self, SeedProcess, SeedRunner, SeedSummary};
use flotilla_sim::{fault_matrix, mutants, output, run_status, shrink};

// The server uses jemalloc instead; see wiki/Decisions.md#memory-allocators.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulate a whole cluster deterministically in one process. Runs 20 seeds by default.
///
/// Exits with 1 if a check failed, and with 2 on a usage or I/O error.
#[derive(Parser, Debug)]
#[command(name = "flotilla-sim", version)]
struct CliArgs {
    /// Run this one seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Run this many seeds, each in its own process.
    #[arg(long, conflicts_with = "seed")]
    seeds: Option<u64>,
    /// Keep starting seeds for this many minutes.
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<f64>,
    /// The first seed of a batch. Defaults to a value derived from the current time, or to 1 with --matrix.
    #[arg(long, conflicts_with = "seed")]
    from: Option<u64>,
    /// The number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Minimize the failure of --seed by removing faults, clients and time.
    #[arg(long, requires = "seed", conflicts_with = "case")]
    shrink: bool,
    /// Do not minimize the first failure of a batch, which takes up to a minute.
    #[arg(long, conflicts_with = "seed")]
    no_shrink: bool,
    /// Run the fault matrix: kill, power off or pause each participant of a shard move at each step.
    #[arg(long, conflicts_with = "seed")]
    matrix: bool,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    mutants: mutants::MutantArguments,
    /// Write the history to this file as JSON lines.
    #[arg(long, requires = "seed")]
    history: Option<PathBuf>,
    /// Write an HTML report to this file.
    #[arg(long, requires = "seed")]
    report: Option<PathBuf>,
    /// Write every traced event to this file. Diff two traces to find a source of nondeterminism.
    #[arg(long, requires = "seed")]
    trace: Option<PathBuf>,
    /// The directory for the histories of failed seeds.
    #[arg(long, default_value = "target/sim-failures")]
    failures: PathBuf,
    /// The real time in seconds after which a seed is reported as stuck.
    #[arg(long, default_value_t = 300, conflicts_with = "mutants")]
    timeout: u64,
    /// Write the nodes' logs to standard error.
    #[arg(long, requires = "seed")]
    log: bool,
    /// Print the result as one line of JSON, for the parent process.
    #[arg(long, hide = true)]
    summary: bool,
}

fn main() -> ExitCode {
    let arguments = CliArgs::parse();
    let result = match arguments.seed {
        Some(seed) if arguments.shrink => run_shrink(&arguments, seed),
        Some(seed) => run_one_seed(&arguments, seed),
        None if arguments.mutants.mutants => mutants::run(&arguments.mutants, arguments.jobs),
        None if arguments.matrix => run_matrix(&arguments),
        None => run_many_seeds(&arguments),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}

fn seed_timeout(arguments: &CliArgs) -> Duration {
    Duration::from_secs(arguments.timeout)
}

fn seed_process(arguments: &CliArgs) -> anyhow::Result<SeedProcess> {
    let program = std::env::current_exe().context("cannot find the path of this executable")?;
    Ok(SeedProcess { program, timeout: seed_timeout(arguments) })
}

fn run_many_seeds(arguments: &CliArgs) -> anyhow::Result<bool> {
    let minutes = arguments.minutes.map(|minutes| Duration::from_secs_f64(minutes.max(0.0) * 60.0));
    let deadline = minutes.map(|minutes| Instant::now() + minutes);
    let runner = SeedRunner {
        first_seed: arguments.from.unwrap_or_else(runner::seed_from_clock),
        seeds: arguments.seeds.or(deadline.is_none().then_some(20)),
        deadline,
        jobs: arguments.jobs,
        overrides: arguments.overrides.clone(),
        failures_dir: arguments.failures.clone(),
        child: seed_process(arguments)?,
    };
    output::line(format_args!("seeds from {}", runner.first_seed));
    let results = runner.run();
    output::line(results.format_report().trim_end());
    if !arguments.no_shrink
        && let Some(smallest) = shrink::shrink_first(&runner, &results, shrink::SHRINK_TIME_LIMIT)
    {
        print_smallest(&smallest);
    }
    Ok(results.passed())
}

fn run_matrix(arguments: &CliArgs) -> anyhow::Result<bool> {
    let seed = arguments.from.unwrap_or(1);
    let (table, passed) = fault_matrix::run(
        &fault_matrix::cases(),
        seed,
        &seed_process(arguments)?,
        arguments.jobs,
        &arguments.failures,
    );
    output::line(table);
    Ok(passed)
}

fn run_shrink(arguments: &CliArgs, seed: u64) -> anyhow::Result<bool> {
    let smallest = shrink::shrink(&seed_process(arguments)?, seed, &arguments.overrides, &arguments.failures);
    let Some(summary) = smallest else {
        output::line(format_args!("seed {seed} does not fail"));
        return Ok(true);
    };
    print_smallest(&summary);
    Ok(false)
}

fn print_smallest(summary: &SeedSummary) {
    output::line(format_args!("minimal failing run: {}", summary.repro_command));
    for (checker, message) in &summary.violations {
        output::line(format_args!("  {checker}: {message}"));
    }
}

fn run_one_seed(arguments: &CliArgs, seed: u64) -> anyhow::Result<bool> {
    if arguments.log {
        let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false);
        log.with_timer(run_status::SimulatedTimer).with_max_level(tracing::Level::DEBUG).init();
    }
    if let Some(bug) = &arguments.mutants.mutant {
        mutants::enable(bug)?;
    }
    entropy::seed(seed);
    run_status::catch_panics();
    spawn_watchdog(seed_timeout(arguments), seed, &arguments.overrides, arguments.summary);
    let outcome = run::run(seed, &arguments.overrides, arguments.trace.as_deref())?;
    let passed = outcome.violations.is_empty();
    if let Some(path) = &arguments.history {
        write_history(path, &outcome.lines)?;
    }
    if let Some(path) = &arguments.report {
        let page = flotilla_checker::report::page(&outcome.lines);
        std::fs::write(path, page).with_context(|| format!("create {}", path.display()))?;
    }
    if !passed && arguments.summary {
        std::fs::create_dir_all(&arguments.failures)?;
        write_history(&arguments.failures.join(format!("seed-{seed}.jsonl")), &outcome.lines)?;
    }
    print_outcome(arguments, seed, &outcome)?;
    Ok(passed)
}

fn write_history(path: &Path, lines: &[HistoryLine]) -> anyhow::Result<()> {
    let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
    let mut file = BufWriter::new(file);
    for line in lines {
        serde_json::to_writer(&mut file, line)?;
        file.write_all(b"\n")?;
    }
    Ok(file.flush()?)
}

fn print_outcome(arguments: &CliArgs, seed: u64, outcome: &RunOutcome) -> anyhow::Result<()> {
    let summary = summarize(arguments, seed, outcome);
    if arguments.summary {
        output::line(format_args!("{}{}", runner::SUMMARY_PREFIX, serde_json::to_string(&summary)?));
        return Ok(());
    }
    for (name, count) in &summary.counts {
        output::line(format_args!("  {name} {count}"));
    }
    for violation in &outcome.violations {
        output::line(format_args!("VIOLATION {}: {}", violation.check, violation.message));
    }
    let acked = summary.count("acked");
    let simulated = outcome.simulated.as_secs_f64();
    output::line(format_args!(
        "seed {seed}: {acked} operations acknowledged in {simulated:.1} simulated seconds, trace {}",
        summary.hash
    ));
    Ok(())
}

fn summarize(arguments: &CliArgs, seed: u64, outcome: &RunOutcome) -> SeedSummary {
    let violations = outcome.violations.iter();
    let mutant_flag = arguments.mutants.mutant.as_ref().map(|bug| format!(" --mutant {bug}"));
    SeedSummary {
        seed,
        violations: violations
            .map(|violation| (violation.check.clone(), violation.message.clone()))
            .collect(),
        hash: format!("{:016x}/{}", outcome.hash.0, outcome.hash.1),
        simulated_ms: u64::try_from(outcome.simulated.as_millis()).unwrap_or(u64::MAX),
        counts: outcome.counts.clone(),
        repro_command: arguments.overrides.repro_command(seed) + mutant_flag.as_deref().unwrap_or_default(),
    }
}

/// Starts a thread that exits the process after `timeout` and reports what the run was waiting for. It
/// catches deadlocks and livelocks.
fn spawn_watchdog(timeout: Duration, seed: u64, overrides: &Overrides, machine_readable: bool) {
    let repro_command = overrides.repro_command(seed);
    std::thread::spawn(move || {
        std::thread::sleep(timeout);
        let message =
            format!("did not finish within {} s of real time: {}", timeout.as_secs(), run_status::describe());
        let violations = vec![("stuck".to_owned(), message.clone())];
        let summary = SeedSummary { seed, violations, repro_command, ..SeedSummary::default() };
        match serde_json::to_string(&summary) {
            Ok(line) if machine_readable => output::line(format_args!("{}{line}", runner::SUMMARY_PREFIX)),
            _ => output::line(format_args!("VIOLATION stuck: {message}")),
        }
        std::process::exit(1);
    });
}
