//! The way back: the machines lose everything, another cluster is born on them, and the last dump is restored into it, under
//! faults of the network, the object store and the nodes that drive it. What the cluster then holds must be the dump.
//!
//! ```text
//!   the dump of the last migration --> begin_anew: bare machines, another cluster, other shards and groups
//!      --> faults: ask a node for the restore, kill it on the way, ask another one --> heal --> it must arrive
//!      --> every row of every leader's export, against the dump's (I11) --> the cluster takes writes
//! ```
//!
//! The first cluster's history is over by then: nothing of the second goes into it.
//!
//! Does not check: sessions (they may be in several shards here), a cluster in use that refuses, a restore that nobody finishes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{ByteString, NodeView};
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::RowKind;
use flotilla_types::{EngineError, GroupId, Reader};
use flotilla_workload::{WorkloadContext, has_short_ttl};
use tokio::time::{Instant, sleep, timeout};

use crate::migration_workload::{self, read_dump};
use crate::net::{HostId, address};
use crate::run::{RunError, bootstrap, heal, wait_for_convergence, write_to_every_shard};
use crate::world::World;
use crate::{observe, run_status};
use flotilla_env::Rng;

/// The number of the client that asks.
const CLIENT_NUMBER: u64 = 960;
/// How long the healed cluster may take to hold the dump.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a node may be silent before another one is asked.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two nodes that are asked.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// The rows of a cluster: the number of the write that left each, and its value.
type Rows = BTreeMap<ByteString, (u64, ByteString)>;

/// Everything is lost, and the last dump comes back. Nothing happens where there is none.
pub async fn wipe_and_restore(world: &Arc<World>, context: &WorkloadContext) -> Result<(), RunError> {
    let Some((url, dump)) = last_dump(world) else { return Ok(()) };
    run_status::enter_phase("restore");
    let rng = world.rng.fork("restore", 0);
    world.reset_cluster(u32::try_from(rng.one_of(&[1, 2, 3, 5, 8])).unwrap_or(1));
    world.host_ids().into_iter().for_each(|id| world.start(id));
    let groups = usize::try_from(rng.range(1, world.plan.groups.len() as u64)).unwrap_or(1);
    let client = bootstrap(world, context, groups).await?;
    let mut workload =
        RestoreWorkload { world: world.clone(), env: world.client_env(CLIENT_NUMBER), rng, url };
    if !world.plan.classes.is_empty() {
        workload.run_with_faults().await;
        heal(world);
    }
    workload.run_to_completion().await.map_err(|reason| RunError::new("liveness", reason))?;
    wait_for_convergence(world, &client).await?;
    if let Some(mismatch) = find_mismatch(world, &dump) {
        world.record_violation(
            "dump-consistency",
            format!("after the restore of migration {}: {mismatch}", dump.migration),
        );
    }
    world.count("dumps_restored", 1);
    world.count("rows_restored", dump.rows.len() as u64);
    write_to_every_shard(world, &client).await?;
    wait_for_convergence(world, &client).await
}

/// The dump of the last migration that was done, and where it is.
fn last_dump(world: &World) -> Option<(String, DumpContents)> {
    let migrations = world.migrations.lock().clone();
    let last = migrations.iter().rev().find(|migration| migration.done_ns.is_some())?;
    // What cannot be read back is a violation of its own, later.
    let dump = read_dump(world, last, world.stopwatch.now_ns())?.ok()?;
    Some((migration_workload::url(&last.prefix), dump))
}

/// Whoever asks for the restore.
struct RestoreWorkload {
    world: Arc<World>,
    env: Environment,
    rng: Rng,
    url: String,
}

/// What became of a restore at one node.
enum RestoreOutcome {
    /// It is there.
    Done,
    /// It failed there, or broke off.
    Failed(String),
}

impl RestoreWorkload {
    /// Asks one node after the other; those that drive are killed on the way, some times.
    async fn run_with_faults(&mut self) {
        let plan = &self.world.plan;
        self.world.net.set_link_faults(plan.link_faults.clone());
        self.world.store.set_faults(plan.store_faults.clone());
        self.world
            .failpoints
            .set_quiet(plan.classes.iter().all(|class| *class != crate::plan::FaultClass::Failpoints));
        for _ in 0..self.rng.range(1, 3) {
            let node = self.random_node();
            let kill_after = self.rng.millis(0, self.rng.one_of(&[50, 500, 3_000]));
            let ended = timeout(kill_after, self.restore_via(node)).await;
            let Err(_) = ended else { continue };
            self.kill(node).await;
        }
    }

