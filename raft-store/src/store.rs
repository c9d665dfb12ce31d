//! A node's data directory: its identity, the Raft log shared by all its groups, and each replica's data.
//!
//! ```text
//!   DIR/LOCK             locked while a process uses the directory
//!   DIR/identity         format version, cluster id, node id and disk id; written once
//!   DIR/log/             the log database; sideloaded SSTs are in log/tables/
//!   DIR/mark             the sync marker: the last log batch known to be fsynced
//!   DIR/reserve          the ballast: disk space that is kept for when the file system is full
//!   DIR/data/g1-i1-m3/   one replica's data database and snapshots
//! ```
//!
//! Only an empty directory becomes a data directory (see `new_dir`). It is filled in the order `log`, `mark`,
//! `identity`, `data`. A creation that was interrupted before `identity` starts over.
//!
//! Opening compares the recovered log with the sync marker. This distinguishes a torn write at the tail,
//! which was never acknowledged, from the loss of fsynced data, which makes the node unsafe to start.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::memory::MemoryBudget;
use flotilla_env::{Clock, Environment};
use flotilla_types::{ClusterId, DiskId, NodeId, WriteOp};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::blocking::blocking;
use crate::clock_jump::JumpDetector;
use crate::disk::{Disk, RocksDisk, RocksOptions};
use crate::error::StoreError;
use crate::files::{FileLock, FileSystem, OsFileSystem, create_dir_durably, sync_parent_dir, write_durably};
use crate::group::disk_space::DeadDataEstimator;
use crate::group::heartbeat;
use crate::group::hibernation::HibernatingGroups;
use crate::group::linger::NodeLinger;
use crate::group::progress::ProgressMonitor;
use crate::group::step_down;
use crate::ids::ReplicaId;
use crate::log::engine::LogEngine;
use crate::log::keys::LogKey;
use crate::log::record::{BatchSequence, FormatVersion, ReplicaTombstone, decode_record, encode_record};
use crate::log::sync_marker::SyncMarker;
use crate::log::writer::{LogWriter, LogWriterMode};
use crate::log_size::LogSize;
use crate::new_dir;
use crate::space::{DiskSpace, SpaceLimits};
use crate::state::dir::ReplicaDir;
use crate::transport::peer_client::{NodeAddresses, PeerStreams};
use flotilla_env::RateLimiter;

/// The only data format that this build reads and writes. Earlier formats were never released.
const FORMAT_VERSION: u32 = 14;
const IDENTITY_FILE: &str = "identity";
/// Holds one subdirectory per replica.
const DATA_DIR: &str = "data";
/// The longest time that the rate limiter may delay a snapshot chunk. It must stay below the receiver's chunk
/// timeout.
const SNAPSHOT_CHUNK_WAIT_MAX: Duration = Duration::from_secs(3);

/// For how long [`Store::recent_directory_bytes`] reuses a measurement.
const DIRECTORY_SIZE_AGE_MAX: Duration = Duration::from_secs(10);

/// Options for [`Store::open`].
#[derive(Clone)]
pub struct StoreOptions {
    /// The data directory. It is created if it does not exist.
    pub dir: PathBuf,
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The id of this node.
    pub node: NodeId,
    /// The storage backend. Defaults to [`RocksDisk`] with default options.
    pub disk: Arc<dyn Disk>,
    /// Whether the log writer runs as a thread (production) or as a task (simulation).
    pub writer_mode: LogWriterMode,
    /// The ballast and the watermarks. Defaults to `None`, which neither measures space nor keeps a ballast.
    pub space_limits: Option<SpaceLimits>,
}

impl StoreOptions {
    /// Returns the production options: RocksDB in `dir`, with a log writer thread.
    pub fn new(dir: impl Into<PathBuf>, cluster: ClusterId, node: NodeId) -> Self {
        let disk = Arc::new(RocksDisk::new(&RocksOptions::default()));
        Self { dir: dir.into(), cluster, node, disk, writer_mode: LogWriterMode::Thread, space_limits: None }
    }
}

