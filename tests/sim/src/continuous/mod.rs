//! A run with a continuous backup and two clusters, which share only the bucket. Each has its own nemesis.
//!
//! ```text
//!   source: clients, transactions, moves --> bucket: chains, retention --> target: other shards and groups
//!                                            (chain_log)                   (driver)
//! ```
//!
//! The driver opens the target in one of three ways, beginning while the faults last. After a restore or
//! a promotion, the target must hold exactly the keys of its point. After a cutover, the clients go on in the
//! target by themselves (`followed`), the source must accept no write, and the source's last writes must
//! have no effect when sent to the target, which must go on with the backups.
//! Otherwise the healed source must add points, and must stop archiving when its schedule is removed.
//!
//! In a fourth scenario, the target stays a standby until the source is lost, while a cluster with the
//! source's id tries to write to the same prefix (`impostor`).
//!
//! Not covered: encryption, clock resets, recoveries, and a cutover's refusal of conflicting users.

mod archiver_faults;
pub(crate) mod chain_log;
mod driver;
pub(crate) mod followed;
mod impostor;

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{Event, HistoryLine, Violation};
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_client::Client;
use flotilla_cloud_migration::{BackupSchedule, CutoverState, JobOptions, JobTarget};
use flotilla_env::Rng;
use flotilla_types::GroupId;
use flotilla_workload::{
    AdminWorkload, HistorySink as _, TxnWorkload, Workload, WorkloadContext, WorkloadOptions, final_reads,
};
use futures::future::OptionFuture;
use tokio::time::{Instant, sleep, timeout};

use self::chain_log::PointId;
use self::driver::Driver;
use self::impostor::Impostor;
use crate::etcd::Keyspaces;
use crate::migration_workload::{MigrationWorkload, unlimited_options, url};
use crate::plan::SimPlan;
use crate::queues::{self, Queues};
use crate::run::{self, RunError, heal, wait_for_convergence};
use crate::schedule_workload::{self, controller_state};
use crate::user_workload::UserWorkload;
use crate::world::World;
use crate::{nemesis, restore_workload, run_status, stale_replay};

/// The name under which violations are reported.
const CHECKER: &str = "continuous-backup";
/// The key prefix of the schedule.
const PREFIX: &str = "live/";
/// How long each step may take once the faults are healed.
const TIME_LIMIT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of the source's last writes that are sent to the target after a cutover.
const REPLAYED_WRITES: usize = 100;

/// How the target cluster is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Scenario {
    /// It restores a random point in time.
    Restore,
    /// It follows the backup as a standby, and is promoted.
    Promote,
    /// It follows the backup as a standby, and the source is cut over to it.
    Cutover,
    /// It follows the backup as a standby, and is promoted after the source is lost. Meanwhile, a cluster
    /// with the source's id tries to write to the backup, and at last takes it over.
    Impostor,
}

impl Scenario {
    /// Returns a scenario for one seed in eight.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let index = Rng::new(seed).fork("continuous backup", 0).index(40);
        let impostor = Rng::new(seed).fork("namesake", 0).permille(28).then_some(Self::Impostor);
        [Self::Restore, Self::Promote, Self::Cutover, Self::Cutover].get(index).copied().or(impostor)
    }
}

/// One of the two clusters.
struct Cluster {
    world: Arc<World>,
    client: Client,
}

/// Runs all phases after the bootstrap of the source, and returns the time of healing.
pub(crate) async fn run(
    world: &Arc<World>,
    context: &WorkloadContext,
    client: Client,
    scenario: Scenario,
) -> Result<u64, RunError> {
    let observer = world.clone();
    world
        .object_store
        .on_change(move |bucket, cluster| observer.chains.lock().observe(&observer, bucket, cluster == 0));
    if world.plan.forbids_deletion {
        world.object_store.forbid_deletion();
    }
    let impostor = match scenario {
        Scenario::Impostor => Some(Box::pin(Impostor::start(world)).await?),
        _ => None,
    };
    let target = world.second_cluster(target_plan(&world.plan));
    let _tasks = run::spawn_background_tasks(&target);
    let phases = async {
        target.start_all();
        // The operator's client does not follow the cutover.
        let source = Cluster { world: world.clone(), client: client.admin().client().clone() };
        let client = Box::pin(run::bootstrap(&target, &target.workload_context(), usize::MAX)).await?;
        let target = Cluster { world: target.clone(), client };
        Box::pin(run_phases(&source, &target, impostor.as_ref(), context, scenario)).await
    };
    let result = Box::pin(phases).await;
    merge_history(world, &target, "target");
    impostor.iter().for_each(|impostor| merge_history(world, impostor.world(), "impostor"));
    world.count("writes_retried_after_cutover", target.counts().get("late_writes").copied().unwrap_or(0));
    result
}