    async fn kill(&self, node: HostId) {
        // In the middle of whatever is being written.
        if self.rng.permille(300) {
            self.world.host(node).disk.fence_after(self.rng.range(0, 40));
            sleep(self.rng.millis(1, 100)).await;
        }
        if self.world.crash(node, self.rng.permille(500)) {
            self.world.count("drivers_killed", 1);
        }
        sleep(self.rng.millis(20, 3_000)).await;
        self.world.start(node);
    }

    /// In a healed world it must arrive.
    async fn run_to_completion(&self) -> Result<(), String> {
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        loop {
            let node = self.random_node();
            let reason = match self.restore_via(node).await {
                RestoreOutcome::Done => return Ok(()),
                RestoreOutcome::Failed(reason) => reason,
            };
            self.world.record_event("restore_not_yet", Some(node), &reason);
            if Instant::now() > deadline {
                return Err(format!("the restore does not arrive: {reason}"));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn random_node(&self) -> HostId {
        self.rng.one_of(&self.world.host_ids())
    }

    /// Asks one node, and hears it out.
    async fn restore_via(&self, node: HostId) -> RestoreOutcome {
        let request = RunRequest { url: self.url.clone(), ..RunRequest::default() };
        let service = match self.env.network.connect(&address(node), ConnectionClass::Client) {
            Ok(service) => service,
            Err(error) => return RestoreOutcome::Failed(error.to_string()),
        };
        let mut grpc = RestoreServiceClient::new(service);
        let mut stream = match timeout(PROGRESS_TIMEOUT, grpc.run(request)).await {
            Ok(Ok(opened)) => opened.into_inner(),
            Ok(Err(status)) => return RestoreOutcome::Failed(status.message().to_owned()),
            Err(_) => return RestoreOutcome::Failed("no answer".to_owned()),
        };
        let mut last = RestoreProgress::default();
        loop {
            match timeout(PROGRESS_TIMEOUT, stream.message()).await {
                Ok(Ok(Some(step))) => last = step,
                Ok(Ok(None)) if last.done => return RestoreOutcome::Done,
                Ok(Ok(None)) if !last.failure.is_empty() => return RestoreOutcome::Failed(last.failure),
                Ok(Ok(None)) => return RestoreOutcome::Failed("it broke off".to_owned()),
                Ok(Err(status)) => return RestoreOutcome::Failed(status.message().to_owned()),
                Err(_) => return RestoreOutcome::Failed(format!("silent in {}", last.phase)),
            }
        }
    }
}

/// What the cluster holds that the dump does not, or the other way round.
fn find_mismatch(world: &World, dump: &DumpContents) -> Option<String> {
    let views = observe::poll_nodes(world, false);
    let actual = match read_all_rows(world, &views) {
        Ok(actual) => actual,
        Err(reason) => return Some(reason),
    };
    // What had only a short time to live may have expired since.
    let mut long_lived = dump.rows.iter().filter(|(_, (_, value))| !has_short_ttl(value));
    let lost = long_lived.find(|(key, row)| actual.get(*key) != Some(row));
    let lost = lost.map(|(key, row)| format!("{key} is {:?} and not {row:?}", actual.get(key)));
    let extra = || actual.keys().find(|key| !dump.rows.contains_key(*key));
    lost.or_else(|| extra().map(|key| format!("{key} is there, and not in the dump")))
}

/// Every row of every shard, as a dump would have it, from the leaders.
fn read_all_rows(world: &World, views: &[NodeView]) -> Result<Rows, String> {
    let mut rows = Rows::new();
    let mut shards = 0;
    for (gid, _) in &world.plan.groups {
        let Some((node, _)) = observe::find_leader(views, *gid) else { continue };
        let group = world.host(node).with_node(|node| node.replicas().shard_group(GroupId(*gid))).flatten();
        let Some(group) = group else { continue };
        let checkpoint = group.export_checkpoint().map_err(|error| error.to_string())?;
        let read = checkpoint.read(|state_machine, reader| export(state_machine, reader, &mut rows));
        shards += read.map_err(|error| error.to_string())?;
    }
    match shards == world.shards() {
        true => Ok(rows),
        false => Err(format!("{shards} of {} shards are served", world.shards())),
    }
}

fn export(state_machine: &ShardKv, reader: &dyn Reader, rows: &mut Rows) -> Result<u32, EngineError> {
    let mut shards = 0;
    for exported in state_machine.exportable_shards() {
        shards += 1;
        for row in state_machine.export(reader, exported.shard, b"", b"") {
            let row = row?;
            if row.kind == RowKind::Data {
                rows.insert(ByteString(row.key), (row.version, ByteString(row.value)));
            }
        }
    }
    Ok(shards)
}
