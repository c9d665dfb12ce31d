//! The upkeep of the node's disk: watches its free space, gives back the space of dead data, and scrubs.
//!
//! `flotilla_raft_store` has the mechanisms. This module runs them, for one replica at a time, and decides
//! what a shortage of space refuses:
//!
//! | pressure | refused | by |
//! |---|---|---|
//! | `Low` | chunks of incoming shards, batches of a restore | the group's leader |
//! | `Low` | dump files | the node that would stage them |
//! | `Low` | new replicas | the scheduler |
//! | `Full` | also clients' writes that add data | the group's leader |
//!
//! Reads, deletes, expiry and the controller's commands are never refused. Writes that lead to a removal but
//! take space first, such as a new TTL or the delivery of a stream's entry, are refused only once the replica
//! has used up its [allowance](Group::growth_on_full_disk). If a compaction will renew that, as it does
//! after new TTLs, the refusal is `OVERLOADED`, so that clients retry.

mod scrub;
pub mod stall;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_env::failpoints::{Failpoints, failpoint};
use flotilla_node_base::options::NodeSettings;
use flotilla_proto::kv_v1::{Code, CompactResponse, DiskStatus, Op, Reply, ShardPhase, Txn};
use flotilla_raft_store::{
    DiskPressure, Group, Growth, LogCompaction, ReplicaId, Store, StoreError, blocking,
};
use flotilla_shardkv::ShardKv;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;
use tracing::warn;

use self::scrub::Scrub;
use crate::replica::{HostedReplica, Replicas};

/// How often the free space is measured.
const MEASURE_INTERVAL: Duration = Duration::from_millis(600);
/// The same while writes could reach the watermarks within [`MEASURE_INTERVAL`].
const CLOSE_MEASURE_INTERVAL: Duration = Duration::from_millis(50);
/// How often the replicas are checked for dead data.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(5);
/// The same while the disk is full.
const FULL_RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two warnings that space cannot be reclaimed.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum time between two warnings about a slow disk.
const SLOW_DISK_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Runs the upkeep of the disk, and reports on it. Cheap to clone.
#[derive(Clone)]
pub struct DiskUpkeep {
    store: Arc<Store>,
    replicas: Replicas,
    scrub: Arc<Scrub>,
    /// Held while space is being reclaimed.
    reclaiming: Arc<Mutex<()>>,
    /// A single permit, held by a `Compact` request.
    requested: Arc<Semaphore>,
    /// The sum of the shard groups' [`Group::bytes_to_delete`] while the disk is full, or else 0.
    bytes_to_delete: Arc<AtomicU64>,
}

impl DiskUpkeep {
    pub(crate) fn new(store: Arc<Store>, replicas: Replicas, settings: &NodeSettings) -> Self {
        let scrub = Arc::new(Scrub::new(settings));
        let requested = Arc::new(Semaphore::new(1));
        Self {
            store,
            replicas,
            scrub,
            reclaiming: Arc::default(),
            requested,
            bytes_to_delete: Arc::default(),
        }
    }

    /// Spawns the background tasks.
    pub fn start(&self, spawner: &Spawner, faults: Failpoints) {
        spawner.spawn(measure(self.store.clone()));
        spawner.spawn(self.clone().reclaim(faults));
        spawner.spawn(self.scrub.clone().run(self.store.clone(), self.replicas.clone()));
    }

    /// Returns the latest measurement of the disk, and the progress of the scrub.
    pub fn status(&self) -> DiskStatus {
        let space = self.store.space();
        let report = space.report().unwrap_or_default();
        let state = match space.pressure() {
            DiskPressure::None => "ok",
            DiskPressure::Low => "low",
            DiskPressure::Full => "full",
        };
        let latency = self.store.log_latency();
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        DiskStatus {
            state: state.to_owned(),
            state_ms: millis(space.pressure_age()),
            stalled_ms: millis(latency.in_flight.max(self.store.disk_probe_age())),
            write_median_ms: latency.median.map(millis),
            total_bytes: report.total_bytes,
            free_bytes: report.free_bytes,
            reserved_bytes: report.ballast_bytes,
            free_bytes_min: report.free_bytes_min,
            shortfall_bytes: report.shortfall_bytes(),
            shortfall_inodes: report.shortfall_inodes(),
            delete_bytes: self.bytes_to_delete.load(Ordering::Relaxed).max(report.shortfall_bytes()),
            refused_snapshot_bytes: space.refused_snapshot_bytes().unwrap_or(0),
            scrub: Some(self.scrub.status()),
        }
    }