/// Adds the violations and events of `other`, which is called `name`, to the history of `world`.
fn merge_history(world: &World, other: &World, name: &str) {
    for line in other.history.take() {
        match line {
            HistoryLine::Violation(it) => {
                world.report_violation(Violation { message: format!("in the {name}: {}", it.message), ..it });
            }
            HistoryLine::Event(it) => {
                world.history.put(HistoryLine::Event(Event { name: format!("{name}_{}", it.name), ..it }));
            }
            HistoryLine::Fault(_) => world.count(&format!("{name}_faults"), 1),
            _ => {}
        }
    }
}

fn target_plan(source: &SimPlan) -> SimPlan {
    let rng = Rng::new(source.seed).fork("target plan", 0);
    let groups: Vec<_> = (1..=rng.range(1, 2)).map(|gid| (gid, vec![1, 2, 3])).collect();
    SimPlan {
        seed: rng.next_u64(),
        nodes: 3,
        initial_groups: groups.len(),
        groups,
        shards: rng.one_of(&[1, 2, 3, 5, 8]) as u32,
        disk_loss_host: rng.range(1, 3),
        ..source.clone()
    }
}

fn random_schedule(rng: &Rng) -> BackupSchedule {
    let options = unlimited_options(rng);
    BackupSchedule {
        target: Some(JobTarget { url: url(PREFIX), ..JobTarget::default() }),
        // With tiny files or a long freeze, the clients would spend most of the run waiting for dumps.
        options: Some(JobOptions { keep_objects: false, file_bytes: 0, freeze_until: 0, ..options }),
        interval_ms: rng.one_of(&[2_000, 5_000, 30_000]),
        keep: rng.one_of(&[1, 1, 2]) as u32,
        point_interval_ms: rng.one_of(&[100, 300, 1_000]),
        backlog_bytes: rng.one_of(&[0, 0, 5_000, 50_000]),
        ..BackupSchedule::default()
    }
}

