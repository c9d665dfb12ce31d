//! `flotilla-lab chaos`: a cluster of real processes, faults, load, and a verdict.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_chaos::{
    Capability, ChaosOptions, ChaosReport, DEFAULT_RATE, FaultClass, HostCapabilities, ObjectStoreOptions,
    RunTag, clean_up_stale_runs, parse_fault_classes,
};
use flotilla_cli::{GlobalArgs, ShutdownSignals, exit, output};
use serde_json::{Value, json};

use crate::node_binary::NodeBinary;
use crate::report;

/// How much of a violation is shown: the record and the report have the rest.
const VIOLATION_CHARS_MAX: usize = 2000;

/// How long the healed cluster may take for each step of its recovery; less, where it is expected to be broken.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const SELF_CHECK_RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The usual floor, in operations a second: this much in all, less for few clients, and so much of the rate.
const THROUGHPUT_FLOOR_MAX: f64 = 500.0;
const THROUGHPUT_FLOOR_PER_CLIENT: f64 = 8.0;
const THROUGHPUT_FLOOR_RATE_FRACTION: f64 = 0.25;

const AFTER_HELP: &str = "\
As root, each node gets a network namespace and a disk of its own; without, all run on 127.0.0.1, and faults that need more are left
out and named. Nothing of it stays on the machine, however the run ends; only its folder does, if something was wrong. What a run
that was killed has left goes when this command is next started, also with --list.

A run may take a night. A million operations make up to 1.5 GB of record, in --dir unless --record says otherwise; this command itself
takes some 100 MB of memory for each hour, and some gigabytes while it judges in the end.

Exit codes: 0 the cluster held; 1 something is wrong, or the run failed; 2 misuse.";

/// What `chaos` takes.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct ChaosArgs {
    /// How long faults strike
    #[arg(long, value_name = "N", default_value_t = 60)]
    seconds: u64,
    /// How many nodes: 3 to 99
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(3..=99))]
    nodes: u64,
    /// How many groups at the start; one more comes and goes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=64))]
    groups: u64,
    /// How many clients; none rests unless --rate is reached
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    /// The most operations a second, all clients together: 50 or more
    #[arg(long, value_name = "N", default_value_t = DEFAULT_RATE, value_parser = clap::value_parser!(u32).range(50..))]
    rate: u32,
    /// Which faults, separated by commas: names as in --list, what several of them begin with, or all
    #[arg(long, default_value = "all")]
    faults: String,
    /// Go on until each fault that can be done here has struck, also beyond --seconds
    #[arg(long)]
    each: bool,
    /// What cluster, load and faults are drawn from; without one, a new one is drawn and named
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// Where the folder of the run is made; without one, where temporary files go
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write the record to this file: lines of JSON, for `check --history` and `report`
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Write a page to look at to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Let groups and shards stay where they are
    #[arg(long)]
    no_moves: bool,
    /// Start cloud migrations to this bucket, and call some of them off, all the time. The server and the keys come from
    /// AWS_ENDPOINT_URL (http only), AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "BUCKET")]
    migrations: Option<String>,
    /// All on 127.0.0.1, also where namespaces could be had
    #[arg(long)]
    loopback: bool,
    /// Fewer acknowledged operations per second before the first fault fail the run. So do fewer than half of that while one node is
    /// gone and nothing else is wrong, if that comes to 20 s and there are no migrations, and fewer than a quarter of it over all of the
    /// run [default: 500, or what is less of 8 for each client and a quarter of --rate]
    #[arg(long, value_name = "N")]
    floor: Option<f64>,
    /// Check this command itself: every disk lies about syncs, all lose power, and the loss must be found (needs root)
    #[arg(long)]
    self_check: bool,
    /// Name the faults and say what this machine lets us do
    #[arg(long)]
    list_faults: bool,
    #[command(flatten)]
    binary: NodeBinary,
}

