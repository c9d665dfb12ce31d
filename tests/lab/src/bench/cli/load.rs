//! `flotilla-lab bench` without a subcommand: runs one workload against one or more targets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use flotilla_cli::endpoints::{self, Endpoints};
use flotilla_cli::{GlobalArgs, duration, exit, output, units};
use serde_json::{Value, json};

use super::status_line::StatusLine;
use super::{show, to_exit_error};
use crate::bench::compare::{BenchTarget, ComparisonRow, compare_targets};
use crate::bench::disk::{FsyncLatency, measure as measure_disk};
use crate::bench::host::HostInfo;
use crate::bench::keys::Distribution;
use crate::bench::matrix::default_connections;
use crate::bench::op::Op;
use crate::bench::plan::{BenchPlan, LoadMode};
use crate::bench::report::BenchReport;
use crate::bench::target::Target;

/// The time spent measuring the disk's fsync latency.
const DISK_PROBE_DURATION: Duration = Duration::from_millis(300);

/// The flags of `bench` without a subcommand.
#[derive(Args, Debug)]
pub struct LoadArgs {
    #[command(flatten)]
    pub targets: TargetArgs,
    #[command(flatten)]
    pub workload: WorkloadArgs,
    /// Workload: put, get, append, mixed, scan, txn (two puts, in different groups), txn-local (in one
    /// group), or one of YCSB's core workloads, ycsb-a to ycsb-f
    #[arg(long, default_value = "put")]
    op: Op,
    /// Number of rows that each scan reads
    #[arg(long, value_name = "N", default_value_t = 100)]
    scan_rows: usize,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 16)]
    clients: usize,
    /// Number of connections that the clients share [default: one per 16 clients]
    #[arg(long, value_name = "N")]
    connections: Option<usize>,
    /// Run an open-loop test at this many operations per second [default: closed loop, in which each client
    /// waits for its previous response]
    #[arg(long, value_name = "OPS/S", allow_negative_numbers = true)]
    rate: Option<f64>,
    /// Number of keys that each have a watcher during the run. Also measures how soon events arrive. Flotilla
    /// only
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=10_000))]
    watchers: u32,
}

/// The flags that select the systems under test.
#[derive(Args, Debug)]
pub struct TargetArgs {
    /// Systems to measure, separated by commas: flotilla, gateway, etcd, redis. Flotilla and its gateway are
    /// reached at --endpoints
    #[arg(long = "target", value_delimiter = ',', default_value = "flotilla")]
    targets: Vec<Target>,
    /// Client addresses of the etcd members, separated by commas
    #[arg(long, value_name = "ENDPOINTS", default_value = "127.0.0.1:2379", value_parser = endpoints::parse)]
    etcd: Endpoints,
    /// Address of the Redis server
    #[arg(long, value_name = "ENDPOINT", default_value = "127.0.0.1:6379", value_parser = endpoints::parse)]
    redis: Endpoints,
    /// Directory in which to measure fsync latency; it should be on the same disk as the servers' data
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub disk: PathBuf,
}

/// The workload flags that `bench` and several of its subcommands share.
#[derive(Args, Debug)]
pub struct WorkloadArgs {
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    keys: u32,
    /// Key distribution: uniform or zipfian. The workloads of YCSB always use zipfian
    #[arg(long, default_value = "uniform")]
    distribution: Distribution,
    /// Size of each value, from 16B to 1MiB
    #[arg(long, value_name = "SIZE", default_value = "256B", value_parser = units::parse_size::<usize>)]
    value_size: usize,
    /// Percentage of reads in the mixed workload
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    reads: u32,
    /// Length of the measurement
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    duration: Duration,
    /// Length of the unmeasured warm-up; 0 disables it
    #[arg(long, default_value = "2s", value_parser = parse_duration_or_zero)]
    warm_up: Duration,
    /// Number of runs per target; the run with the median throughput is reported
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Prefix of all keys
    #[arg(long, default_value = "bench:")]
    prefix: String,
}

pub(super) fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    if text.trim_start_matches('0').trim_end_matches('s').is_empty() {
        Ok(Duration::ZERO)
    } else {
        duration::parse(text)
    }
}

impl WorkloadArgs {
    /// Returns a plan with these flags in which `clients` clients put. Callers override the operation.
    pub fn plan(&self, clients: usize) -> BenchPlan {
        BenchPlan {
            op: Op::Put,
            clients,
            connections: default_connections(clients),
            keys: self.keys,
            distribution: self.distribution,
            value_bytes: self.value_size,
            reads_percent: self.reads,
            load_mode: LoadMode::ClosedLoop,
            duration: self.duration,
            warm_up: self.warm_up,
            prefix: self.prefix.clone(),
            ..BenchPlan::default()
        }
    }