async fn run_phases(
    source: &Cluster,
    target: &Cluster,
    impostor: Option<&Impostor>,
    context: &WorkloadContext,
    scenario: Scenario,
) -> Result<u64, RunError> {
    let world = &source.world;
    let plan = &world.plan;
    let rng = world.rng.fork("continuous backup", 0);
    run_status::enter_phase("safety");
    stale_replay::capture_writes(world);
    let workload =
        Workload::start(WorkloadOptions { clients: plan.clients, ..plan.workload.clone() }, context);
    let mut txns = TxnWorkload::start(plan.txn_options(), context);
    let users = UserWorkload::start(world, &source.client);
    let mut queues = Box::pin(Queues::create(world)).await?;
    let successor = (scenario == Scenario::Cutover).then_some(&target.world);
    let mut keyspaces = Box::pin(Keyspaces::create(world, successor)).await?;
    let schedule = random_schedule(&rng);
    // Under heavy faults no dump succeeds, so most runs take their first base before them. An impostor
    // that came first would be the rightful writer.
    if rng.permille(800) || impostor.is_some() {
        set_schedule(world, &rng, Some(BackupSchedule { backlog_bytes: 0, ..schedule.clone() })).await?;
        wait_until(world, "the first base", || newest_point(world).is_some()).await?;
    }
    set_schedule(world, &rng, Some(schedule.clone())).await?;
    queues.start();
    keyspaces.start(plan.fault_duration + run::FULL_LOAD_DURATION);
    let admins = AdminWorkload::start(run::admin_options(plan), context);
    let faults = async {
        let deadline = Instant::now() + plan.fault_duration;
        let interference = OptionFuture::from(impostor.map(|it| Box::pin(it.interfere_until(deadline))));
        tokio::join!(
            nemesis::run(world.clone(), deadline),
            nemesis::run(target.world.clone(), deadline),
            archiver_faults::inject(world, deadline),
            interference
        );
        run_status::enter_phase("healing");
        heal(world);
        heal(&target.world);
        let healed_ns = world.stopwatch.now_ns();
        workload.throttle_after(run::FULL_LOAD_DURATION, run::THROTTLED_RATE);
        txns.throttle_after(run::FULL_LOAD_DURATION, run::THROTTLED_TXN_RATE);
        in_time(world, "the admin calls", admins.stop()).await?;
        // A small backlog or a short retention can keep the target from ever catching up.
        let generous = BackupSchedule { backlog_bytes: 0, interval_ms: 30_000, ..schedule };
        set_schedule(world, &rng, Some(generous)).await?;
        Ok::<_, RunError>(healed_ns)
    };
    let driver = Driver::new(source, target);
    let (healed_ns, point) = tokio::join!(Box::pin(faults), Box::pin(driver.open_target(scenario)));
    let outcome = async {
        let Some(point) = point? else { return Box::pin(users.finish()).await.and(healed_ns) };
        match scenario {
            Scenario::Cutover => Box::pin(replay_writes(world, target, point)).await,
            _ => {
                let dump = Box::pin(compare_target(world, target, point)).await?;
                Box::pin(keyspaces.read_restored(&target.world, &dump)).await?;
            }
        }
        Box::pin(users.check_target(&target.world, &target.client, scenario)).await?;
        if scenario == Scenario::Promote && !plan.upgrade {
            let is_reported = || controller_state(world).0.open_promotion().is_some();
            wait_until(world, "the source's report of the promotion", is_reported).await?;
            world.count("promotions_reported", 1);
        }
        if scenario != Scenario::Cutover {
            Box::pin(end_backup(world, &rng)).await?;
        }
        healed_ns
    };
    // The clients stop even after a failure, because the checkers need the operations in flight.
    let outcome = Box::pin(outcome).await;
    let stop = async { tokio::join!(workload.stop(), txns.stop_writers(), keyspaces.stop_writers()).0 };
    let stats = in_time(world, "the client calls", stop).await?;
    world.count("acked", stats.ok);
    let healed_ns = outcome?;

    run_status::enter_phase("convergence");
    if scenario == Scenario::Cutover {
        Box::pin(end_successor_backup(world, &target.world, &rng)).await?;
    }
    Box::pin(wait_for_convergence(world, &source.client)).await?;
    if impostor.is_none() {
        Box::pin(check_serves(world, target)).await?;
    }
    let read = final_reads(context, run::FIRST_READER_CLIENT, stats.keys, TIME_LIMIT).await;
    read.map_err(|error| RunError::new("liveness", error))?;
    Box::pin(txns.finish(TIME_LIMIT)).await.map_err(|reason| RunError::new("liveness", reason))?;
    let serving = if scenario == Scenario::Cutover { &target.world } else { world };
    Box::pin(queues.finish(serving)).await?;
    Box::pin(keyspaces.finish(serving)).await?;
    if let Some(impostor) = impostor {
        Box::pin(impostor.outlive_source(&driver, target)).await?;
        Box::pin(check_serves(world, target)).await?;
    }
    Ok(healed_ns)
}

/// Checks that the open target converges, has whole collections and accepts writes.
async fn check_serves(source: &World, target: &Cluster) -> Result<(), RunError> {
    Box::pin(wait_for_convergence(&target.world, &target.client)).await?;
    source.count("pages_restored", Box::pin(queues::check_restored(&target.world)).await?);
    Box::pin(run::write_to_every_shard(&target.world, &target.client)).await
}

