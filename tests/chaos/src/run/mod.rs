//! Drives one chaos run from setup to the final report.
//!
//! ```text
//!   create the network, start the nodes, join the groups   (setup)
//!     --> start the client, transaction, lock, queue, admin and migration workloads
//!     --> inject episodes of faults until the time is up   (nemesis, usage)
//!     --> with two builds: roll back, upgrade, finalize    (upgrade)
//!     --> with Redis clients: fail one node at a time      (failover)
//!     --> wait for recovery and convergence, read all keys (final_checks)
//!     --> check the history, invariants and throughput     (verdict, availability)
//! ```

mod applications;
pub(crate) mod availability;
pub(crate) mod context;
mod dumps;
mod failover;
mod final_checks;
pub(crate) mod liveness;
pub(crate) mod migrations;
mod nemesis;
pub(crate) mod observed;
pub(crate) mod recorder;
mod setup;
mod upgrade;
pub(crate) mod usage;
mod verdict;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::Result;
use flotilla_checker::history::{HistoryLine, RunEnd};
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_env::Rng;
use flotilla_workload::{AdminOpCounts, AdminWorkload, HistorySink, TxnWorkload, Workload, WorkloadStats};
use tokio::time::{Instant, sleep};

use crate::faults::FaultClass;
use crate::host::capabilities::HostCapabilities;
use crate::host::cleanup::RunTag;
use crate::node::resources::ResourceUsage;
use crate::{ChaosOptions, ChaosReport};
use applications::Applications;
use availability::AvailabilityStats;
use context::RunContext;
use migrations::MigrationWorkload;
use nemesis::Nemesis;
use setup::{RunParams, RunningCluster};
use usage::UsageOverTime;

/// The number of acknowledged requests through the gateway, above which some must have used HTTP.
const GATEWAY_OPS_WITH_HTTP: u64 = 100;

/// Executes a run. Violations are returned in the report; an error means that the harness could not complete
/// the run.
pub(crate) async fn run(
    options: &ChaosOptions,
    capabilities: &HostCapabilities,
    tag: &RunTag,
) -> Result<ChaosReport> {
    if let Some(store) = &options.store {
        migrations::check_reachable(store).await?;
    }
    let params = RunParams::from_seed(options, capabilities);
    let mut cluster = Box::pin(setup::start_cluster(options, &params, tag)).await?;
    let results = Box::pin(run_workload(options, &params, &cluster)).await?;
    cluster.poller_task.abort();
    // Wait for the poller to stop. It may be writing to the history, which is read back below.
    drop((&mut cluster.poller_task).await);
    let ctx = &cluster.ctx;
    (options.progress)(&format!("checking the history in {}", ctx.recorder.path().display()));
    verdict::check_for_panics(&ctx.recorder, &ctx.nodes);
    // If any requested fault is supported, at least one must have been injected.
    let faults_min = usize::from(!params.classes.is_empty());
    let checked = verdict::check_run(&ctx.recorder, params.shards, &results.dumps, faults_min)?;
    let http_counts = cluster.http.as_ref().map(|http| http.counts()).unwrap_or_default();
    if http_counts.is_empty() && results.load_stats.counters.get("gateway_ops") > Some(&GATEWAY_OPS_WITH_HTTP)
    {
        ctx.recorder.violation("non-vacuity", "no HTTP request was acknowledged");
    }
    let availability = check_availability(options, ctx, results.healed_ns);
    ctx.recorder.put(HistoryLine::End(results.end_line(ctx, checked.txn_counts.clone())));
    ctx.recorder.flush()?;
    let WorkloadResults { load_stats, admin_changes, migrations, injected, fault_duration, .. } = results;
    Ok(ChaosReport {
        run_dir: cluster.dir,
        violations: ctx.recorder.violations(),
        verdicts: checked.verdicts,
        txn_counts: checked.txn_counts,
        redis_counts: cluster.redis.map(|redis| redis.counts()).unwrap_or_default(),
        http_counts,
        rounds: results.rounds,
        usage: results.usage_over_time,
        availability,
        load_stats,
        admin_changes: admin_changes.values().sum(),
        migrations,
        injected,
        fault_duration,
        history_path: ctx.recorder.path().to_owned(),
    })
}

