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
//! * The directory: [`identity`], [`log`], [`replicas`], [`sizes`].
//! * What else the groups of a node share: [`clock`], [`links`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{Clock, Environment};
use flotilla_resources::RateLimiter;
use flotilla_resources::memory::MemoryBudget;
use flotilla_types::{ClusterId, DiskId, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock_jump::JumpDetector;
use crate::disk::{Disk, RocksDisk, RocksOptions};
use crate::error::StoreError;
use crate::files::{FileLock, FileSystem, create_dir_durably, sync_parent_dir};
use crate::group::disk_space::DeadDataEstimator;
use crate::group::hibernation::HibernatingGroups;
use crate::group::linger::NodeLinger;
use crate::group::progress::ProgressMonitor;
use crate::ids::ReplicaId;
use crate::log::engine::LogEngine;
use crate::log::writer::{LogWriter, LogWriterMode};
use crate::log_size::LogSize;
use crate::new_dir;
use crate::space::{DiskSpace, SpaceLimits};
use crate::transport::peer_client::{NodeAddresses, PeerStreams};

mod clock;
mod identity;
mod links;
mod log;
mod replicas;
mod sizes;

use clock::heartbeat_origin;
pub use identity::DiskIdentity;
use identity::{check_identity, create_identity, read_identity};
pub use log::LogCompaction;
use log::open_log;
pub(crate) use replicas::ReplicaClaim;

/// The only data format that this build reads and writes. Earlier formats were never released.
const FORMAT_VERSION: u32 = 14;
/// Holds one subdirectory per replica.
const DATA_DIR: &str = "data";
/// The longest time that the rate limiter may delay a snapshot chunk. It must stay below the receiver's chunk
/// timeout.
const SNAPSHOT_CHUNK_WAIT_MAX: Duration = Duration::from_secs(3);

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
            clock_jumps: JumpDetector::new(&*env.clock),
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

    /// Returns the node's memory budget.
    pub fn memory(&self) -> &MemoryBudget {
        &self.memory
    }

    /// Returns the latencies and counters of all of the node's groups.
    pub fn metrics(&self) -> &crate::StoreMetrics {
        &self.writer.metrics
    }

    /// Returns the tracker of the file system's free space.
    pub fn space(&self) -> &DiskSpace {
        &self.space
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

    /// Returns the storage backend.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Writes all queued operations and stops the log writer. Shut the groups down first.
    pub fn close(&self) {
        self.writer.close();
    }
}

fn lock_dir(files: &dyn FileSystem, dir: &Path) -> Result<FileLock, StoreError> {
    let path = dir.join("LOCK");
    let held = files.lock(&path);
    let held = held.map_err(|source| StoreError::io(format!("lock {}", path.display()), source))?;
    held.ok_or_else(|| StoreError::Locked { dir: dir.to_owned() })
}