/// The contents of a data directory's `identity` file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskIdentity {
    /// The cluster that the directory belongs to.
    pub cluster: ClusterId,
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// A random id chosen when the directory is created. A wiped directory gets a new one.
    pub disk: DiskId,
}

/// The on-disk encoding of [`DiskIdentity`].
#[derive(Clone, PartialEq, prost::Message)]
struct StoredIdentity {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(fixed64, tag = "2")]
    cluster_high: u64,
    #[prost(fixed64, tag = "3")]
    cluster_low: u64,
    #[prost(uint64, tag = "4")]
    node: u64,
    #[prost(fixed64, tag = "5")]
    disk: u64,
}

/// When [`Store::compact_log`] compacts the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogCompaction {
    /// Only if that frees enough space.
    IfWorthwhile,
    /// Always, even if that needs the ballast.
    Forced,
}

/// A node's open data directory, shared by all of the node's groups.
pub struct Store {
    dir: PathBuf,
    identity: DiskIdentity,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) space: Arc<DiskSpace>,
    // Field order is drop order: the writer stops before the log closes, and the lock is released last.
    pub(crate) writer: Arc<LogWriter>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) snapshot_limiter: RateLimiter,
    pub(crate) addresses: Arc<NodeAddresses>,
    pub(crate) streams: Arc<PeerStreams>,
    pub(crate) hibernating_groups: Arc<HibernatingGroups>,
    pub(crate) progress: Arc<ProgressMonitor>,
    pub(crate) linger: Arc<NodeLinger>,
    pub(crate) slow_nodes: Mutex<BTreeSet<NodeId>>,
    /// The origin of the node-wide heartbeat ticks.
    pub(crate) heartbeat_origin: Instant,
    clock: Arc<dyn Clock>,
    clock_jumps: JumpDetector,
    open_replicas: Mutex<BTreeSet<ReplicaId>>,
    /// Kept here, so that a replica that is reopened still knows what has been deleted.
    pub(crate) dead_data: Mutex<BTreeMap<ReplicaId, Arc<Mutex<DeadDataEstimator>>>>,
    pub(crate) log_size: Arc<LogSize>,
    /// The longest snapshot interval that the size of the disk allows.
    pub(crate) snapshot_log_bytes_max: usize,
    memory: MemoryBudget,
    /// The time and the result of the last [`Store::directory_bytes`].
    directory_size: Mutex<Option<(Instant, u64)>>,
    _lock: FileLock,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("dir", &self.dir)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.close();
    }
}

