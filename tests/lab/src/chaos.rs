//! `flotilla-lab chaos`: parses the flags, runs `flotilla-chaos` and prints the results.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_chaos::{
    Capability, ChaosOptions, ChaosReport, DEFAULT_RATE, FaultClass, HostCapabilities, ObjectStoreOptions,
    RunTag, clean_up_stale_runs, parse_fault_classes,
};
use flotilla_checker::CHECKER_NAMES;
use flotilla_cli::units::Unit;
use flotilla_cli::{GlobalArgs, ShutdownSignals, exit, output};
use serde_json::{Value, json};

use crate::node_binary::NodeBinary;
use crate::report;

/// The length at which a printed violation is truncated. The history and the HTML report have the full text.
const VIOLATION_CHARS_MAX: usize = 2000;

/// The timeout for each recovery step. The self-check uses a shorter one because it breaks the cluster on
/// purpose.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const SELF_CHECK_RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The default of `--min-throughput` is the lowest of a fixed rate, a rate per client and a fraction of
/// `--rate`.
const THROUGHPUT_FLOOR_MAX: f64 = 500.0;
const THROUGHPUT_FLOOR_PER_CLIENT: f64 = 8.0;
const THROUGHPUT_FLOOR_RATE_FRACTION: f64 = 0.25;

const AFTER_HELP: &str = "\
As root, each node gets its own network namespace and disk. Otherwise all nodes run on 127.0.0.1, and faults \
that require root are skipped and listed in the output.

Processes, mounts, namespaces and cgroups are removed when the run ends. The run directory is kept only if \
the run fails. If this command is killed, its next invocation cleans up; --list-faults is enough for that.

Long runs need resources. The history takes up to 1.5 GB per million operations, in --dir unless --history \
is given. This command uses about 100 MB of memory per hour, and a few GB during the final checks.

Exit codes: 0 no violations; 1 violations were found or the run failed; 2 usage error.";

/// Arguments of `flotilla-lab chaos`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct ChaosArgs {
    /// How long to inject faults, in seconds or with a unit (10m, 8h)
    #[arg(long, value_name = "N", default_value_t = 60)]
    #[arg(value_parser = |text: &str| text.parse::<u64>().or_else(|_| Unit::Seconds.parse(text)))]
    seconds: u64,
    /// Number of nodes, from 3 to 99
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(3..=99))]
    nodes: u64,
    /// Initial number of groups. One additional group can join during the run
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=64))]
    groups: u64,
    /// Number of concurrent clients. Each sends requests back to back, limited only by --rate
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    /// Maximum operations per second across all clients, at least 50
    #[arg(long, value_name = "N", default_value_t = DEFAULT_RATE)]
    #[arg(value_parser = clap::value_parser!(u32).range(50..))]
    rate: u32,
    /// Comma-separated faults to inject: names from --list-faults, name prefixes, or `all`
    #[arg(long, default_value = "all")]
    faults: String,
    /// Continue past --seconds until every selected fault that this host supports has been injected
    #[arg(long)]
    require_all_faults: bool,
    /// Seed for the cluster's settings, the workload and the faults [default: random]
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// Directory in which to create the run directory [default: the system's temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write the history to this file as JSON Lines, for `check --history` and `report` [default:
    /// history.jsonl in the run directory]
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Write an HTML report to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Disable the admin workload, which joins and removes groups and moves shards and replicas
    #[arg(long)]
    no_moves: bool,
    /// Make four of five clients speak the Redis protocol: single commands, pipelines, MGET, MULTI, WATCH and
    /// EVAL. Further clients run job queues and pub/sub
    #[arg(long)]
    redis: bool,
    /// Also run etcd clients: transactions, compactions, leases, locks and watches
    #[arg(long)]
    etcd: bool,
    /// Continuously run cloud migrations to this S3 bucket, and cancel some of them. The server and keys are
    /// read from AWS_ENDPOINT_URL (http only), AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "BUCKET")]
    migrations: Option<String>,
    /// Run all nodes on 127.0.0.1 even if network namespaces are available
    #[arg(long)]
    loopback: bool,
    /// Minimum acknowledged operations per second before the first fault. The run must also reach a quarter
    /// of this rate overall, and half of it while a single node is down (checked if that totals at least 20 s
    /// and --migrations is not set) [default: the lowest of 500, 8 per client, and a quarter of --rate]
    #[arg(long, value_name = "N")]
    min_throughput: Option<f64>,
    /// Test the harness itself: disable fsync, cut the power of all nodes, and expect the checkers to detect
    /// the lost writes. Requires root
    #[arg(long)]
    self_check: bool,
    /// List the faults and the capabilities of this host, then exit
    #[arg(long)]
    list_faults: bool,
    /// The flotilla binary of the previous release. The cluster starts on it, and every restart picks either
    /// binary. The run ends with a rollback, a rolling upgrade and `flotilla ctl finalize`
    #[arg(long, value_name = "FILE", conflicts_with = "self_check")]
    #[arg(value_parser = |path: &str| std::fs::canonicalize(path))]
    old_binary: Option<PathBuf>,
    #[command(flatten)]
    binary: NodeBinary,
}

