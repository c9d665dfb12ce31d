//! What a node has on disk, opened once: its identity, the log of all its groups, its replicas' directories.
//!
//! ```text
//!   DIR/LOCK         held while a process uses the directory
//!   DIR/identity     whose directory this is; written once
//!   DIR/log/         the log database, with the tables of its entries in tables/
//!   DIR/mark         how far the log was synced
//!   DIR/data/g1-i1-m3/   one replica's data
//! ```

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::{Clock, Environment};
use flotilla_types::{ClusterId, DiskId, NodeId, WriteOp};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::blocking::blocking;
use crate::disk::{Disk, RocksDisk, RocksOptions};
use crate::error::StoreError;
use crate::files::{
    FileLock, FileSystem, OsFileSystem, create_dir_durably, dir_size_bytes, sync_parent_dir, write_durably,
};
use crate::group::heartbeat;
use crate::ids::ReplicaId;
use crate::log::engine::LogEngine;
use crate::log::keys::LogKey;
use crate::log::record::{BatchSequence, FormatVersion, ReplicaTombstone, decode_record, encode_record};
use crate::log::sync_marker::SyncMarker;
use crate::log::writer::{LogWriter, LogWriterMode};
use crate::state::dir::ReplicaDir;
use crate::transport::coalesced_heartbeat::sender::HeartbeatSenders;
use crate::transport::peer_client::NodeAddresses;
use flotilla_env::RateLimiter;

/// The only data format that this build reads and writes. Formats 1 to 3 were never released.
const FORMAT_VERSION: u32 = 4;
const IDENTITY_FILE: &str = "identity";
/// The directory with one for each replica.
const DATA_DIR: &str = "data";
/// The longest wait of a snapshot chunk for the rate limiter. The receiver gives up on a stream that is silent for long.
const SNAPSHOT_CHUNK_WAIT_MAX: Duration = Duration::from_secs(3);

/// How to open a node's directory.
#[derive(Clone)]
pub struct StoreOptions {
    /// The directory.
    pub dir: PathBuf,
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The databases and files; RocksDB and the system's with default options if not said otherwise.
    pub disk: Arc<dyn Disk>,
    /// Who writes the log.
    pub writer_mode: LogWriterMode,
}

impl StoreOptions {
    /// RocksDB in `dir`.
    pub fn new(dir: impl Into<PathBuf>, cluster: ClusterId, node: NodeId) -> Self {
        let disk = Arc::new(RocksDisk::new(&RocksOptions::default()));
        Self { dir: dir.into(), cluster, node, disk, writer_mode: LogWriterMode::Thread }
    }
}

/// Whose directory it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskIdentity {
    /// The layout's version.
    pub format: u32,
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// This life of the directory: a wiped one gets another.
    pub disk: DiskId,
}

/// [`DiskIdentity`] on disk.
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