impl Store {
    /// Opens and locks the data directory, initializing it if it is missing or empty.
    ///
    /// # Errors
    /// - [`StoreError::NotEmpty`] if it is not a data directory and holds other files.
    /// - [`StoreError::Locked`] if another process uses the directory.
    /// - [`StoreError::IdentityMismatch`] if it belongs to another cluster or node.
    /// - [`StoreError::UnsupportedFormat`] if it has another format version.
    /// - [`StoreError::LogCorrupted`] or [`StoreError::Corrupt`] if fsynced data is lost or damaged.
    /// - [`StoreError::Io`] if a file in it is not writable, if hard links fail, or on any other I/O failure.
    pub fn open(options: StoreOptions, env: &Environment) -> Result<Arc<Self>, StoreError> {
        let dir = options.dir.clone();
        let failed = |what: &str| {
            let what = format!("{what} {}", dir.display());
            move |source| StoreError::io(what, source)
        };
        let files = options.disk.files();
        create_dir_durably(files, &dir).map_err(failed("create data directory"))?;
        let check_usable = || files.check_data_dir(&dir).map_err(failed("use data directory"));
        // Check before locking, so that not even the lock file is left in a foreign directory.
        if read_identity(files, &dir).map_err(|error| check_usable().err().unwrap_or(error))?.is_none() {
            new_dir::check_unused(files, &dir)?;
        }
        check_usable()?;
        let lock = lock_dir(files, &dir)?;
        let identity = match read_identity(files, &dir)? {
            Some(identity) => check_identity(&dir, identity, &options)?,
            None => create_identity(&dir, &options, DiskId(env.random.next_u64()))?,
        };
        new_dir::finish(files, &dir);
        let snapshot_log_bytes_max = crate::space::log_buffer_bytes_max(files, &dir) / 4;
        let space = Arc::new(DiskSpace::open(options.disk.clone(), &dir, options.space_limits));
        let (log, marker, sequence) = open_log(&dir, &*options.disk)?;
        let writer = LogWriter::start(
            log.clone(),
            marker,
            sequence,
            options.writer_mode,
            &options.disk,
            space.clone(),
            env,
        )
        .map_err(failed("start the log writer for"))?;
        let data = dir.join(DATA_DIR);
        files.create_private_dir(&data).map_err(failed("create the replicas' directory in"))?;
        sync_parent_dir(files, &data).map_err(failed("sync"))?;
        space.refresh();
        Ok(Arc::new(Self {
            dir,
            identity,
            disk: options.disk,
            space,
            writer: Arc::new(writer),
            log,
            snapshot_limiter: RateLimiter::new(0).with_max_wait(SNAPSHOT_CHUNK_WAIT_MAX),
            addresses: Arc::default(),
            streams: Arc::default(),
            hibernating_groups: Arc::default(),
            progress: Arc::default(),
            linger: Arc::new(NodeLinger::new(Instant::now())),
            heartbeat_origin: heartbeat_origin(&*env.clock),
            clock: env.clock.clone(),
            clock_jumps: JumpDetector::new(env.clock.now_ms()),
            open_replicas: Mutex::default(),
            dead_data: Mutex::default(),
            log_size: Arc::default(),
            snapshot_log_bytes_max,
            memory: env.memory.clone(),
            slow_nodes: Mutex::default(),
            directory_size: Mutex::default(),
            _lock: lock,
        }))
    }

    /// Limits the total rate at which this node's replicas send snapshots. 0 means unlimited.
    pub fn set_snapshot_rate_limit(&self, bytes_per_second: u64) {
        self.snapshot_limiter.set_rate(bytes_per_second);
    }

    /// Returns the node's memory budget.
    pub fn memory(&self) -> &MemoryBudget {
        &self.memory
    }

    /// Returns the size of the Raft log's write queue.
    pub fn log_queue_bytes(&self) -> usize {
        self.writer.queued_bytes()
    }

    /// Limits the memory of the Raft log: the size of the write queue at which leaders refuse proposals, and
    /// the size of each replica's entry cache.
    pub fn set_log_memory_limits(&self, queue_bytes: usize, entry_cache_bytes: usize) {
        self.writer.set_memory_limits(queue_bytes, entry_cache_bytes);
    }

    /// Records the current addresses of other nodes. They take precedence over the addresses stored in each
    /// group's Raft membership.
    pub fn update_addresses(&self, addresses: impl IntoIterator<Item = (NodeId, String)>) {
        self.addresses.write().extend(addresses);
    }

    /// Returns the data directory's identity.
    pub fn identity(&self) -> &DiskIdentity {
        &self.identity
    }

    /// Reads the identity in `dir` without locking or opening the directory. Returns `None` if it has not
    /// been initialized.
    ///
    /// # Errors
    /// [`StoreError::Io`], [`StoreError::Corrupt`] or [`StoreError::UnsupportedFormat`] if the identity file
    /// is unreadable, is damaged or has another format version.
    pub fn peek_identity(dir: &Path) -> Result<Option<DiskIdentity>, StoreError> {
        read_identity(&OsFileSystem, dir)
    }

    /// Returns the number of replicas that have a directory in `dir`, without locking or opening it.
    pub fn count_replica_dirs(disk: &dyn Disk, dir: &Path) -> usize {
        let entries = disk.files().list(&dir.join(DATA_DIR)).unwrap_or_default();
        entries.iter().filter(|entry| entry.name.parse::<ReplicaId>().is_ok()).count()
    }