/// `flotilla-lab chaos`.
pub async fn run(common: &GlobalArgs, args: ChaosArgs) -> Result<()> {
    let leftovers = clean_up_stale_runs();
    if !leftovers.is_empty() {
        output::stderr_line(format_args!(
            "cleaned up after {}",
            leftovers.iter().map(RunTag::as_str).collect::<Vec<_>>().join(", ")
        ));
    }
    let capabilities = HostCapabilities::detect(&RunTag::current());
    if args.list_faults {
        return list_faults(&capabilities);
    }
    let options = options(&args, &capabilities)?;
    output::stderr_line(format_args!("this machine lets us have:\n{}", capabilities.summary()));
    output::stderr_line(format_args!("running: {options:?}"));
    let mut signals = ShutdownSignals::listen()?.with_hangup()?;
    let outcome = tokio::select! {
        outcome = Box::pin(flotilla_chaos::run(&options, &capabilities)) => outcome?,
        signal = signals.next() => return Err(exit::failure(format!("{signal}: everything was cleaned up, there is no verdict"))),
    };
    let skipped = skipped_faults(&args, &options, &capabilities, &outcome);
    print_outcome(common, &options, &outcome, &skipped)?;
    // Only now: it takes the whole record into memory, and may fail.
    if let Some(path) = &args.report {
        report::render_page(&outcome.history_path, path)?;
    }
    conclude(common, &args, &outcome)
}

fn list_faults(capabilities: &HostCapabilities) -> Result<()> {
    for class in FaultClass::ALL {
        let unsupported = class
            .unsupported_reason(capabilities)
            .map(|reason| format!(" (not here: {reason})"))
            .unwrap_or_default();
        output::line(format_args!("{:18} {}{unsupported}", class.name(), class.description()))?;
    }
    output::line(format_args!("\nthis machine lets us have:\n{}", capabilities.summary()))
}

fn options(args: &ChaosArgs, capabilities: &HostCapabilities) -> Result<ChaosOptions> {
    let mut classes = parse_fault_classes(&args.faults).map_err(exit::usage_error)?;
    if args.self_check {
        classes = vec![FaultClass::PowerLossAll];
        let fsync_fault_unsupported =
            capabilities.unsupported_reason(Capability::NoopFsync).map(str::to_owned);
        if let Some(reason) =
            FaultClass::PowerLossAll.unsupported_reason(capabilities).or(fsync_fault_unsupported)
        {
            return Err(exit::failure(format!(
                "the self-check needs power loss and disks that lie, which this machine does not let us have: {reason}"
            )));
        }
    }
    let store = args.migrations.as_deref().map(ObjectStoreOptions::from_environment).transpose();
    let store = store.map_err(|error| exit::usage_error(format!("--migrations: {error:#}")))?;
    Ok(ChaosOptions {
        binary: args.binary.path()?,
        store,
        // One power cut is enough for the self-check.
        duration: Duration::from_secs(if args.self_check { 1 } else { args.seconds }),
        nodes: args.nodes,
        groups: args.groups,
        clients: args.clients,
        rate: args.rate,
        classes,
        require_all_faults: args.each,
        seed: args.seed.unwrap_or_else(rand::random),
        dir: args.dir.clone().unwrap_or_else(std::env::temp_dir),
        history_path: args.record.clone(),
        moves: !args.no_moves,
        throughput_min: if args.self_check {
            0.0
        } else {
            args.floor.unwrap_or_else(|| default_throughput_floor(args))
        },
        loopback: args.loopback,
        recovery_timeout: if args.self_check { SELF_CHECK_RECOVERY_TIMEOUT } else { RECOVERY_TIMEOUT },
        disable_fsync: args.self_check,
        progress: Arc::new(|message: &str| output::stderr_line(message)),
    })
}

fn default_throughput_floor(args: &ChaosArgs) -> f64 {
    THROUGHPUT_FLOOR_MAX
        .min(args.clients as f64 * THROUGHPUT_FLOOR_PER_CLIENT)
        .min(f64::from(args.rate) * THROUGHPUT_FLOOR_RATE_FRACTION)
}

/// The classes that were wanted and did not strike, with the reason.
fn skipped_faults(
    args: &ChaosArgs,
    options: &ChaosOptions,
    capabilities: &HostCapabilities,
    outcome: &ChaosReport,
) -> Vec<String> {
    let injected: BTreeSet<FaultClass> = outcome.injected.keys().copied().collect();
    let missing = options.classes.iter().filter(|class| !injected.contains(class));
    let seconds = args.seconds;
    let reason = |class: &FaultClass| {
        class
            .unsupported_reason(capabilities)
            .unwrap_or_else(|| format!("in {seconds} s its turn did not come, or it made no sense"))
    };
    let mut skipped: Vec<_> = missing.map(|class| format!("{}: {}", class.name(), reason(class))).collect();
    if options.store.is_none() {
        skipped.push("cloud migrations: --migrations names no bucket".to_owned());
    }
    skipped
}

