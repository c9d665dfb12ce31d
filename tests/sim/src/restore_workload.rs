//! The restore phase. All hosts are wiped, a new cluster is bootstrapped on them, and the last dump is
//! restored into it under network, object store and node faults. The new cluster must then hold exactly the
//! dump's rows.
//!
//! ```text
//!   last dump --> World::reset_cluster: empty disks, a new cluster id, new shard and group counts
//!      --> with faults: request the restore from a node, kill that node, try another
//!      --> heal; the restore must complete
//!      --> compare every leader's rows with the dump --> write to every shard
//!      --> watches from before the restore must end with `Compacted`
//! ```
//!
//! Operations on the new cluster are not added to the history, which describes only the first cluster.
//!
//! Not checked: sessions (one may be restored into several shards), the refusal to restore into a non-empty
//! cluster, and abandoned restores.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::expiry::named_expiry_ms;
use flotilla_checker::history::{ByteString, NodeView};
use flotilla_checker::invariants::dump_consistency::{DumpContents, LOCK_KEY};
use flotilla_client::{Client, ClientError, ErrorKind, ScanRange, WatchCursor, WatchItem, WatchOptions};
use flotilla_env::Environment;
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::RowKind;
use flotilla_shardkv::export::ExportRow;
use flotilla_types::{EngineError, GroupId, Reader};
use flotilla_workload::{WorkloadContext, has_short_ttl};
use tokio::time::{Instant, sleep, timeout};

use crate::etcd::Keyspaces;
use crate::host::Crash;
use crate::migration_workload::{self, read_dump};
use crate::net::{HostId, address, connect};
use crate::observe::Digests;
use crate::queues::{self, may_be_garbage};
use crate::run::{RunError, bootstrap, heal, wait_for_convergence, write_to_every_shard};
use crate::world::World;
use crate::{observe, run_status};
use flotilla_env::Rng;

/// The client number of this workload.
const CLIENT_NUMBER: u64 = 960;
/// How long the healed cluster may take to complete the restore.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for progress from one node before trying another.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before trying another node.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// The version and value of every key.
type Rows = BTreeMap<ByteString, (u64, ByteString)>;

/// Wipes all hosts and restores the last dump. Does nothing if there is no dump.
pub(crate) async fn wipe_and_restore(
    world: &Arc<World>,
    context: &WorkloadContext,
    old: &Client,
    keyspaces: &Keyspaces,
) -> Result<(), RunError> {
    let Some((url, dump)) = last_dump(world) else { return Ok(()) };
    run_status::enter_phase("restore");
    let rng = world.rng.fork("restore", 0);
    let old_cursor = Box::pin(current_cursor(old)).await?;
    world.reset_cluster(u32::try_from(rng.one_of(&[1, 2, 3, 5, 8])).unwrap_or(1));
    world.start_all();
    let groups = usize::try_from(rng.range(1, world.plan.groups.len() as u64)).unwrap_or(1);
    let client = bootstrap(world, context, groups).await?;
    // This watch starts the feeds of the empty cluster. The restored rows have no events in them.
    let empty_cursor = Box::pin(current_cursor(&client)).await?;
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
    crate::clock_jump::reset_and_check(world, &client).await?;
    world.count("pages_restored", Box::pin(queues::check_restored(world)).await?);
    Box::pin(keyspaces.check_restored(&dump)).await?;
    world.count("dumps_restored", 1);
    world.count("rows_restored", dump.rows.len() as u64);
    write_to_every_shard(world, &client).await?;
    Box::pin(expect_compacted(&client, old_cursor, "of the old cluster")).await?;
    if !dump.rows.is_empty() {
        Box::pin(expect_compacted(&client, empty_cursor, "from before the restore")).await?;
    }
    wait_for_convergence(world, &client).await
}

/// Returns the cursor of a new watch of all keys.
async fn current_cursor(client: &Client) -> Result<Option<WatchCursor>, RunError> {
    match client.with_timeout(RESTORE_TIMEOUT).watch(ScanRange::All, WatchOptions::default()).await {
        Ok(watch) => Ok(watch.cursor()),
        Err(error) => Err(RunError::new("liveness", format!("a watch did not start: {error}"))),
    }
}

/// Checks that a watch from `cursor` ends with `Compacted`. `origin` describes the cursor.
async fn expect_compacted(
    client: &Client,
    cursor: Option<WatchCursor>,
    origin: &str,
) -> Result<(), RunError> {
    let end = async {
        let options = WatchOptions { from: cursor, ..WatchOptions::default() };
        let mut watch = client.watch(ScanRange::All, options).await?;
        watch.sync().await?;
        while !matches!(watch.next().await?, WatchItem::Synced) {}
        Ok::<_, ClientError>(())
    };
    match timeout(RESTORE_TIMEOUT, end).await {
        Ok(Err(error)) if error.kind() == ErrorKind::Compacted => Ok(()),
        other => {
            Err(RunError::new("watch", format!("a cursor {origin} gave {other:?} instead of Compacted")))
        }
    }
}

/// Returns the URL and contents of the last successful migration's dump.
pub fn last_dump(world: &World) -> Option<(String, DumpContents)> {
    let migrations = world.migrations.lock().clone();
    let last = migrations.iter().rev().find(|migration| migration.done_ns.is_some())?;
    // `final_checks` reports an unreadable dump.
    let dump = read_dump(world, last, world.stopwatch.now_ns())?.ok()?;
    Some((migration_workload::url(&last.prefix), dump))
}

/// The client that requests the restore.
struct RestoreWorkload {
    world: Arc<World>,
    env: Environment,
    rng: Rng,
    url: String,
}