    /// Returns the replicas that are registered in the log: created on this disk and not destroyed.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the log cannot be scanned.
    pub fn replicas(&self) -> Result<Vec<ReplicaId>, StoreError> {
        let (start, end) = LogKey::state_range();
        let mut found = Vec::new();
        let scan = self.log.scan(&start, &end, &mut |key, _| {
            if let Some(LogKey::State(replica)) = LogKey::decode(key) {
                found.push(replica);
            }
            Ok(true)
        });
        scan.map_err(|source| StoreError::io("list the replicas in the log", source))?;
        Ok(found)
    }

    /// Returns [`Store::replicas`] plus any replica that has a subdirectory of `data` but no record in the
    /// log. Such an orphan cannot be opened, only destroyed.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the directory cannot be listed or the log cannot be scanned.
    pub fn replicas_on_disk(&self) -> Result<BTreeSet<ReplicaId>, StoreError> {
        let data = self.dir.join(DATA_DIR);
        let listed = blocking(|| self.disk.files().list(&data));
        let listed = listed.map_err(|source| StoreError::io(format!("list {}", data.display()), source))?;
        Ok(listed.iter().filter_map(|entry| entry.name.parse().ok()).chain(self.replicas()?).collect())
    }

    /// Returns whether the log has a tombstone for `replica`, in which case it can never be recreated.
    ///
    /// The tombstone is authoritative. Any other membership information may predate the removal, including
    /// the caller's own cached topology after a power failure.
    ///
    /// # Errors
    /// [`StoreError::Io`] or [`StoreError::Corrupt`] if the tombstone cannot be read or decoded.
    pub fn is_destroyed(&self, replica: ReplicaId) -> Result<bool, StoreError> {
        let key = LogKey::Tombstone(replica).encode();
        let stored = self.log.get(&key).and_then(|stored| match stored {
            Some(stored) => decode_record::<ReplicaTombstone>(&key, &stored).map(|_| true),
            None => Ok(false),
        });
        let name = || format!("the tombstone of replica {replica}");
        stored.map_err(|error| StoreError::from_io(name(), error).node_wide())
    }