/// The results of the workload and fault phases.
struct WorkloadResults {
    load_stats: WorkloadStats,
    admin_changes: AdminOpCounts,
    migrations: BTreeMap<String, u64>,
    dumps: Vec<DumpContents>,
    injected: BTreeMap<FaultClass, u64>,
    fault_duration: Duration,
    healed_ns: u64,
    /// The highest resource usage of any node, at the start and at the end of the run.
    usage: [ResourceUsage; 2],
    usage_over_time: UsageOverTime,
    rounds: BTreeMap<String, u64>,
}

/// Runs the workloads under faults, then heals the cluster and runs the final checks.
async fn run_workload(
    options: &ChaosOptions,
    params: &RunParams,
    cluster: &RunningCluster,
) -> Result<WorkloadResults> {
    let RunningCluster { ctx, client_factory, poller, baseline_usage: usage, .. } = cluster;
    let load = Workload::start(params.workload_options(options), client_factory);
    let admins = options.moves.then(|| AdminWorkload::start(params.admin_options(options), client_factory));
    load.wait_for_acks(50, setup::BOOTSTRAP_TIMEOUT).await?;
    // Measure the baseline throughput before faults, transactions across shards and migrations start.
    sleep(availability::BASELINE_DURATION).await;
    let baseline = availability::measure(&[], ctx.recorder.op_counts().acks, ctx.stopwatch.now_ns());
    let throughput_min = options.throughput_min;
    (options.progress)(&format!(
        "{:.0} operations/s so far; the minimum is {throughput_min:.0}",
        baseline.per_second
    ));
    let mut txns = TxnWorkload::start(setup::txn_options(options), client_factory);
    txns.wait_for_acks(30, setup::BOOTSTRAP_TIMEOUT).await?;
    let migrations = start_migrations(options, cluster).await?;
    let applications = Applications::start(options, cluster);
    let mut nemesis = Nemesis {
        ctx,
        load: &load,
        classes: params.classes.clone(),
        require_all_faults: options.require_all_faults,
        has_long_faults: options.redis && options.duration >= Duration::from_secs(60),
        rng: Rng::new(options.seed).fork("nemesis", 1),
        progress: options.progress.clone(),
        injected: BTreeMap::new(),
        skipped: BTreeMap::new(),
    };
    ctx.nodes.ids().into_iter().for_each(|node| ctx.nodes.set_build(node, None));
    let started = Instant::now();
    let usage_over_time = usage::measure(ctx, Box::pin(nemesis.run(started + options.duration))).await;
    let fault_duration = started.elapsed();
    let injected = std::mem::take(&mut nemesis.injected);
    (options.progress)("all faults are healed; waiting for the cluster to recover and converge");
    final_checks::wait_for_recovery(ctx).await;
    let healed_ns = ctx.stopwatch.now_ns();
    if let Some(redis) = &cluster.redis {
        final_checks::wait_for_redis_coverage(ctx, redis).await;
    }
    let admin_changes = match admins {
        Some(admins) => admins.stop().await,
        None => AdminOpCounts::new(),
    };
    // Run the final migration while clients are still writing, so that its dump is checked against concurrent
    // writes.
    let (migrations, dumps) = match migrations {
        Some(migrations) => Box::pin(migrations.finish(options.recovery_timeout)).await,
        None => Default::default(),
    };
    let finishing = applications.finish(&ctx.recorder, options.recovery_timeout);
    let (load_stats, (), mut rounds) = tokio::join!(load.stop(), txns.stop_writers(), finishing);
    if options.old_binary.is_some()
        && let Err(error) = Box::pin(upgrade::run(ctx, options, params.workload_options(options))).await
    {
        ctx.recorder.violation("upgrade", &format!("{error:#}"));
    }
    if let Some(redis) = &cluster.redis {
        rounds.insert("failover".to_owned(), failover::run(ctx, redis, &params.classes, options.seed).await);
    }
    let keys = [load_stats.keys.clone(), ctx.take_keys()].concat();
    Box::pin(final_checks::check_final_state(ctx, client_factory, poller, params.shards, keys)).await;
    if let Err(reason) = Box::pin(txns.finish(options.recovery_timeout)).await {
        ctx.recorder.violation("convergence", &reason);
    }
    let usage = [*usage, final_checks::check_resource_leaks(ctx, *usage).await];
    Ok(WorkloadResults {
        load_stats,
        admin_changes,
        migrations,
        dumps,
        injected,
        fault_duration,
        healed_ns,
        usage,
        usage_over_time,
        rounds,
    })
}