    /// Compacts the replica of `gid`, or all replicas, and then the Raft log.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no replica of `gid`, and `FailedPrecondition` if another request is
    /// running.
    pub async fn compact(&self, gid: Option<GroupId>) -> Result<CompactResponse, Status> {
        let node = self.store.identity().node;
        let mut replicas = self.replicas.all();
        replicas.retain(|(id, _)| gid.is_none_or(|gid| id.gid == gid));
        if let Some(gid) = gid.filter(|_| replicas.is_empty()) {
            return Err(Status::not_found(format!("node {node} has no open replica of group {gid}")));
        }
        let _permit = self.requested.try_acquire().map_err(|_| {
            Status::failed_precondition(format!(
                "node {node} is already compacting: retry when it has finished"
            ))
        })?;
        let before_bytes = self.store.directory_bytes();
        let _reclaiming = self.reclaiming.lock().await;
        let mut errors = Vec::new();
        for (_, hosted) in replicas {
            errors.extend(compact(&hosted).await.err());
        }
        errors.extend(self.store.compact_log(LogCompaction::Forced).await.err());
        Ok(CompactResponse {
            before_bytes,
            after_bytes: self.store.directory_bytes(),
            free_bytes: self.store.space().refresh().unwrap_or_default().free_bytes,
            errors: errors.iter().map(StoreError::to_string).collect(),
        })
    }

    /// Gives back the space of dead data until the node stops.
    async fn reclaim(self, faults: Failpoints) {
        let mut pressure = self.store.space().watch();
        let mut warned_at: Option<Instant> = None;
        // The states in which the previous pass has left nothing to reclaim.
        let mut checked = BTreeSet::new();
        loop {
            let is_full = || self.store.space().pressure() == DiskPressure::Full;
            let interval = if is_full() { FULL_RECLAIM_INTERVAL } else { RECLAIM_INTERVAL };
            let _ = timeout_at(self.store.aligned_deadline(interval), pressure.changed()).await;
            let _reclaiming = self.reclaiming.lock().await;
            let mut is_quiet = true;
            let mut errors = Vec::new();
            let mut unchanged = std::mem::take(&mut checked);
            if self.store.space().pressure() != DiskPressure::None {
                unchanged.clear();
                // This is the quickest way to free space, also for the compactions that follow.
                errors.extend(self.store.compact_log(LogCompaction::IfWorthwhile).await.err());
            }
            let running = self.replicas.all().into_iter().filter(|(_, hosted)| !hosted.has_stopped());
            // One blocking section covers all replicas, so that an unchanged one costs no thread switch.
            let states: Vec<_> =
                blocking(|| running.map(|(id, it)| (StoredState::of(id, &it), it)).collect());
            let to_delete = states.iter().filter_map(|(_, hosted)| match hosted {
                HostedReplica::Shards(group) if is_full() => Some(group.bytes_to_delete()),
                _ => None,
            });
            self.bytes_to_delete.store(to_delete.sum(), Ordering::Relaxed);
            for (state, hosted) in states {
                let reclaimed = match &hosted {
                    _ if faults.fires(failpoint::FORCED_COMPACTION) => compact(&hosted).await.map(|()| true),
                    _ if unchanged.contains(&state) => Ok(true),
                    HostedReplica::Controller(group) => group.reclaim_space().await,
                    HostedReplica::Shards(group) => group.reclaim_space().await,
                };
                match reclaimed {
                    Ok(true) if self.store.space().pressure() == DiskPressure::None => {
                        checked.insert(state);
                    }
                    Ok(was_quiet) => is_quiet &= was_quiet,
                    Err(StoreError::Stopped { .. }) => {}
                    Err(error) => errors.push(error),
                }
            }
            if is_quiet {
                errors.extend(self.store.compact_log(LogCompaction::IfWorthwhile).await.err());
            }
            if let Some(error) = errors.first()
                && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
            {
                warn!(%error, "cannot reclaim disk space; will retry");
                warned_at = Some(Instant::now());
            }
        }
    }
}

/// What changes when a replica gets dead data: by a write, a snapshot, or a flush or compaction of RocksDB.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StoredState {
    replica: ReplicaId,
    applied: Option<u64>,
    snapshot: Option<u64>,
    data_bytes: u64,
}

impl StoredState {
    fn of(replica: ReplicaId, hosted: &HostedReplica) -> Self {
        let status = match hosted {
            HostedReplica::Controller(group) => group.status(),
            HostedReplica::Shards(group) => group.status(),
        };
        let applied = status.raft_state.applied;
        let snapshot = status.snapshot;
        Self { replica, applied, snapshot, data_bytes: status.data_bytes }
    }
}