/// Checks that the target of a cutover continues the backups or reports that it has none, and then ends them.
async fn end_successor_backup(source: &World, target: &Arc<World>, rng: &Rng) -> Result<(), RunError> {
    let has_base = || controller_state(target).0.chain.is_some_and(|chain| chain.base != 0);
    let is_settled = || has_base() || controller_state(target).0.unscheduled_since_ms != 0;
    wait_until(target, "the first base after the cutover", is_settled).await?;
    source.count("successors_backed_up", u64::from(has_base()));
    set_schedule(target, rng, None).await
}

/// Checks that the target holds exactly `point`, and returns the point's contents.
async fn compare_target(source: &World, target: &Cluster, point: PointId) -> Result<DumpContents, RunError> {
    run_status::enter_phase("target checks");
    let dumps = source.chains.lock().dumps().map_err(|error| RunError::new(CHECKER, error))?;
    let unknown = || RunError::new(CHECKER, format!("the target is at point {point:?}, which has no base"));
    let dump = dumps.get(&point).ok_or_else(unknown)?;
    Box::pin(wait_for_convergence(&target.world, &target.client)).await?;
    source.count("rows_restored_from_points", dump.rows.len() as u64);
    if let Some(mismatch) = restore_workload::find_mismatch(&target.world, dump) {
        return Err(RunError::new(CHECKER, format!("the target differs from point {point:?}: {mismatch}")));
    }
    Ok(dump.clone())
}

/// Sends the source's last writes to the target again. The history checkers detect one that applies twice.
/// Clients rarely do so themselves, because the fenced source still answers their retries.
async fn replay_writes(source: &World, target: &Cluster, point: PointId) {
    run_status::enter_phase("target checks");
    source.chains.lock().set_cutover_point(point);
    let rng = target.world.rng.fork("retries", 0);
    for (sender, write) in (0..REPLAYED_WRITES).map_while(|_| source.net.writes.take_random(&rng)) {
        Box::pin(stale_replay::replay_write(&target.world, sender, write)).await;
    }
}

/// Checks that the source still adds points, and that it stops archiving without its schedule.
async fn end_backup(world: &Arc<World>, rng: &Rng) -> Result<(), RunError> {
    wait_for_points(world).await?;
    set_schedule(world, rng, None).await?;
    let is_archiving = |node: &flotilla_node::Node| {
        let mut groups = world.plan.groups.iter().filter_map(|it| node.replicas().shard_group(GroupId(it.0)));
        groups.any(|group| group.machine().archives().count() > 0)
    };
    let has_stopped = || world.hosts().all(|(_, host)| host.with_node(is_archiving) == Some(false));
    wait_until(world, "the end of archiving", has_stopped).await
}

/// Waits for a point that has every write so far.
async fn wait_for_points(world: &World) -> Result<(), RunError> {
    // The first of them may be from an earlier cut.
    for _ in 0..2 {
        let before = newest_point(world);
        wait_until(world, "a further point", || newest_point(world) > before).await?;
    }
    Ok(())
}

fn newest_point(world: &World) -> Option<PointId> {
    world.chains.lock().restorable().pop()
}

/// Retries until the controller accepts `schedule`, or a cutover has removed the schedule for good.
async fn set_schedule(
    world: &Arc<World>,
    rng: &Rng,
    schedule: Option<BackupSchedule>,
) -> Result<(), RunError> {
    let client = MigrationWorkload::new(world.clone());
    let retries = async {
        while schedule_workload::set(&client, rng.next_u64(), schedule.clone()).await.is_err()
            && controller_state(world).0.cutover_state() != CutoverState::Done
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    in_time(world, "a change of the schedule", Box::pin(retries)).await
}

async fn wait_until(world: &World, what: &str, is_met: impl Fn() -> bool) -> Result<(), RunError> {
    let polls = async {
        while !is_met() {
            sleep(POLL_INTERVAL).await;
        }
    };
    in_time(world, what, polls).await
}

async fn in_time<T>(world: &World, what: &str, step: impl Future<Output = T>) -> Result<T, RunError> {
    timeout(TIME_LIMIT, step).await.map_err(|_| {
        RunError::new("liveness", format!("timed out waiting for {what}: {:?}", controller_state(world).0))
    })
}