/// A node's storage. One for a process and directory; shared by all its groups.
pub struct Store {
    dir: PathBuf,
    identity: DiskIdentity,
    pub(crate) disk: Arc<dyn Disk>,
    // The writer stops before the log closes, and the directory is given up last.
    pub(crate) writer: Arc<LogWriter>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) snapshot_limiter: RateLimiter,
    pub(crate) addresses: Arc<NodeAddresses>,
    pub(crate) heartbeat_senders: Arc<HeartbeatSenders>,
    /// Its leaders count their heartbeats from here.
    pub(crate) heartbeat_origin: Instant,
    open_replicas: Mutex<BTreeSet<ReplicaId>>,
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
    /// Opens the directory, or makes it if it is new or empty.
    pub fn open(options: StoreOptions, env: &Environment) -> Result<Arc<Self>, StoreError> {
        let dir = options.dir.clone();
        let failed = |what: &str| {
            let what = format!("{what} {}", dir.display());
            move |source| StoreError::io(what, source)
        };
        let files = options.disk.files();
        create_dir_durably(files, &dir).map_err(failed("create data directory"))?;
        let lock = lock_dir(files, &dir)?;
        let identity = match read_identity(files, &dir)? {
            Some(identity) => check_identity(&dir, identity, &options)?,
            None => create_identity(&dir, &options, DiskId(env.random.next_u64()))?,
        };
        let (log, marker, sequence) = open_log(&dir, &*options.disk)?;
        let writer =
            LogWriter::start(log.clone(), Some(marker), sequence, options.writer_mode, &options.disk, env)
                .map_err(failed("start the log's writer for"))?;
        let data = dir.join(DATA_DIR);
        files.create_dir_all(&data).map_err(failed("create the replicas' directory in"))?;
        sync_parent_dir(files, &data).map_err(failed("sync"))?;
        Ok(Arc::new(Self {
            dir,
            identity,
            disk: options.disk,
            writer: Arc::new(writer),
            log,
            snapshot_limiter: RateLimiter::new(0).with_max_wait(SNAPSHOT_CHUNK_WAIT_MAX),
            addresses: Arc::default(),
            heartbeat_senders: Arc::default(),
            heartbeat_origin: heartbeat_origin(&*env.clock),
            open_replicas: Mutex::default(),
            _lock: lock,
        }))
    }

    /// Limits how fast this node's replicas send snapshots, all together; 0: not at all.
    pub fn set_snapshot_rate_limit(&self, bytes_per_second: u64) {
        self.snapshot_limiter.set_rate(bytes_per_second);
    }

    /// Tells this node's replicas where other nodes are reached now: that counts, not what their groups' members remember.
    pub fn update_addresses(&self, addresses: impl IntoIterator<Item = (NodeId, String)>) {
        self.addresses.write().extend(addresses);
    }

    /// Whose directory this is.
    pub fn identity(&self) -> &DiskIdentity {
        &self.identity
    }

    /// The identity in `dir` without opening it; none if the directory is new.
    pub fn peek_identity(dir: &Path) -> Result<Option<DiskIdentity>, StoreError> {
        read_identity(&OsFileSystem, dir)
    }

    /// The replicas that were made on this disk and not destroyed.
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

    /// The replicas of which anything is on this disk: [`Store::replicas`], and those whose data the log has forgotten. The latter cannot be
    /// opened, only destroyed.
    pub fn replicas_on_disk(&self) -> Result<BTreeSet<ReplicaId>, StoreError> {
        let data = self.dir.join(DATA_DIR);
        let listed = self.disk.files().list(&data);
        let listed = listed.map_err(|source| StoreError::io(format!("list {}", data.display()), source))?;
        Ok(listed.iter().filter_map(|entry| entry.name.parse().ok()).chain(self.replicas()?).collect())
    }

    /// Whether a replica was removed from this disk: then it is never made again. The log says so, for all else that
    /// knows of members may be older than the removal, the caller's own notes after a power cut included.
    pub fn is_destroyed(&self, replica: ReplicaId) -> Result<bool, StoreError> {
        let key = LogKey::Tombstone(replica).encode();
        let stored = self.log.get(&key).and_then(|stored| match stored {
            Some(stored) => decode_record::<ReplicaTombstone>(&key, &stored).map(|_| true),
            None => Ok(false),
        });
        stored.map_err(|error| StoreError::from_io(format!("the log's note on replica {replica}"), error))
    }

    /// Removes what a replica has on this disk, and leaves a note that it was here. It must have been shut down. A
    /// member id is never used again, so there is no way back.
    pub async fn destroy_replica(self: &Arc<Self>, replica: ReplicaId) -> Result<(), StoreError> {
        // Held to the end: nobody may open what is half gone.
        let _claim = self.claim(replica)?;
        let failed = |source| StoreError::io(format!("destroy replica {replica}"), source);
        // Data first, and durably: a crash in between leaves a replica that is still listed.
        let path = self.replica_path(replica);
        let removed = blocking(|| match self.disk.files().remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => sync_parent_dir(self.disk.files(), &path),
        });
        removed.map_err(failed)?;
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

    /// How many bytes the log takes on disk, about.
    pub fn log_bytes(&self) -> u64 {
        self.log.size_bytes()
    }

    /// How many bytes all files of the directory take together.
    pub fn directory_bytes(&self) -> u64 {
        blocking(|| dir_size_bytes(self.disk.files(), &self.dir))
    }

    /// Whether a write to the log has failed: then no replica of this node will ever be of use, until the directory is
    /// opened again.
    pub fn is_poisoned(&self) -> bool {
        self.writer.is_poisoned()
    }

    /// Resolves, with the reason, once [`Store::is_poisoned`]. An idle replica would not notice by itself.
    pub async fn poisoned(&self) -> String {
        self.writer.poisoned().await
    }

    /// A moment about `wait` from now at which this node wakes anyway, for its heartbeats.
    pub fn aligned_deadline(&self, wait: Duration) -> Instant {
        heartbeat::aligned_deadline(self.heartbeat_origin, wait)
    }

    /// The disk below.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Writes what is queued and stops the log. Shut the groups down first.
    pub fn close(&self) {
        self.writer.close();
    }

    pub(crate) fn replica_path(&self, replica: ReplicaId) -> PathBuf {
        self.dir.join(DATA_DIR).join(replica.to_string())
    }

    /// Whether a replica's data is on this disk.
    pub(crate) fn has_data(&self, replica: ReplicaId) -> bool {
        ReplicaDir::exists(self.disk.files(), &self.replica_path(replica))
    }

    /// Claims a replica for one `Group`.
    pub(crate) fn claim(self: &Arc<Self>, replica: ReplicaId) -> Result<ReplicaClaim, StoreError> {
        match self.open_replicas.lock().insert(replica) {
            true => Ok(ReplicaClaim { store: self.clone(), replica }),
            false => Err(StoreError::AlreadyOpen(replica)),
        }
    }
}