    /// Returns the number of runs per target.
    pub fn rounds(&self) -> usize {
        self.rounds.into()
    }
}

impl TargetArgs {
    /// Validates `plan` and creates the targets that `--target` lists. Does not connect to them.
    pub fn bench_targets(&self, global: &GlobalArgs, plan: &BenchPlan) -> Result<Vec<BenchTarget>> {
        let mut bench_targets: Vec<BenchTarget> = Vec::new();
        for &target in &self.targets {
            if bench_targets.iter().any(|bench_target| bench_target.target() == target) {
                return Err(exit::usage_error(format!(
                    "--target lists {target} twice: use --rounds to repeat runs"
                )));
            }
            plan.validate(target).map_err(to_exit_error)?;
            let endpoints = match target {
                Target::Flotilla | Target::Gateway => &global.endpoints,
                Target::Etcd => &self.etcd,
                Target::Redis => &self.redis,
            };
            bench_targets.push(BenchTarget::new(target, endpoints.0.clone(), global, plan));
        }
        Ok(bench_targets)
    }
}

/// Measures the fsync latency in `dir`.
pub fn probe_disk(dir: &Path) -> Result<FsyncLatency> {
    measure_disk(dir, DISK_PROBE_DURATION).map_err(to_exit_error)
}

impl LoadArgs {
    fn plan(&self) -> BenchPlan {
        BenchPlan {
            op: self.op,
            scan_rows: self.scan_rows,
            connections: self.connections.unwrap_or_else(|| default_connections(self.clients)),
            load_mode: self.rate.map_or(LoadMode::ClosedLoop, LoadMode::OpenLoop),
            ..self.workload.plan(self.clients)
        }
    }
}

/// Runs `flotilla-lab bench` without a subcommand.
pub async fn run(global: &GlobalArgs, args: LoadArgs) -> Result<()> {
    let plan = args.plan();
    let mut bench_targets = args.targets.bench_targets(global, &plan)?;
    let host = HostInfo::detect();
    let disk = probe_disk(&args.targets.disk)?;
    let watchers = match args.watchers {
        0 => None,
        _ if args.targets.targets != [Target::Flotilla] => {
            return Err(exit::usage_error("--watchers requires --target flotilla"));
        }
        count => Some(bench_targets[0].start_watchers(&plan, count).await.map_err(to_exit_error)?),
    };
    let line = StatusLine::new();
    let label = format!("{}, {} clients", plan.op, plan.clients);
    let on_progress = |live: &_| line.show(&label, live);
    let measuring =
        Box::pin(compare_targets(&mut bench_targets, &plan, args.workload.rounds(), &on_progress));
    let result = tokio::select! {
        result = measuring => result.map_err(to_exit_error)?,
        _ = tokio::signal::ctrl_c() => return Err(exit::failure("interrupted: no results")),
    };
    drop(line);
    let watched = watchers.map(|watchers| watchers.stop()).transpose().map_err(to_exit_error)?;
    if global.json {
        let mut report = as_json(&result, &disk, &host);
        if let Some(watched) = watched {
            report["watch"] = json!(watched);
        }
        output::json(&report)?;
    } else {
        show::row(&result)?;
        if let Some(watched) = watched {
            output::line(format_args!(
                "watchers received {} events; a put took {:.2} ms and its event {:.2} ms (medians)",
                watched.events, watched.put_p50_ms, watched.event_p50_ms
            ))?;
        }
        show::environment(&disk, &host)?;
    }
    check_runs(&result.runs)
}

/// Returns the JSON output: the report of a single run, or else the median results, the ratios and all runs.
/// Both forms include the disk and the host.
fn as_json(row: &ComparisonRow, disk: &FsyncLatency, host: &HostInfo) -> Value {
    let mut value = match (&row.results[..], row.runs.len()) {
        ([only], 1) => json!(only),
        _ => json!({ "results": row.results, "ratios": row.ratios, "runs": row.runs }),
    };
    value["disk"] = json!(disk);
    value["host"] = json!(host);
    value
}

/// Fails if any run had a consistency violation or no successful operation.
pub fn check_runs(runs: &[BenchReport]) -> Result<()> {
    if let Some(failed_run) = runs.iter().find(|run| run.violations > 0) {
        let first = failed_run.first_violations.join("; ");
        return Err(exit::failure(format!(
            "{} of {} consistency checks failed for {}, so its results are invalid: {first}",
            failed_run.violations, failed_run.checks, failed_run.target
        )));
    }
    if let Some(idle) = runs.iter().find(|run| run.ops == 0) {
        let first = idle.first_error.as_deref().unwrap_or("no error was reported");
        return Err(exit::failure(format!("{} acknowledged no operations: {first}", idle.target)));
    }
    Ok(())
}