/// Starts the migration workload if an object store is configured.
async fn start_migrations(
    options: &ChaosOptions,
    cluster: &RunningCluster,
) -> Result<Option<MigrationWorkload>> {
    let Some(store) = &options.store else { return Ok(None) };
    let nodes = &cluster.ctx.nodes;
    let host = nodes.network().source_address(crate::net::CLIENTS).unwrap_or(Ipv4Addr::LOCALHOST);
    let plan = migrations::MigrationOptions {
        store,
        host: IpAddr::from(host),
        binary: &options.binary,
        endpoints: nodes.endpoints(),
        dir: &cluster.dir,
        prefix: format!("chaos-{}-{}", cluster.ctx.tag.as_str(), options.seed),
        seed: options.seed,
        run_duration: options.duration,
        recorder: cluster.ctx.recorder.clone(),
    };
    MigrationWorkload::start(plan).await.map(Some)
}

impl WorkloadResults {
    /// Returns the last line of the history, which holds `counts` and the workloads' counters.
    fn end_line(&self, ctx: &RunContext, mut counts: BTreeMap<String, u64>) -> RunEnd {
        counts.extend([
            ("operations".to_owned(), self.load_stats.ok),
            ("gateway_ops".to_owned(), self.load_stats.counters.get("gateway_ops").copied().unwrap_or(0)),
            ("operations_failed".to_owned(), self.load_stats.failed),
            ("operations_unknown".to_owned(), self.load_stats.unknown),
            ("changes".to_owned(), self.admin_changes.values().sum()),
            ("faults".to_owned(), self.injected.values().sum()),
        ]);
        for (usage, when) in self.usage.iter().zip(["first", "last"]) {
            counts.insert(format!("files_open_{when}"), usage.files);
            counts.insert(format!("threads_{when}"), usage.threads);
        }
        counts.extend(self.admin_changes.iter().map(|(name, count)| (format!("admin_{name}"), *count)));
        counts.extend(self.migrations.iter().map(|(state, count)| (format!("migrations_{state}"), *count)));
        RunEnd { at_ns: ctx.stopwatch.now_ns(), healed_ns: Some(self.healed_ns), counts }
    }
}

/// Computes the availability statistics and records a violation if the throughput was too low.
fn check_availability(options: &ChaosOptions, ctx: &RunContext, healed_ns: u64) -> AvailabilityStats {
    let acks = ctx.recorder.op_counts().acks;
    let mut availability = ctx.recorder.with_lines(|lines| availability::measure(lines, acks, healed_ns));
    // Migrations freeze writes independently of faults, which makes this rate meaningless.
    availability.one_node_down_per_second =
        availability.one_node_down_per_second.filter(|_| options.store.is_none());
    availability
        .throughput_shortfalls(options.throughput_min)
        .iter()
        .for_each(|message| ctx.recorder.violation("min-throughput", message));
    availability
}