/// Runs `flotilla-lab chaos`.
pub async fn run(global: &GlobalArgs, args: ChaosArgs) -> Result<()> {
    let leftovers = clean_up_stale_runs();
    if !leftovers.is_empty() {
        output::stderr_line(format_args!(
            "removed the leftovers of earlier runs: {}",
            leftovers.iter().map(RunTag::as_str).collect::<Vec<_>>().join(", ")
        ));
    }
    let capabilities = HostCapabilities::detect(&RunTag::current());
    if args.list_faults {
        return list_faults(&capabilities);
    }
    let options = options(&args, &capabilities)?;
    output::stderr_line(format_args!("host capabilities:\n{}", capabilities.summary()));
    output::stderr_line(format_args!("running: {options:?}"));
    let mut signals = ShutdownSignals::listen()?.with_hangup()?;
    let outcome = tokio::select! {
        outcome = Box::pin(flotilla_chaos::run(&options, &capabilities)) => outcome?,
        signal = signals.next() => return Err(exit::failure(format!(
            "interrupted by {signal}; the cluster was shut down and the history was not checked"
        ))),
    };
    let skipped = skipped_faults(&args, &options, &capabilities, &outcome);
    print_outcome(global, &options, &outcome, &skipped)?;
    // Render the report after printing the results, because it loads the whole history into memory and may
    // fail.
    if let Some(path) = &args.report {
        report::render_page(&outcome.history_path, path)?;
    }
    conclude(global, &args, &outcome)
}