    /// Deletes a replica's data and log entries, and writes a tombstone for it. The replica must be shut
    /// down. This is irreversible, because member ids are never reused.
    ///
    /// # Errors
    /// [`StoreError::AlreadyOpen`] if the replica is open. [`StoreError::Io`] if its directory cannot be
    /// removed or the log write fails.
    pub async fn destroy_replica(self: &Arc<Self>, replica: ReplicaId) -> Result<(), StoreError> {
        // Hold the claim throughout, so that the half-deleted replica cannot be opened.
        let _claim = self.claim(replica)?;
        let failed = |source| StoreError::io(format!("destroy replica {replica}"), source);
        // Delete the data durably first. After a crash in between, the log still lists the replica, so the
        // deletion can be retried.
        let path = self.replica_path(replica);
        let removed = blocking(|| match self.disk.files().remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => sync_parent_dir(self.disk.files(), &path),
        });
        removed.map_err(failed)?;
        self.dead_data.lock().remove(&replica);
        let entries = LogKey::entry_ranges(replica);
        let tombstone_key = LogKey::Tombstone(replica).encode();
        let value = encode_record(&tombstone_key, &ReplicaTombstone {});
        let mut ops = vec![
            WriteOp::Put { key: tombstone_key.into(), value },
            WriteOp::Delete { key: LogKey::State(replica).encode().into() },
        ];
        let delete_range =
            |(start, end): (Vec<u8>, Vec<u8>)| WriteOp::DeleteRange { start: start.into(), end: end.into() };
        ops.extend(entries.map(delete_range));
        self.writer.write(ops).await.map_err(failed)
    }

    /// Returns the state of the log database, or zeros if the disk has stalled. May block on the disk.
    pub fn log_stats(&self) -> crate::DatabaseStats {
        if self.progress.is_disk_stuck() {
            return crate::DatabaseStats::default();
        }
        blocking(|| self.log.stats())
    }

    /// Returns the latencies and counters of all of the node's groups.
    pub fn metrics(&self) -> &crate::StoreMetrics {
        &self.writer.metrics
    }

    /// Returns the total size of the files in the data directory, without the ballast. Walks the whole
    /// directory tree.
    pub fn directory_bytes(&self) -> u64 {
        let walk = || self.disk.files().tree_bytes(&self.dir).saturating_sub(self.space.ballast_bytes());
        let bytes = blocking(walk);
        *self.directory_size.lock() = Some((Instant::now(), bytes));
        bytes
    }

    /// Like [`Store::directory_bytes`], but returns its last result if that is less than 10 seconds old or
    /// the disk has stalled.
    pub fn recent_directory_bytes(&self) -> u64 {
        if self.progress.is_disk_stuck() {
            return self.directory_size.lock().map_or(0, |(_, bytes)| bytes);
        }
        let recent = self.directory_size.lock().filter(|(at, _)| at.elapsed() < DIRECTORY_SIZE_AGE_MAX);
        recent.map_or_else(|| self.directory_bytes(), |(_, bytes)| bytes)
    }

    /// Returns the size of the Raft log's files, and of each replica's. Walks their directory trees.
    pub fn log_and_replica_bytes(&self) -> (u64, Vec<(ReplicaId, u64)>) {
        let files = self.disk.files();
        blocking(|| {
            let entries = files.list(&self.dir.join(DATA_DIR)).unwrap_or_default();
            let replicas = entries.iter().filter_map(|entry| entry.name.parse().ok());
            let sizes = replicas.map(|replica| (replica, files.tree_bytes(&self.replica_path(replica))));
            (files.tree_bytes(&self.dir.join("log")), sizes.collect())
        })
    }

    /// Returns the tracker of the file system's free space.
    pub fn space(&self) -> &DiskSpace {
        &self.space
    }

    /// Gives back the space of purged log entries. Must not run concurrently with itself.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the log cannot be written.
    pub async fn compact_log(&self, compaction: LogCompaction) -> Result<(), StoreError> {
        let force = compaction == LogCompaction::Forced;
        let failed = |source| StoreError::io("compact the Raft log", source);
        if force {
            // Wait for the purges in the queue.
            self.writer.write(Vec::new()).await.map_err(failed)?;
        }
        let can_write = |bytes| {
            if force { self.space.can_write_with_ballast(bytes) } else { self.space.can_write(bytes) }
        };
        blocking(|| self.log.compact(force, &can_write)).map_err(failed)
    }

    /// Returns a function that identifies the log write in progress, if any. While it returns the same
    /// number, the disk has made no progress. It never blocks, and does not keep the store open.
    pub fn log_write_in_flight(&self) -> impl Fn() -> Option<u64> + Send + use<> {
        self.writer.write_in_flight()
    }

    /// Starts a thread that fsyncs a few bytes every two seconds, so that an idle node notices a hung disk.
    /// Returns a function like that of [`Store::log_write_in_flight`] for those writes.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start_disk_probe(&self) -> io::Result<impl Fn() -> Option<u64> + Send + use<>> {
        let dirs = ["log", DATA_DIR].map(|name| self.dir.join(name));
        crate::disk_probe::start(&self.progress, self.writer.metrics.clone(), dirs)?;
        let monitor = Arc::downgrade(&self.progress);
        Ok(move || monitor.upgrade()?.probe_in_flight())
    }

    /// Returns the age of the disk probe in flight, or zero if there is none.
    pub fn disk_probe_age(&self) -> Duration {
        self.progress.probe_age()
    }

    /// Returns how long the latest writes to the Raft log took.
    pub fn log_latency(&self) -> crate::LogLatency {
        self.metrics().recent_writes.latency()
    }

    /// Measures the link to one node that shares a group with this one, unless all were measured recently.
    pub async fn measure_next_link(&self) {
        let replicas = self.progress.replicas();
        let peers = replicas.into_iter().flat_map(|it| step_down::other_voters(&it.raft, &it.peers));
        self.streams.probes.measure_next(peers.map(|it| (it.peer.node, it)).collect()).await;
    }

    /// Returns the results of [`Store::measure_next_link`] for the nodes that answered: the time to send them
    /// 32 KiB and get the reply.
    pub fn link_delays(&self) -> BTreeMap<NodeId, Duration> {
        self.streams.probes.delays()
    }

    /// Sets the nodes to which [`crate::Group::transfer_leader_to_best`] transfers only as a last resort.
    pub fn set_slow_nodes(&self, nodes: BTreeSet<NodeId>) {
        *self.slow_nodes.lock() = nodes;
    }

    /// Returns whether a log write has failed. No replica of this node can make progress after that, until
    /// the store is reopened.
    pub fn is_poisoned(&self) -> bool {
        self.writer.is_poisoned()
    }

    /// Waits until [`Store::is_poisoned`] and returns the reason. An idle replica does not write, so it would
    /// not notice the failure by itself.
    pub async fn poisoned(&self) -> String {
        self.writer.poisoned().await
    }

    /// Returns the node-wide heartbeat tick closest to `wait` from now. Periodic work scheduled for that
    /// instant causes no extra wake-up on an idle node.
    pub fn aligned_deadline(&self, wait: Duration) -> Instant {
        heartbeat::aligned_deadline(self.heartbeat_origin, wait)
    }

    /// Returns the node's wall clock, in milliseconds since the Unix epoch.
    pub fn clock_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Like [`Self::clock_ms`], but returns `None` for a minute after the clock is seen to have jumped
    /// forward. Call it every few seconds, so that this minute starts soon after the jump.
    pub fn trusted_clock_ms(&self) -> Option<u64> {
        Some(self.clock_ms()).filter(|now_ms| self.clock_jumps.is_trusted(*now_ms))
    }

    /// Returns the storage backend.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Makes a write of the log that lacks disk space fail from now on. Call it before the groups are shut
    /// down, because a group cannot stop while it waits for its vote to be written.
    pub fn stop_waiting_for_space(&self) {
        self.writer.stop_waiting_for_space();
    }

    /// Writes all queued operations and stops the log writer. Shut the groups down first.
    pub fn close(&self) {
        self.writer.close();
    }

    pub(crate) fn open_replica_count(&self) -> usize {
        self.open_replicas.lock().len()
    }

    pub(crate) fn replica_path(&self, replica: ReplicaId) -> PathBuf {
        self.dir.join(DATA_DIR).join(replica.to_string())
    }

    /// Returns whether the replica has a data database on this disk.
    pub(crate) fn has_data(&self, replica: ReplicaId) -> bool {
        ReplicaDir::exists(self.disk.files(), &self.replica_path(replica))
    }

    /// Claims exclusive use of a replica, in order to open or destroy it.
    pub(crate) fn claim(self: &Arc<Self>, replica: ReplicaId) -> Result<ReplicaClaim, StoreError> {
        match self.open_replicas.lock().insert(replica) {
            true => Ok(ReplicaClaim { store: self.clone(), replica }),
            false => Err(StoreError::AlreadyOpen(replica)),
        }
    }
}