fn print_outcome(
    common: &GlobalArgs,
    options: &ChaosOptions,
    outcome: &ChaosReport,
    skipped: &[String],
) -> Result<()> {
    if common.json {
        return output::json(&as_json(options, outcome, skipped));
    }
    for (kind, (count, ms)) in &outcome.service.longest_outage_ms {
        output::line(format_args!(
            "{kind:18} {count:4} times, longest silence {:.1} s",
            *ms as f64 / 1000.0
        ))?;
    }
    for line in skipped {
        output::line(format_args!("not done  {line}"))?;
    }
    print_totals(outcome)?;
    if !outcome.migrations.is_empty() {
        let counts = outcome.migrations.iter().map(|(state, count)| format!("{count} {state}"));
        output::line(format_args!("cloud migrations: {}", counts.collect::<Vec<_>>().join(", ")))?;
    }
    outcome.verdicts.iter().try_for_each(output::line)?;
    for violation in &outcome.violations {
        let description: String = violation.message.chars().take(VIOLATION_CHARS_MAX).collect();
        output::line(format_args!("VIOLATION {}: {description}", violation.check))?;
    }
    Ok(())
}

/// How much was done, and what it had to bear.
fn print_totals(outcome: &ChaosReport) -> Result<()> {
    let (done, service) = (&outcome.load_stats, &outcome.service);
    let (cuts, hourly) = outcome.power_cuts();
    if cuts > 0 {
        output::line(format_args!("the power was cut {cuts} times, {hourly:.0} times an hour of faults"))?;
    }
    let baseline = service.baseline_per_second;
    let baseline = baseline.map_or_else(|| "hardly a second".to_owned(), |rate| format!("{rate:.0}/s"));
    let one_node_down = service.mild_per_second.map(|rate| format!(", {rate:.0}/s with one node gone"));
    output::line(format_args!(
        "{} operations acknowledged: {:.0}/s over the whole run, {baseline} before the first fault{}",
        done.ok,
        service.per_second,
        one_node_down.unwrap_or_default()
    ))?;
    output::line(format_args!(
        "{} refused, {} of unknown outcome; {} changes by administrators",
        done.failed, done.unknown, outcome.admin_changes
    ))
}

fn as_json(options: &ChaosOptions, outcome: &ChaosReport, skipped: &[String]) -> Value {
    let ChaosReport {
        violations, verdicts, service, load_stats, admin_changes, migrations, injected, ..
    } = outcome;
    let fault = |(class, count): (&FaultClass, &u64)| json!({ "fault": class.name(), "count": count });
    let silence =
        |(kind, (_, ms)): (&String, &(u64, u64))| json!({ "fault": kind, "longest_silence_ms": ms });
    let (cuts, hourly) = outcome.power_cuts();
    json!({
        "seed": options.seed, "again": options.reproduce_command(), "violations": violations, "verdicts": verdicts,
        "acknowledged": load_stats.ok, "refused": load_stats.failed, "unknown": load_stats.unknown, "changes": admin_changes,
        "per_second": service.per_second, "calm_per_second": service.baseline_per_second,
        "mild_per_second": service.mild_per_second, "undone": skipped,
        "power_cuts": cuts, "power_cuts_per_hour": hourly,
        "migrations": migrations,
        "faults": injected.iter().map(fault).collect::<Vec<_>>(),
        "silence": service.longest_outage_ms.iter().map(silence).collect::<Vec<_>>(),
    })
}

/// A good run's folder goes; one with something wrong in it stays, and is named.
fn conclude(common: &GlobalArgs, args: &ChaosArgs, outcome: &ChaosReport) -> Result<()> {
    let (dir, violation_count) = (outcome.run_dir.display(), outcome.violations.len());
    let lost =
        outcome.violations.iter().any(|violation| ["A", "B", "C", "D"].contains(&&violation.check[..]));
    let message = match (args.self_check, violation_count) {
        (true, _) if lost => "the self-check holds: the loss was found",
        (true, _) => {
            return Err(exit::failure(format!(
                "the self-check fails: disks lied and nobody noticed; see {dir}"
            )));
        }
        (false, 0) => "the cluster held",
        (false, _) => {
            return Err(exit::failure(format!(
                "{violation_count} things are wrong; logs and data are in {dir}"
            )));
        }
    };
    std::fs::remove_dir_all(&outcome.run_dir).with_context(|| format!("cannot remove {dir}"))?;
    if common.json { Ok(()) } else { output::line(message) }
}
