//! Runs one seed through its phases: bootstrap, faults, healing, convergence and the final checks.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_checker::history::{Fault, HistoryLine, Operation, RunEnd, RunInfo, Violation};
use flotilla_client::{Client, Code, ErrorKind};
use flotilla_proto::ctrl_v1::NewGroup;
use flotilla_workload::{
    AdminOptions, AdminWorkload, HistorySink as _, TxnWorkload, Workload, WorkloadContext, WorkloadOptions,
    final_reads,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::etcd::Keyspaces;
use crate::fault_matrix::MatrixCase;
use crate::migration_workload::MigrationWorkload;
use crate::monitor::Monitor;
use crate::net::LinkFaults;
use crate::objstore::ObjectStoreFaults;
use crate::observe::Digests;
use crate::plan::{Overrides, SimPlan};
use crate::queues::Queues;
use crate::schedule_workload::ScheduleWorkload;
use crate::trace::Trace;
use crate::user_workload::{self, UserWorkload};
use crate::world::World;
use crate::{
    export_workload, fault_matrix, final_checks, idle_checks, liveness, nemesis, observe, restore_workload,
    run_status,
};

/// The result of one run.
#[derive(Debug)]
pub struct RunOutcome {
    /// The history.
    pub lines: Vec<HistoryLine>,
    /// The violations found. Empty if the run passed.
    pub violations: Vec<Violation>,
    /// The hash of the trace and its number of events.
    pub hash: (u64, u64),
    /// The simulated duration.
    pub simulated: Duration,
    /// The counters, by name.
    pub counts: BTreeMap<String, u64>,
}

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the healed cluster may take to serve requests again, and to converge.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a leader may take to learn that a healed disk has space. The disk's node has to measure it, and
/// then to answer a heartbeat.
const DISK_REPORT_DELAY_MAX: Duration = Duration::from_secs(3);
/// How long the healed cluster may take to finish earlier migrations and a final one.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(180);
/// The number of acknowledgements that show that the healed cluster serves requests.
const RECOVERED_ACKS: u64 = 20;
const RECOVERED_TXN_ACKS: u64 = 5;
/// How long the healed cluster runs under full load. The load then drops to `THROTTLED_RATE` operations per
/// second while earlier migrations finish: a rate-limited one may take a minute, and full load without faults
/// is expensive and finds few bugs.
pub(crate) const FULL_LOAD_DURATION: Duration = Duration::from_secs(3);
/// How long the final migration runs under full load. It may have to wait minutes for moves with tiny chunks.
const FINAL_LOAD_DURATION: Duration = Duration::from_secs(10);
pub(crate) const THROTTLED_RATE: u32 = 20;
pub(crate) const THROTTLED_TXN_RATE: u32 = 5;
/// The client numbers of the run's own client and of the first client that does the final reads.
const HARNESS_CLIENT: u64 = 900;
pub(crate) const FIRST_READER_CLIENT: u64 = 910;

/// Runs one seed on a new single-threaded runtime. Violations are returned in the outcome.
///
/// # Errors
/// Fails if the matrix case is unknown, or if the runtime or the trace file cannot be created.
pub fn run(seed: u64, overrides: &Overrides, trace_file: Option<&Path>) -> anyhow::Result<RunOutcome> {
    let mut plan = SimPlan::from_seed(seed, overrides);
    let case = match &overrides.case {
        Some(name) => {
            Some(MatrixCase::from_name(name).with_context(|| format!("unknown fault matrix case {name:?}"))?)
        }
        None => None,
    };
    if case.is_some() {
        plan = fault_matrix::matrix_plan(plan);
    } else {
        plan.fit_chunks_to_feeds();
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()?;
    let run = RunInfo {
        kind: "sim".to_owned(),
        seed: Some(seed),
        command: overrides.repro_command(seed),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        params: plan.describe(),
    };
    let outcome = runtime.block_on(async {
        let world = World::new(plan, Trace::new(trace_file)?);
        run_status::set_world(&world);
        world.history.put(HistoryLine::Run(run));
        Ok(Box::pin(simulate(world, case)).await)
    });
    runtime.shutdown_background();
    outcome
}

/// Starts the keep-alives, the operator and the monitor of a cluster.
pub(crate) fn spawn_background_tasks(world: &Arc<World>) -> [AbortOnDropHandle<()>; 3] {
    let tasks = [
        tokio::spawn(world.net.clone().keep_alive()),
        tokio::spawn(nemesis::run_operator(world.clone())),
        tokio::spawn(Monitor::new(world.clone()).run()),
    ];
    tasks.map(AbortOnDropHandle::new)
}

async fn simulate(world: Arc<World>, case: Option<MatrixCase>) -> RunOutcome {
    let background_tasks = spawn_background_tasks(&world);
    let redis = world.plan.redis.then(|| Arc::new(world.redis_target()));
    let context = world.workload_context().with_redis(redis.clone());
    let healed_ns = match run_phases(&world, &context, case).await {
        Ok(healed_ns) => Some(healed_ns),
        Err(RunError { checker, message }) => {
            world.record_violation(checker, message);
            None
        }
    };
    drop(background_tasks);
    for (name, count) in redis.iter().flat_map(|target| target.counts()) {
        world.count(&format!("redis_{name}"), count);
    }
    finish(&world, healed_ns)
}

/// A violation that aborts the run.
pub struct RunError {
    /// The name of the check that failed.
    pub checker: &'static str,
    /// What was violated.
    pub message: String,
}

impl RunError {
    pub(crate) fn new(checker: &'static str, message: impl std::fmt::Display) -> Self {
        Self { checker, message: message.to_string() }
    }
}

/// Runs the bootstrap phase, and returns a client of the new cluster.
async fn start_cluster(world: &Arc<World>, context: &WorkloadContext) -> Result<Client, RunError> {
    let plan = &world.plan;
    run_status::enter_phase("bootstrap");
    world.start_all();
    let client = bootstrap(world, context, plan.initial_groups).await?;
    Box::pin(crate::growth::start(world, &client)).await;
    Box::pin(crate::resize::start(world, &client)).await;
    if plan.short_retention && plan.watchers > 0 {
        Box::pin(shorten_retention(world, &client)).await;
    }
    if plan.scale {
        Box::pin(crate::scale::measure(world, &client)).await?;
    }
    Box::pin(crate::balancing::start_load(world, &client)).await;
    Ok(client)
}

/// Runs all phases before the final checks, and returns the time of healing.
async fn run_phases(
    world: &Arc<World>,
    context: &WorkloadContext,
    case: Option<MatrixCase>,
) -> Result<u64, RunError> {
    let plan = &world.plan;
    let client = Box::pin(start_cluster(world, context)).await?;
    if let Some(scenario) = plan.continuous {
        return Box::pin(crate::continuous::run(world, context, client, scenario)).await;
    }

    run_status::enter_phase("safety");
    let mut queues = Box::pin(Queues::create(world)).await?;
    let mut keyspaces = Box::pin(Keyspaces::create(world, None)).await?;
    queues.start();
    keyspaces.start(plan.fault_duration + FULL_LOAD_DURATION);
    let workload = Workload::start(workload_options(plan), context);
    let mut txns = TxnWorkload::start(plan.txn_options(), context);
    let admins = AdminWorkload::start(admin_options(plan), context);
    let users = UserWorkload::start(world, &client);
    let stop = CancellationToken::new();
    if case.is_none() {
        crate::pins::check_until(world, &client, stop.clone());
    }
    export_workload::run_until(world, &client, stop.clone());
    let migrations = MigrationWorkload::new(world.clone());
    let schedule = match plan.migrates && plan.schedules {
        true => Some(ScheduleWorkload::start(world.clone(), &migrations).await),
        false => None,
    };
    let schedule = schedule.transpose().map_err(|reason| RunError::new("liveness", reason))?;
    let migrations = match plan.migrates {
        true => Some(tokio::spawn(migrations.run(stop.clone()))),
        false => None,
    };
    crate::locks::contend_during(world, &client, Box::pin(inject_faults(world, &client, case))).await?;

    run_status::enter_phase("healing");
    crate::growth::count_created(world);
    heal(world);
    workload.throttle_after(FULL_LOAD_DURATION, THROTTLED_RATE);
    txns.throttle_after(FULL_LOAD_DURATION, THROTTLED_TXN_RATE);
    let healed_ns = world.stopwatch.now_ns();
    let admin_op_counts = timeout(RECOVERY_TIMEOUT, admins.stop()).await;
    let admin_op_counts =
        admin_op_counts.map_err(|_| RunError::new("liveness", "an admin call hung after healing"))?;
    admin_op_counts.iter().for_each(|(name, count)| world.count(&format!("admin_{name}"), *count));
    stop.cancel();
    Box::pin(users.finish()).await?;
    if plan.clock_jumps {
        // The lock of a migration expires only after a reset. A freeze may delay it, so do not wait for it.
        let world = world.clone();
        let client = client.clone();
        tokio::spawn(async move { crate::clock_jump::reset(&world, &client).await });
    }
    if let Some(migrations) = migrations {
        let migrations = timeout(RECOVERY_TIMEOUT, migrations).await.ok().and_then(Result::ok);
        let mut migrations =
            migrations.ok_or_else(|| RunError::new("liveness", "a migration call hung after healing"))?;
        let unthrottle = || {
            workload.throttle_after(FINAL_LOAD_DURATION, THROTTLED_RATE);
            txns.throttle_after(FINAL_LOAD_DURATION, THROTTLED_TXN_RATE);
        };
        migrations
            .run_final_migration(MIGRATION_TIMEOUT, schedule, unthrottle)
            .await
            .map_err(|reason| RunError::new("liveness", reason))?;
    }
    let acks = tokio::try_join!(
        workload.wait_for_acks(RECOVERED_ACKS, RECOVERY_TIMEOUT),
        txns.wait_for_acks(RECOVERED_TXN_ACKS, RECOVERY_TIMEOUT)
    );
    acks.map_err(|stalled| RunError::new("liveness", stalled))?;
    Box::pin(export_workload::take_final(world, &client)).await?;
    let stats =
        timeout(RECOVERY_TIMEOUT, async { tokio::join!(workload.stop(), txns.stop_writers()).0 }).await;
    let stats = stats.map_err(|_| RunError::new("liveness", "a client call hung after healing"))?;
    world.count("acked", stats.ok);
    world.count("failed", stats.failed);
    world.count("unknown", stats.unknown);
    stats.counters.iter().for_each(|(name, count)| world.count(name, *count));

    Box::pin(keyspaces.stop_writers()).await;
    Box::pin(converge(world, &client)).await?;
    run_status::enter_phase("final writes");
    write_to_every_shard(world, &client).await?;
    run_status::enter_phase("final reads");
    let read = final_reads(context, FIRST_READER_CLIENT, stats.keys, RECOVERY_TIMEOUT).await;
    read.map_err(|error| RunError::new("liveness", error))?;
    Box::pin(txns.finish(RECOVERY_TIMEOUT)).await.map_err(|reason| RunError::new("liveness", reason))?;
    Box::pin(queues.finish(world)).await?;
    Box::pin(keyspaces.finish(world)).await?;
    if plan.redis {
        Box::pin(crate::equal_deadlines::check(world, &client, 30)).await?;
    }
    run_status::enter_phase("final convergence");
    Box::pin(crate::balancing::wait_until_stopped(world, &client)).await?;
    wait_for_convergence(world, &client).await?;
    Box::pin(crate::failover::run(world, &client)).await?;
    Box::pin(check_leaks(world)).await;
    if plan.partial_failure {
        Box::pin(crate::partial_failure::run(world, &client)).await?;
    }
    if case.is_none() {
        Box::pin(run_last_phase(world, context, &client, &users, &mut keyspaces)).await?;
    }
    Ok(healed_ns)
}

/// Checks for leaks, once what the clients have left behind has timed out.
async fn check_leaks(world: &Arc<World>) {
    idle_checks::wait_for_polls_to_end(world).await;
    export_workload::wait_for_leases(world).await;
    Box::pin(idle_checks::check_leaks(world)).await;
}

/// Completes the planned changes of the cluster, and waits until it is stable.
async fn converge(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    run_status::enter_phase("convergence");
    Box::pin(crate::upgrade::finish(world, client)).await?;
    Box::pin(crate::resize::finish(world, client)).await?;
    Box::pin(crate::growth::finish(world, client)).await?;
    wait_for_convergence(world, client).await?;
    crate::clock_jump::reset_and_check(world, client).await
}

/// Runs the fault phase: the nemesis, or what the plan or the matrix case has in its place.
async fn inject_faults(
    world: &Arc<World>,
    client: &Client,
    case: Option<MatrixCase>,
) -> Result<(), RunError> {
    let plan = &world.plan;
    let deadline = Instant::now() + world.plan.fault_duration;
    for ((_, host), bytes) in world.hosts().zip(crate::plan::random_sizes(plan)) {
        host.disk.set_size(bytes);
    }
    match case {
        None if plan.operator_errors => Box::pin(crate::operator_errors::run(world, client)).await?,
        None if plan.scale => Box::pin(crate::scale::shrink_and_grow(world, client)).await?,
        None if plan.clock_jumps => {
            let clock_jumps = Box::pin(crate::clock_jump::run(world.clone(), client.clone(), deadline));
            tokio::join!(nemesis::run(world.clone(), deadline), clock_jumps);
        }
        None if plan.upgrade => {
            let upgrade = Box::pin(crate::upgrade::run(world, client, deadline));
            tokio::join!(nemesis::run(world.clone(), deadline), upgrade);
        }
        None if crate::unhealed::is_enabled(plan) => Box::pin(crate::unhealed::run(world, deadline)).await?,
        None => nemesis::run(world.clone(), deadline).await,
        Some(case) => {
            wait_for_convergence(world, client).await?;
            let result = Box::pin(fault_matrix::run_case(world, client, case)).await;
            result.map_err(|reason| RunError::new("matrix", reason))?;
        }
    }
    Ok(())
}

/// Runs the second bootstrap, the disaster or the restore, if the plan has one.
async fn run_last_phase(
    world: &Arc<World>,
    context: &WorkloadContext,
    client: &Client,
    users: &UserWorkload,
    keyspaces: &mut Keyspaces,
) -> Result<(), RunError> {
    if world.plan.operator_errors {
        Box::pin(crate::operator_errors::bootstrap_again(world, client))
            .await
            .map_err(crate::operator_errors::violation)?;
    } else if world.plan.loses_quorum {
        let disaster =
            Box::pin(crate::recovery_workload::lose_quorum_and_recover(world, context, client, keyspaces));
        users.around_recovery(client, disaster).await?;
    } else if world.plan.restores {
        count_jobs(world);
        users
            .around_restore(
                context,
                Box::pin(restore_workload::wipe_and_restore(world, context, client, keyspaces)),
            )
            .await?;
    }
    Ok(())
}

/// Waits for the cluster to form and joins the plan's first `groups` groups.
pub(crate) async fn bootstrap(
    world: &Arc<World>,
    context: &WorkloadContext,
    groups: usize,
) -> Result<Client, RunError> {
    let result = timeout(BOOTSTRAP_TIMEOUT, join_initial_groups(world, context, groups)).await;
    result.map_err(|_| {
        RunError::new("bootstrap", format!("the cluster did not form within {BOOTSTRAP_TIMEOUT:?}"))
    })
}

/// Makes change feeds retain only a few seconds or a few dozen events of each shard.
pub async fn shorten_retention(world: &World, client: &Client) {
    let bytes = if world.rng.fork("retention", 0).permille(500) { "2000" } else { "1000000" };
    for (name, value) in [("watch-keep", "2s"), ("watch-keep-bytes", bytes)] {
        while let Err(error) = client.admin().configure(name, value).await {
            world.record_event("configure_failed", None, &error.to_string());
            sleep(Duration::from_millis(100)).await;
        }
    }
}

fn workload_options(plan: &SimPlan) -> WorkloadOptions {
    let mut options = WorkloadOptions { clients: plan.clients, ..plan.workload.clone() };
    if plan.clock_jumps {
        // Idempotency keys expire by the shard's time, which a clock jump moves hours ahead.
        options.repeat_per_mille = 0;
    }
    options
}

pub(crate) fn admin_options(plan: &SimPlan) -> AdminOptions {
    AdminOptions {
        seed: plan.seed,
        admins: plan.admins,
        first_client: 500,
        groups: plan.groups.clone(),
        interval: plan.admin_interval.clone(),
        weights: plan.admin_weights,
        reserved_shards: crate::pins::is_checked(plan).into(),
        ..AdminOptions::default()
    }
}

/// Waits until all nodes have registered, then joins the first `groups` groups.
pub async fn join_initial_groups(world: &Arc<World>, context: &WorkloadContext, groups: usize) -> Client {
    let pause = Duration::from_millis(100);
    if world.plan.users {
        Box::pin(user_workload::create_users(world)).await;
    }
    let client = loop {
        match Box::pin(context.connect(HARNESS_CLIENT)).await {
            Ok(client) => break client,
            Err(_) => sleep(pause).await,
        }
    };
    let registered =
        async || client.admin().registry().await.map_or(0, |registered| registered.nodes.len() as u64);
    while registered().await < world.host_ids().len() as u64 {
        sleep(pause).await;
    }
    let first = || world.plan.groups.iter().take(groups);
    let groups = || first().map(|(gid, nodes)| NewGroup { gid: *gid, nodes: nodes.clone() }).collect();
    while let Err(error) = client.admin().join(groups()).await {
        world.record_event("join_failed", None, &error.to_string());
        sleep(pause).await;
    }
    Box::pin(crate::balancing::enable(world, &client)).await;
    client
}

/// Removes all faults and starts every node that is down.
pub fn heal(world: &Arc<World>) {
    world.net.set_link_faults(LinkFaults::default());
    world.net.heal_all();
    world.object_store.set_faults(ObjectStoreFaults::default());
    world.failpoints.set_quiet(true);
    world.plan.forced_failpoints.iter().for_each(|name| world.failpoints.unforce(name));
    for (id, host) in world.hosts() {
        world.resume(id);
        host.disk.heal();
        host.disk.set_size(None);
        host.clock.reset_skew();
        world.start(id);
    }
    world.record_event("healed", None, "");
}

/// Waits until the cluster has converged and no transaction is open.
///
/// # Errors
/// Fails if that takes more than a minute.
pub async fn wait_for_convergence(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let Some(reason) = convergence_problem(world, client).await else { return Ok(()) };
        run_status::set_waiting_for(&reason);
        if Instant::now() > deadline {
            return Err(RunError::new(
                "liveness",
                format!("not converged after {RECOVERY_TIMEOUT:?}: {reason}"),
            ));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn convergence_problem(world: &Arc<World>, client: &Client) -> Option<String> {
    let admin = client.admin();
    let config = match admin.query(None).await {
        Ok(response) => response.config.unwrap_or_default(),
        Err(error) => return Some(format!("the controller is unavailable: {error}")),
    };
    let registry = match admin.registry().await {
        Ok(registry) => registry,
        Err(error) => return Some(format!("the controller is unavailable: {error}")),
    };
    let views = observe::poll_nodes(world, Digests::Compute);
    liveness::convergence_problems(&views, &config, &registry)
        .or_else(|| liveness::unfinished_migration(&views))
        .or_else(|| liveness::unfinished_transaction(world))
}

/// Checks that every shard accepts a write.
pub(crate) async fn write_to_every_shard(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    let space_known_at = Instant::now() + DISK_REPORT_DELAY_MAX;
    for shard in 0..world.shards() {
        let key = liveness::key_in_shard("last-", shard, world.shards());
        let client = client.with_timeout(Duration::from_secs(20));
        let mut written = client.put(key.clone(), "last").await;
        if written.as_ref().is_err_and(|error| error.kind() == ErrorKind::Refused(Code::DiskFull)) {
            sleep_until(space_known_at).await;
            written = client.put(key, "last").await;
        }
        written.map_err(|error| {
            RunError::new("liveness", format!("the final write to shard {shard} failed: {error}"))
        })?;
    }
    Ok(())
}

fn finish(world: &Arc<World>, healed_ns: Option<u64>) -> RunOutcome {
    run_status::enter_phase("checks");
    let mut lines = world.history.take();
    final_checks::excuse_dropped_events(world, &mut lines);
    let history: Vec<Operation> = lines.iter().filter_map(as_operation).collect();
    let faults: Vec<Fault> = lines.iter().filter_map(as_fault).collect();
    if !world.was_reset() {
        count_jobs(world);
    }
    for violation in final_checks::check(world, &lines, &history, &faults, healed_ns) {
        world.report_violation(violation);
    }
    if healed_ns.is_some() {
        idle_checks::check_availability(world, &lines);
    }
    run_status::panic_violations(world.stopwatch.now_ns())
        .into_iter()
        .for_each(|panic| world.report_violation(panic));
    lines.extend(world.history.take());
    let counts = world.counts();
    let simulated = world.trace.started().elapsed();
    let at_ns = world.stopwatch.now_ns();
    lines.push(HistoryLine::End(RunEnd { at_ns, healed_ns, counts: counts.clone() }));
    let violations = lines.iter().filter_map(as_violation).collect();
    for operation in &history {
        world.trace.record(operation);
    }
    for line in &lines {
        match line {
            HistoryLine::Txn(txn) => world.trace.record(txn),
            HistoryLine::Watch(record) => world.trace.record(record),
            _ => {}
        }
    }
    RunOutcome { lines, violations, hash: world.trace.hash(), simulated, counts }
}

/// Counts the controller's migration jobs by state and error code, and records a violation for each job that
/// failed with `freeze_broken`.
fn count_jobs(world: &World) {
    let views = observe::poll_nodes(world, Digests::Skip);
    let jobs = views.iter().flat_map(|view| view.replicas.iter().flatten()).map(|replica| &replica.jobs);
    // Use the replica with the most jobs, because a restarted one may be behind.
    for job in jobs.max_by_key(|jobs| jobs.len()).into_iter().flatten() {
        world.count(&format!("job_{}", job.state), 1);
        if !job.code.is_empty() {
            world.count(&format!("job_{}", job.code), 1);
        }
        if job.code == "freeze_broken" {
            // The simulation never thaws a group manually, and no run is long enough for a freeze lease to
            // expire.
            world.record_violation(
                "dump-consistency",
                format!("migration {} failed because a group did not stay frozen", job.id),
            );
        }
        if job.epoch > 1 {
            world.count("job_taken_over", 1);
        }
    }
}

fn as_operation(line: &HistoryLine) -> Option<Operation> {
    match line {
        HistoryLine::Op(operation) => Some(operation.clone()),
        _ => None,
    }
}

fn as_fault(line: &HistoryLine) -> Option<Fault> {
    match line {
        HistoryLine::Fault(fault) => Some(fault.clone()),
        _ => None,
    }
}

fn as_violation(line: &HistoryLine) -> Option<Violation> {
    match line {
        HistoryLine::Violation(violation) => Some(violation.clone()),
        _ => None,
    }
}