/// Exclusive use of a replica within this process. Released on drop.
pub(crate) struct ReplicaClaim {
    store: Arc<Store>,
    replica: ReplicaId,
}

impl Drop for ReplicaClaim {
    fn drop(&mut self) {
        self.store.open_replicas.lock().remove(&self.replica);
    }
}

/// Returns the origin of the heartbeat ticks. It is derived from the wall clock, so all nodes on a host wake
/// at the same instants and reply to each other without another wake-up.
fn heartbeat_origin(clock: &dyn Clock) -> Instant {
    // Take the wall clock modulo ten default intervals, a period that many other intervals also divide.
    let elapsed = clock.now_ms() % (10 * heartbeat::IDLE_INTERVAL.as_millis() as u64);
    let now = Instant::now();
    let elapsed = Duration::from_millis(elapsed);
    now.checked_sub(elapsed).unwrap_or(now)
}

fn lock_dir(files: &dyn FileSystem, dir: &Path) -> Result<FileLock, StoreError> {
    let path = dir.join("LOCK");
    let held = files.lock(&path);
    let held = held.map_err(|source| StoreError::io(format!("lock {}", path.display()), source))?;
    held.ok_or_else(|| StoreError::Locked { dir: dir.to_owned() })
}

fn read_identity(files: &dyn FileSystem, dir: &Path) -> Result<Option<DiskIdentity>, StoreError> {
    let path = dir.join(IDENTITY_FILE);
    let corrupt = |error| StoreError::from_io(path.display(), error).node_wide();
    let stored = match files.read(&path) {
        Ok(bytes) => Bytes::from(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StoreError::io(format!("read {}", path.display()), source)),
    };
    let stored: StoredIdentity = decode_record(IDENTITY_FILE.as_bytes(), &stored).map_err(corrupt)?;
    if stored.format != FORMAT_VERSION {
        return Err(StoreError::UnsupportedFormat {
            dir: dir.to_owned(),
            found: stored.format,
            supported: FORMAT_VERSION,
        });
    }
    Ok(Some(DiskIdentity {
        cluster: ClusterId(u128::from(stored.cluster_high) << 64 | u128::from(stored.cluster_low)),
        node: NodeId(stored.node),
        disk: DiskId(stored.disk),
    }))
}