impl RestoreWorkload {
    /// Makes one to three attempts under faults, killing the coordinating node after a random delay.
    async fn run_with_faults(&mut self) {
        let plan = &self.world.plan;
        self.world.net.set_link_faults(plan.link_faults.clone());
        self.world.object_store.set_faults(plan.object_store_faults.clone());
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
        // Crash in the middle of a sequence of disk operations.
        if self.rng.permille(300) {
            self.world.host(node).disk.detach_after(self.rng.range(0, 40));
            sleep(self.rng.millis(1, 100)).await;
        }
        if self.world.crash(node, Crash::random(&self.rng)) {
            self.world.count("drivers_killed", 1);
        }
        sleep(self.rng.millis(20, 3_000)).await;
        self.world.start(node);
    }

    /// Retries the restore on random nodes until it completes or `RESTORE_TIMEOUT` expires.
    async fn run_to_completion(&self) -> Result<(), String> {
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        loop {
            let node = self.random_node();
            let Err(reason) = self.restore_via(node).await else { return Ok(()) };
            self.world.record_event("restore_attempt_failed", Some(node), &reason);
            if Instant::now() > deadline {
                return Err(format!("the restore did not complete within {RESTORE_TIMEOUT:?}: {reason}"));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn random_node(&self) -> HostId {
        self.rng.one_of(&self.world.host_ids())
    }

    async fn restore_via(&self, node: HostId) -> Result<(), String> {
        let request = RunRequest { url: self.url.clone(), ..RunRequest::default() };
        request_restore(&self.env, node, request).await
    }
}

/// Sends `request` to `node` and reads its progress stream to the end.
///
/// # Errors
/// Describes why the restore failed or was interrupted.
pub async fn request_restore(env: &Environment, node: HostId, request: RunRequest) -> Result<(), String> {
    let mut grpc = RestoreServiceClient::new(connect(env, &address(node)));
    let opened = timeout(PROGRESS_TIMEOUT, grpc.run(request)).await.map_err(|_| "the request timed out")?;
    let mut stream = opened.map_err(|status| status.message().to_owned())?.into_inner();
    let mut last = RestoreProgress::default();
    loop {
        match timeout(PROGRESS_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(step))) => last = step,
            Ok(Ok(None)) if last.done => return Ok(()),
            Ok(Ok(None)) if !last.failure.is_empty() => return Err(last.failure),
            Ok(Ok(None)) => return Err("the stream ended early".to_owned()),
            Ok(Err(status)) => return Err(status.message().to_owned()),
            Err(_) => return Err(format!("no progress in phase {}", last.phase)),
        }
    }
}

/// Describes the first difference between the cluster's rows and the dump's.
pub fn find_mismatch(world: &World, dump: &DumpContents) -> Option<String> {
    let views = observe::poll_nodes(world, Digests::Skip);
    let actual = match read_all_rows(world, &views) {
        Ok(actual) => actual,
        Err(reason) => return Some(reason),
    };
    // Rows with a short TTL may have expired since the dump.
    let may_change = |key: &[u8]| may_be_garbage(key) || key == LOCK_KEY.as_bytes();
    let mut long_lived =
        dump.rows.iter().filter(|(key, (_, value))| !has_short_ttl(value) && !may_change(key.bytes()));
    let lost = long_lived.find(|(key, row)| actual.get(*key) != Some(row));
    let lost = lost.map(|(key, row)| format!("{key} is {:?} instead of {row:?}", actual.get(key)));
    let extra = || actual.keys().find(|key| !dump.rows.contains_key(*key) && !may_be_garbage(key.bytes()));
    lost.or_else(|| extra().map(|key| format!("{key} is in the cluster but not in the dump")))
}

/// Exports the rows of every shard from the group leaders.
pub(crate) fn read_all_rows(world: &World, views: &[NodeView]) -> Result<Rows, String> {
    let mut rows = Rows::new();
    let mut shards = 0;
    let mut wrong_expiries = Vec::new();
    for (gid, _) in &world.plan.groups {
        let Some((node, _)) = observe::find_leader(views, *gid) else { continue };
        let group = world.host(node).with_node(|node| node.replicas().shard_group(GroupId(*gid))).flatten();
        let Some(group) = group else { continue };
        let checkpoint = group.export_checkpoint().map_err(|error| error.to_string())?;
        let read = checkpoint
            .read(|state_machine, reader| export(state_machine, reader, &mut rows, &mut wrong_expiries));
        shards += read.map_err(|error| error.to_string())?;
    }
    // A clock reset moves expiry times earlier.
    if let Some(row) = wrong_expiries.first().filter(|_| !world.plan.clock_jumps) {
        return Err(format!("a row does not have the expiry time that its value names: {row:?}"));
    }
    match shards == world.shards() {
        true => Ok(rows),
        false => Err(format!("only {shards} of {} shards are served", world.shards())),
    }
}

fn export(
    state_machine: &ShardKv,
    reader: &dyn Reader,
    rows: &mut Rows,
    wrong_expiries: &mut Vec<ExportRow>,
) -> Result<u32, EngineError> {
    let mut shards = 0;
    for exported in state_machine.exportable_shards() {
        shards += 1;
        for row in state_machine.export(reader, exported.shard, b"", b"") {
            let row = row?;
            if row.kind == RowKind::Data {
                if named_expiry_ms(&row.value).is_some_and(|named| named != row.expires_at_ms) {
                    wrong_expiries.push(row.clone());
                }
                rows.insert(ByteString(row.key), (row.version, ByteString(row.value)));
            }
        }
    }
    Ok(shards)
}
