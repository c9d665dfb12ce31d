//! The set-up of scripted tests: a simulated cluster without random faults, which a test drives step by step.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, Registry};
use flotilla_cloud_migration::{BackupSchedule, JobState, JobTarget};
use flotilla_env::net::GrpcService;
use flotilla_node::NodeSettings;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::freeze_service_client::FreezeServiceClient;
use flotilla_proto::freeze_v1::{CutRequest, FreezeRequest, cut_request};
use flotilla_proto::kv_v1::Code;
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::freeze::Freeze;
use flotilla_sim::migration_workload::{MigrationWorkload, url};
use flotilla_sim::net::{HostId, connect, peer_address};
use flotilla_sim::plan::{Overrides, SimPlan};
use flotilla_sim::schedule_workload::{self, controller_state};
use flotilla_sim::trace::Trace;
use flotilla_sim::world::World;
use flotilla_sim::{observe, run};
use flotilla_types::GroupId;
use tokio::time::{Instant, sleep, timeout};

pub const SECOND: Duration = Duration::from_secs(1);
/// How long a script waits for a condition.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The id of [`freeze`]. It is above those of the backups that a script takes.
pub const FREEZE_ID: u64 = 1000;

/// Returns a plan without faults, with the controller on nodes 1 to 3 and an fsync of 1 ms. The node settings
/// are the defaults, except that leaders stay where they are.
pub fn plan(nodes: u64, shards: u32, groups: Vec<(u64, Vec<HostId>)>) -> SimPlan {
    let base = SimPlan::from_seed(1, &Overrides { no_faults: true, ..Overrides::default() });
    let settings = NodeSettings { balance_leaders_after_ms: 0, ..NodeSettings::default() };
    SimPlan { nodes, controllers: 3, shards, groups, settings, sync_ms: (1, 1), ..base }
}

/// Returns a world whose nodes are all down. Call it in a runtime with paused time.
pub fn new_world(plan: SimPlan) -> Arc<World> {
    let world = World::new(plan, Trace::new(None).expect("no trace file"));
    tokio::spawn(world.net.clone().keep_alive());
    world
}

/// Starts all nodes, and returns a client once all of the plan's groups have joined.
pub async fn start_cluster(world: &Arc<World>) -> Client {
    world.start_all();
    Box::pin(run::join_initial_groups(world, &world.workload_context(), usize::MAX)).await
}

/// Runs `script` in simulated time, in a world whose nodes are all down.
pub fn with_world(plan: SimPlan, script: impl AsyncFnOnce(Arc<World>)) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(Box::pin(async { script(new_world(plan)).await }));
}

/// Runs `script` once all nodes have started and all of the plan's groups have joined.
pub fn with_cluster(plan: SimPlan, script: impl AsyncFnOnce(Arc<World>, Client)) {
    with_world(plan, async |world| {
        let client = start_cluster(&world).await;
        Box::pin(script(world, client)).await;
    });
}

/// Waits until the replicas agree and no move, backup or transaction is unfinished.
pub async fn converge(world: &Arc<World>, client: &Client) {
    let converged = Box::pin(run::wait_for_convergence(world, client)).await;
    converged.unwrap_or_else(|error| panic!("{}", error.message));
}

/// Returns the node that leads a group. Panics if there is none.
pub fn leader(world: &World, gid: u64) -> HostId {
    observe::leader(world, gid).expect("a leader")
}

/// Makes `node` the leader of a group.
pub async fn place_leader(world: &World, client: &Client, gid: u64, node: HostId) {
    for _ in 0..10 {
        if observe::leader(world, gid) == Some(node) {
            return;
        }
        // A group that has just joined may refuse the transfer.
        drop(client.admin().transfer_leader(GroupId(gid), node).await);
        sleep(Duration::from_secs(2)).await;
    }
    panic!("node {node} did not become the leader of group {gid}");
}

/// Returns the number of requests and replies of the RPC `method` so far.
pub fn messages(world: &World, method: &str) -> u64 {
    world.net.messages.totals().get(method).map_or(0, |traffic| traffic.messages)
}