/// A replica that is open; given up when dropped.
pub(crate) struct ReplicaClaim {
    store: Arc<Store>,
    replica: ReplicaId,
}

impl Drop for ReplicaClaim {
    fn drop(&mut self) {
        self.store.open_replicas.lock().remove(&self.replica);
    }
}

/// A moment that is the same for all nodes of a machine: they wake together for their heartbeats, and answer each other at once.
fn heartbeat_origin(clock: &dyn Clock) -> Instant {
    // Also with other settings than the default.
    let elapsed = clock.now_ms() % (10 * heartbeat::IDLE_INTERVAL.as_millis() as u64);
    let (now, elapsed) = (Instant::now(), Duration::from_millis(elapsed));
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
    let corrupt = |error| StoreError::from_io(path.display(), error);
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
        format: stored.format,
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
    // The identity is written last but for `data`: where only that is missing, the creation was interrupted.
    let files = options.disk.files();
    if files.is_dir(&dir.join(DATA_DIR)) {
        let detail = format!("it holds data and no file {IDENTITY_FILE}");
        return Err(StoreError::corrupt(format!("data directory {}", dir.display()), detail));
    }
    if files.is_dir(&dir.join("log")) {
        files
            .remove_dir_all(&dir.join("log"))
            .map_err(|source| StoreError::io("remove an unfinished log", source))?;
    }
    let failed = |what: &'static str| {
        move |source| StoreError::io(format!("create {what} in {}", dir.display()), source)
    };
    options
        .disk
        .open_log(&dir.join("log"))
        .and_then(|log| write_format_version(&*log))
        .map_err(failed("a log"))?;
    drop(SyncMarker::create(files, &dir.join("mark")).map_err(failed("the log's mark"))?);
    let identity =
        DiskIdentity { format: FORMAT_VERSION, cluster: options.cluster, node: options.node, disk };
    write_identity(files, dir, identity).map_err(failed("an identity"))?;
    Ok(identity)
}

fn write_identity(files: &dyn FileSystem, dir: &Path, identity: DiskIdentity) -> io::Result<()> {
    let stored = StoredIdentity {
        format: identity.format,
        cluster_high: (identity.cluster.0 >> 64) as u64,
        cluster_low: identity.cluster.0 as u64,
        node: identity.node.get(),
        disk: identity.disk.get(),
    };
    write_durably(files, &dir.join(IDENTITY_FILE), &encode_record(IDENTITY_FILE.as_bytes(), &stored))
}

fn write_format_version(log: &dyn LogEngine) -> io::Result<()> {
    let mut batch = flotilla_types::WriteBatch::default();
    let key = LogKey::Format.encode();
    let value = encode_record(&key, &FormatVersion { version: FORMAT_VERSION });
    batch.put(key, value);
    log.write(batch)
}

type OpenLog = (Arc<dyn LogEngine>, SyncMarker, u64);

/// Opens the log and compares it with its mark.
fn open_log(dir: &Path, disk: &dyn Disk) -> Result<OpenLog, StoreError> {
    let path = dir.join("log");
    let corrupt = |error: io::Error| StoreError::from_io(format!("the log in {}", path.display()), error);
    // The mark was made before the identity: a directory without it is incomplete.
    let marker_failed = |error: io::Error| {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => io::ErrorKind::InvalidData,
            kind => kind,
        };
        StoreError::from_io(format!("the log's mark in {}", dir.display()), io::Error::new(kind, error))
    };
    let (marker, marked) = SyncMarker::open(disk.files(), &dir.join("mark")).map_err(marker_failed)?;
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
    if recovered < marked || version.is_none() {
        return Err(StoreError::LogCorrupted { dir: path.clone(), recovered, marked });
    }
    match version.map_or(0, |format| format.version) {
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

    /// Other formats, and the advice that the refusal must give for each.
    const UNSUPPORTED_FORMATS: [(u32, &str); 2] =
        [(FORMAT_VERSION - 1, "dump"), (FORMAT_VERSION + 1, "newer version")];

    fn assert_refused(options: StoreOptions, format: u32, advice: &str) {
        let error = Store::open(options, &Environment::real()).expect_err("another format");
        assert!(
            matches!(error, StoreError::UnsupportedFormat { found, supported: FORMAT_VERSION, .. } if found == format),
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
            let (key, mut batch) = (LogKey::Format.encode(), flotilla_types::WriteBatch::default());
            let format = encode_record(&key, &FormatVersion { version });
            batch.put(key, format);
            log.write(batch).expect("write");
            drop(log);
            assert_refused(options, version, advice);
        }
    }
}