fn list_faults(capabilities: &HostCapabilities) -> Result<()> {
    for class in FaultClass::ALL {
        let unsupported = class
            .unsupported_reason(capabilities)
            .map(|reason| format!(" (unsupported: {reason})"))
            .unwrap_or_default();
        output::line(format_args!("{:20} {}{unsupported}", class.name(), class.description()))?;
    }
    output::line(format_args!("\nhost capabilities:\n{}", capabilities.summary()))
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
                "--self-check requires loop disks and no-op fsync, which this host does not support: {reason}"
            )));
        }
    }
    let store = args.migrations.as_deref().map(ObjectStoreOptions::from_environment).transpose();
    let store = store.map_err(|error| exit::usage_error(format!("--migrations: {error:#}")))?;
    Ok(ChaosOptions {
        binary: args.binary.path()?,
        old_binary: args.old_binary.clone(),
        store,
        // One power cut is enough for the self-check.
        duration: Duration::from_secs(if args.self_check { 1 } else { args.seconds }),
        nodes: args.nodes,
        groups: args.groups,
        clients: args.clients,
        rate: args.rate,
        classes,
        require_all_faults: args.require_all_faults,
        seed: args.seed.unwrap_or_else(rand::random),
        dir: args.dir.clone().unwrap_or_else(std::env::temp_dir),
        history_path: args.history.clone(),
        moves: !args.no_moves,
        redis: args.redis,
        etcd: args.etcd,
        throughput_min: if args.self_check {
            0.0
        } else {
            args.min_throughput.unwrap_or_else(|| default_throughput_floor(args))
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

/// Returns one line, with the reason, for each selected fault that was never injected, and one if migrations
/// were disabled.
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
            .unwrap_or_else(|| format!("not scheduled or not applicable within {seconds} s"))
    };
    let mut skipped: Vec<_> = missing.map(|class| format!("{}: {}", class.name(), reason(class))).collect();
    if options.store.is_none() {
        skipped.push("cloud migrations: --migrations is not set".to_owned());
    }
    skipped
}

fn print_outcome(
    global: &GlobalArgs,
    options: &ChaosOptions,
    outcome: &ChaosReport,
    skipped: &[String],
) -> Result<()> {
    if global.json {
        return output::json(&as_json(options, outcome, skipped));
    }
    for (kind, (count, ms)) in &outcome.availability.longest_outage_ms {
        output::line(format_args!("{kind:20} {count:4} times, longest outage {:.1} s", *ms as f64 / 1000.0))?;
    }
    for line in skipped {
        output::line(format_args!("skipped {line}"))?;
    }
    print_totals(outcome)?;
    for (title, counts) in [
        ("HTTP requests", &outcome.http_counts),
        ("Redis requests", &outcome.redis_counts),
        ("checked rounds", &outcome.rounds),
        ("cloud migrations", &outcome.migrations),
    ] {
        let counts: Vec<_> = counts.iter().map(|(name, count)| format!("{count} {name}")).collect();
        if !counts.is_empty() {
            output::line(format_args!("{title}: {}", counts.join(", ")))?;
        }
    }
    for (resource, nodes) in &outcome.usage {
        output::line(format_args!("{resource}, median of each sixth of the run:"))?;
        for (node, medians) in nodes {
            let columns: Vec<_> = medians.iter().map(|median| format!("{median:6}")).collect();
            output::line(format_args!("  node {node:<2}{}", columns.concat()))?;
        }
    }
    outcome.verdicts.iter().try_for_each(output::line)?;
    for violation in &outcome.violations {
        let description: String = violation.message.chars().take(VIOLATION_CHARS_MAX).collect();
        output::line(format_args!("VIOLATION {}: {description}", violation.check))?;
    }
    Ok(())
}

/// Prints the power cut rate, the throughput and the operation counts.
fn print_totals(outcome: &ChaosReport) -> Result<()> {
    let done = &outcome.load_stats;
    let service = &outcome.availability;
    let (cuts, hourly) = outcome.power_cuts();
    if cuts > 0 {
        output::line(format_args!("{cuts} power cuts ({hourly:.0} per hour)"))?;
    }
    let baseline = service.baseline_per_second;
    let baseline = baseline.map_or_else(|| "not measured".to_owned(), |rate| format!("{rate:.0}/s"));
    let one_node_down =
        service.one_node_down_per_second.map(|rate| format!(", {rate:.0}/s with one node down"));
    output::line(format_args!(
        "{} operations acknowledged: {:.0}/s over the whole run, {baseline} before the first fault{}",
        service.acked,
        service.per_second,
        one_node_down.unwrap_or_default()
    ))?;
    output::line(format_args!(
        "{} requests refused, {} with unknown outcome; {} admin operations committed",
        done.failed, done.unknown, outcome.admin_changes
    ))?;
    let count = |name: &str| outcome.txn_counts.get(name).copied().unwrap_or(0);
    output::line(format_args!(
        "{} transactions on several keys committed; watchers received {} events and resumed {} times",
        count("txns_committed"),
        count("watch_events"),
        count("watch_resumes")
    ))
}

fn as_json(options: &ChaosOptions, outcome: &ChaosReport, skipped: &[String]) -> Value {
    let ChaosReport {
        violations,
        verdicts,
        availability,
        load_stats,
        admin_changes,
        migrations,
        injected,
        ..
    } = outcome;
    let fault = |(class, count): (&FaultClass, &u64)| json!({ "fault": class.name(), "count": count });
    let outage = |(kind, (_, ms)): (&String, &(u64, u64))| json!({ "fault": kind, "longest_outage_ms": ms });
    let (cuts, hourly) = outcome.power_cuts();
    json!({
        "seed": options.seed,
        "command": options.reproduce_command(),
        "violations": violations,
        "verdicts": verdicts,
        "acknowledged": load_stats.ok,
        "refused": load_stats.failed,
        "unknown": load_stats.unknown,
        "admin_changes": admin_changes,
        "transactions": outcome.txn_counts,
        "redis": outcome.redis_counts,
        "http": outcome.http_counts,
        "rounds": outcome.rounds,
        "usage": outcome.usage,
        "per_second": availability.per_second,
        "baseline_per_second": availability.baseline_per_second,
        "one_node_down_per_second": availability.one_node_down_per_second,
        "skipped": skipped,
        "power_cuts": cuts,
        "power_cuts_per_hour": hourly,
        "migrations": migrations,
        "faults": injected.iter().map(fault).collect::<Vec<_>>(),
        "outages": availability.longest_outage_ms.iter().map(outage).collect::<Vec<_>>(),
    })
}

/// Removes the run directory if the run passed. Otherwise keeps it and returns an error that names it.
fn conclude(global: &GlobalArgs, args: &ChaosArgs, outcome: &ChaosReport) -> Result<()> {
    let dir = outcome.run_dir.display();
    let violation_count = outcome.violations.len();
    let lost = outcome.violations.iter().any(|violation| CHECKER_NAMES.contains(&&violation.check[..]));
    let message = match (args.self_check, violation_count) {
        (true, _) if lost => "self-check passed: the lost writes were detected",
        (true, _) => {
            return Err(exit::failure(format!(
                "self-check failed: no checker detected the lost writes; logs and data are in {dir}"
            )));
        }
        (false, 0) => "passed: no violations found",
        (false, _) => {
            return Err(exit::failure(format!(
                "found {violation_count} violation(s); logs and data are in {dir}"
            )));
        }
    };
    std::fs::remove_dir_all(&outcome.run_dir).with_context(|| format!("cannot remove {dir}"))?;
    if global.json { Ok(()) } else { output::line(message) }
}