/// Silently drops everything between the hosts of `side` and those of `other`.
pub fn separate(world: &World, side: &[HostId], other: &[HostId]) {
    for (a, b) in side.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))).filter(|(a, b)| a != b) {
        world.net.block(a, b);
        world.net.block(b, a);
    }
}

/// Polls `condition` until it returns a value.
pub async fn wait_until<T>(description: &str, condition: impl Fn() -> Option<T>) -> T {
    poll_every(Duration::from_millis(20), description, condition).await
}

/// Like [`wait_until`], for a script that must act within `interval` of the condition becoming true.
pub async fn poll_every<T>(interval: Duration, description: &str, condition: impl Fn() -> Option<T>) -> T {
    let poll = async {
        loop {
            match condition() {
                Some(found) => return found,
                None => sleep(interval).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, poll).await.unwrap_or_else(|_| panic!("timed out waiting until {description}"))
}

/// Waits for up to `limit` until the registry `is_done`, and returns it.
pub async fn wait_for_registry(
    client: &Client,
    limit: Duration,
    is_done: impl Fn(&Registry) -> bool,
) -> Registry {
    let deadline = Instant::now() + limit;
    loop {
        let registry = client.admin().registry().await.expect("the registry");
        if is_done(&registry) {
            return registry;
        }
        assert!(Instant::now() < deadline, "{registry:?}\n{:?}", client.admin().scheduler_status().await);
        sleep(Duration::from_millis(200)).await;
    }
}

/// Starts a continuous backup that keeps one base, and waits for its first base.
pub async fn start_continuous_backup(
    world: &Arc<World>,
    prefix: &str,
    base_interval_ms: u64,
    point_interval_ms: u64,
) {
    let schedule = BackupSchedule {
        target: Some(JobTarget { url: url(prefix), ..JobTarget::default() }),
        interval_ms: base_interval_ms,
        keep: 1,
        point_interval_ms,
        ..BackupSchedule::default()
    };
    let backups = MigrationWorkload::new(world.clone());
    schedule_workload::set(&backups, 1, Some(schedule)).await.expect("a schedule");
    wait_until("the first base", || controller_state(world).0.chain.filter(|chain| chain.base != 0)).await;
}

/// Waits until the backup `id` is in `state`.
pub async fn wait_for_state(backups: &MigrationWorkload, id: u64, state: JobState) {
    let started = Instant::now();
    while backups.get_job(id).await.is_none_or(|job| job.state() != state) {
        assert!(started.elapsed() < WAIT_TIMEOUT, "the job did not reach the state {state}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the replica that leads a shard group.
pub fn leader_replica(world: &World, gid: u64) -> Group<ShardKv> {
    let replica = world.host(leader(world, gid)).with_node(|node| node.replicas().shard_group(GroupId(gid)));
    replica.flatten().expect("the leader has a replica")
}

/// Returns a client for the steps of a freeze or a cut at the leader of a group.
pub fn freeze_service(world: &World, gid: u64) -> FreezeServiceClient<GrpcService> {
    FreezeServiceClient::new(connect(&world.client_env(1), &peer_address(leader(world, gid))))
}

/// Sends a step of a freeze to the leader of a group, as the owner of a backup would. It must succeed.
pub async fn freeze_step(world: &World, gid: u64, step: Step) {
    let response = Box::pin(freeze_service(world, gid).step(FreezeRequest { gid, step: Some(step) })).await;
    let response = response.expect("a response").into_inner();
    assert_eq!(response.code(), Code::Ok, "{}", response.message);
}

/// Sends a step of a cut to the leader of a group, and returns whether it succeeded.
pub async fn cut_step(world: &World, gid: u64, step: cut_request::Step) -> bool {
    let response = Box::pin(freeze_service(world, gid).cut(CutRequest { gid, step: Some(step) })).await;
    response.expect("a response").into_inner().refusal.is_none()
}

/// Freezes a group at config 1, without a backup. It then refuses writes at once.
pub async fn freeze(world: &World, gid: u64, lease: Duration) {
    let lease_ms = lease.as_millis() as u64;
    let step = Freeze { freeze: FREEZE_ID, migration: FREEZE_ID, config: 1, lease_ms, ..Freeze::default() };
    freeze_step(world, gid, Step::Freeze(step)).await;
}