fn check_identity(
    dir: &Path,
    found: DiskIdentity,
    options: &StoreOptions,
) -> Result<DiskIdentity, StoreError> {
    if (found.cluster, found.node) == (options.cluster, options.node) {
        return Ok(found);
    }
    let name = |cluster, node| format!("node {node} of cluster {cluster}");
    Err(StoreError::IdentityMismatch {
        dir: dir.to_owned(),
        found: name(found.cluster, found.node),
        expected: name(options.cluster, options.node),
    })
}

fn create_identity(dir: &Path, options: &StoreOptions, disk: DiskId) -> Result<DiskIdentity, StoreError> {
    let files = options.disk.files();
    new_dir::begin(files, dir)
        .map_err(|source| StoreError::io(format!("write to {}", dir.display()), source))?;
    if files.is_dir(&dir.join("log")) {
        files
            .remove_dir_all(&dir.join("log"))
            .map_err(|source| StoreError::io("remove a partially created log", source))?;
    }
    let failed = |what: &'static str| {
        move |source| StoreError::io(format!("create {what} in {}", dir.display()), source)
    };
    options
        .disk
        .open_log(&dir.join("log"))
        .and_then(|log| write_format_version(&*log, FORMAT_VERSION))
        .map_err(failed("the Raft log"))?;
    drop(SyncMarker::create(files, &dir.join("mark")).map_err(failed("the sync marker"))?);
    let identity = DiskIdentity { cluster: options.cluster, node: options.node, disk };
    write_identity(files, dir, identity).map_err(failed("the identity file"))?;
    Ok(identity)
}

fn write_identity(files: &dyn FileSystem, dir: &Path, identity: DiskIdentity) -> io::Result<()> {
    let stored = StoredIdentity {
        format: FORMAT_VERSION,
        cluster_high: (identity.cluster.0 >> 64) as u64,
        cluster_low: identity.cluster.0 as u64,
        node: identity.node.get(),
        disk: identity.disk.get(),
    };
    write_durably(files, &dir.join(IDENTITY_FILE), &encode_record(IDENTITY_FILE.as_bytes(), &stored))
}

fn write_format_version(log: &dyn LogEngine, version: u32) -> io::Result<()> {
    let mut batch = flotilla_types::WriteBatch::default();
    let key = LogKey::Format.encode();
    let value = encode_record(&key, &FormatVersion { version });
    batch.put(key, value);
    log.write(batch)
}