async fn compact(hosted: &HostedReplica) -> Result<(), StoreError> {
    match hosted {
        HostedReplica::Controller(group) => group.compact().await,
        HostedReplica::Shards(group) => group.compact().await,
    }
}

/// Keeps the store's measurement of the free space current, and logs a slow disk, until the node stops.
async fn measure(store: Arc<Store>) {
    let mut warned_at: Option<Instant> = None;
    loop {
        // The log writer reports only writes that take a second, which a steadily slow disk never reaches.
        if warned_at.is_none_or(|at| at.elapsed() >= SLOW_DISK_WARNING_INTERVAL)
            && let Some(median) = store.log_latency().median
            && median >= Duration::from_millis(flotilla_proto::kv_v1::SLOW_DISK_MS_MIN)
        {
            warn!(
                event = "disk_slow",
                "a write to the Raft log takes {} (median); check the disk and what else uses it",
                flotilla_proto::format::duration(median)
            );
            warned_at = Some(Instant::now());
        }
        let space = store.space();
        let is_close =
            space.refresh().is_some_and(|report| report.headroom_bytes() < 4 * report.free_bytes_min);
        if is_close {
            sleep(CLOSE_MEASURE_INTERVAL).await;
        } else {
            sleep_until(store.aligned_deadline(MEASURE_INTERVAL)).await;
        }
    }
}

/// Returns the refusal of `op`, which goes to `shard`, unless a full disk allows it. `disk_full` is the
/// group's [`write_refusal`].
pub fn op_refusal(group: &Group<ShardKv>, disk_full: &Reply, shard: ShardId, op: &Op) -> Option<Reply> {
    // A write to another shard must get its redirect, because that shard's owner may have space.
    let phase = group.machine().phase(shard);
    if !matches!(phase, ShardPhase::Serving | ShardPhase::Gcing | ShardPhase::BePulling) {
        return None;
    }
    if op.adds_data() {
        return Some(disk_full.clone());
    }
    let code = match op.may_grow().then(|| group.growth_on_full_disk())? {
        Growth::Allowed => return None,
        Growth::AfterCompaction => Code::Overloaded,
        Growth::Refused => disk_full.code(),
    };
    Some(Reply { code: code.into(), ..disk_full.clone() })
}

/// Like [`write_refusal`], for a group's part of a transaction in a cluster of `shards` shards. It returns
/// `None` if a full disk allows that part.
pub fn txn_refusal(group: &Group<ShardKv>, part: &Txn, shards: u32) -> Option<Reply> {
    let disk_full = write_refusal(group)?;
    let refusals =
        part.ops().filter_map(|op| op_refusal(group, &disk_full, shard_of_key(op.key()?, shards), op));
    // A retry helps only if it helps every operation.
    refusals.max_by_key(|refusal| refusal.code() == Code::DiskFull)
}

/// Returns the refusal of a client's write that adds data, if this replica leads a group with a full disk.
/// While the shortage may be transient, the refusal is `OVERLOADED`, so that clients retry.
pub fn write_refusal(group: &Group<ShardKv>) -> Option<Reply> {
    let full = group.node_under_disk_pressure(DiskPressure::Full)?;
    let (code, node) = match group.node_with_lasting_full_disk() {
        Some(node) => (Code::DiskFull, node),
        None => (Code::Overloaded, full),
    };
    let message = format!(
        "the disk of node {node} is nearly full (below disk-free-bytes-min, or short of inodes), so writes \
         that add data are refused: delete keys or free space on that disk; flotilla status shows how much"
    );
    refusal(group, message).map(|refusal| Reply { code: code.into(), ..refusal })
}

/// Returns the refusal of a shard's chunk or a restore's batch, if this replica leads a group with a disk
/// that is low on space.
pub fn bulk_refusal(group: &Group<ShardKv>) -> Option<Reply> {
    let node = group.node_under_disk_pressure(DiskPressure::Low)?;
    refusal(
        group,
        format!("the disk of node {node} is low on space: free some; flotilla status shows how much"),
    )
}

// Any other replica redirects to the leader as usual. A deposed leader may no longer be a member.
fn refusal(group: &Group<ShardKv>, message: String) -> Option<Reply> {
    let is_leader = group.is_leader() && group.leader().is_some();
    is_leader.then(|| Reply { gid: group.id().gid.get(), ..Reply::refused(Code::DiskFull, message) })
}