type OpenLog = (Arc<dyn LogEngine>, SyncMarker, u64);

/// Opens the log and checks against the sync marker that no fsynced batch was lost. Also returns the sequence
/// number of the last recovered batch.
fn open_log(dir: &Path, disk: &dyn Disk) -> Result<OpenLog, StoreError> {
    let path = dir.join("log");
    let corrupt = |error: io::Error| {
        StoreError::from_io(format!("the Raft log in {}", path.display()), error).node_wide()
    };
    // The sync marker is created before the identity, so a missing marker is corruption.
    let marker_failed = |error: io::Error| {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => io::ErrorKind::InvalidData,
            kind => kind,
        };
        StoreError::from_io(format!("the sync marker in {}", dir.display()), io::Error::new(kind, error))
            .node_wide()
    };
    let (marker, synced) = SyncMarker::open(disk.files(), &dir.join("mark")).map_err(marker_failed)?;
    let log = disk.open_log(&path).map_err(corrupt)?;
    let key = LogKey::Format.encode();
    let format = log.get(&key).map_err(corrupt)?;
    let sequence_key = LogKey::BatchSequence.encode();
    let sequence = log.get(&sequence_key).map_err(corrupt)?;
    let recovered = match sequence {
        Some(stored) => decode_record::<BatchSequence>(&sequence_key, &stored).map_err(corrupt)?.number,
        None => 0,
    };
    let version =
        format.map(|stored| decode_record::<FormatVersion>(&key, &stored)).transpose().map_err(corrupt)?;
    let Some(FormatVersion { version }) = version.filter(|_| recovered >= synced) else {
        return Err(StoreError::LogCorrupted { dir: path.clone(), recovered, synced });
    };
    match version {
        FORMAT_VERSION => {
            marker.repair(recovered).map_err(marker_failed)?;
            Ok((log, marker, recovered))
        }
        found => Err(StoreError::UnsupportedFormat { dir: path.clone(), found, supported: FORMAT_VERSION }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Unsupported format versions, each with the advice that its error must contain.
    const UNSUPPORTED_FORMATS: [(u32, &str); 2] =
        [(FORMAT_VERSION - 1, "dump"), (FORMAT_VERSION + 1, "newer version")];

    fn assert_refused(options: StoreOptions, format: u32, advice: &str) {
        let error = Store::open(options, &Environment::real()).expect_err("another format");
        assert!(
            matches!(
                error,
                StoreError::UnsupportedFormat { found, supported: FORMAT_VERSION, .. } if found == format
            ),
            "{error}"
        );
        assert!(error.to_string().contains(advice), "{error}");
    }

    #[test]
    fn directory_of_another_format_is_refused_and_left_unchanged() {
        for (format, advice) in UNSUPPORTED_FORMATS {
            let dir = tempfile::tempdir().expect("temporary directory");
            let other = StoredIdentity { format, node: 1, disk: 5, ..StoredIdentity::default() };
            let other = encode_record(IDENTITY_FILE.as_bytes(), &other);
            std::fs::write(dir.path().join(IDENTITY_FILE), &other).expect("write");
            assert_refused(StoreOptions::new(dir.path(), ClusterId(0), NodeId(1)), format, advice);
            assert_eq!(std::fs::read(dir.path().join(IDENTITY_FILE)).expect("read"), other);
            assert!(!dir.path().join("log").exists() && !dir.path().join("data").exists());
        }
    }

    #[test]
    fn log_of_another_format_is_refused() {
        for (version, advice) in UNSUPPORTED_FORMATS {
            let dir = tempfile::tempdir().expect("temporary directory");
            let options = StoreOptions::new(dir.path(), ClusterId(7), NodeId(1));
            create_identity(dir.path(), &options, DiskId(5)).expect("a new directory");
            let log = options.disk.open_log(&dir.path().join("log")).expect("its log");
            write_format_version(&*log, version).expect("write");
            drop(log);
            assert_refused(options, version, advice);
        }
    }
}
