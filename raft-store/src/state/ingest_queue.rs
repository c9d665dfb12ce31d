//! Batches the ingestion of sideloaded SSTs.
//!
//! Each ingestion costs RocksDB three fsyncs and two passes over its file list, however few SSTs it adds, and
//! apply would wait for that. No client reads a shard that is still being copied. Apply therefore only
//! hard-links the SST into the database's directory, and a background thread ingests several at a time.
//!
//! The delay is invisible, because the queue is ingested synchronously:
//!
//! - before a scan, and before a read of a key that a queued SST may contain;
//! - before any later write reaches RocksDB. Otherwise a crash could leave a database whose applied index
//!   covers an entry whose SST is missing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::{fs, io};

use bytes::Bytes;
use flotilla_types::EngineError;
use parking_lot::Mutex;
use rocksdb::{DB, IngestExternalFileOptions};

use super::manual_compaction::ManualCompactor;
use super::view::StorageFailure;
use crate::rocks::rocks_error_context;

/// The name prefix of queued SST files in the database's directory.
const FILE_PREFIX: &str = "incoming";
/// The queue length that starts a background ingestion.
const INGEST_BATCH_SSTS: usize = 8;
/// The queue length at which `add` blocks and ingests the queue itself.
const QUEUED_SSTS_MAX: usize = 4 * INGEST_BATCH_SSTS;

/// The SSTs that have been applied but not yet ingested into RocksDB.
pub(crate) struct IngestQueue {
    db: Arc<DB>,
    compactor: Arc<ManualCompactor>,
    state: Mutex<QueueState>,
    /// Held during an ingestion, so that only one runs at a time.
    ingest_lock: Mutex<()>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct QueueState {
    /// The queued SSTs, oldest first. An SST stays here until its ingestion has finished.
    ssts: Vec<QueuedSst>,
    /// The number in the newest SST's file name.
    last_id: u64,
    /// The error of a failed ingestion. Once it is set, nothing more is ingested.
    failure: Option<StorageFailure>,
}

struct QueuedSst {
    path: PathBuf,
    /// The common prefix of the SST's keys.
    prefix: Bytes,
    bytes: u64,
}

impl IngestQueue {
    pub fn new(db: Arc<DB>, compactor: Arc<ManualCompactor>) -> Arc<Self> {
        let (state, ingest_lock, thread) = Default::default();
        Arc::new(Self { db, compactor, state, ingest_lock, thread })
    }

    /// Deletes the queued files that a crash left in `dir`. Their entries will be applied again.
    pub fn remove_leftovers(dir: &Path) -> io::Result<()> {
        for file in fs::read_dir(dir)? {
            let file = file?;
            if file.file_name().to_string_lossy().starts_with(FILE_PREFIX) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Queues an SST whose keys all start with `prefix`.
    ///
    /// `hard_link` tries to link the log's copy of the SST to the given path. If it returns `false`, the file
    /// is written from `sst` instead.
    pub fn add(
        self: &Arc<Self>,
        sst: &[u8],
        prefix: Bytes,
        hard_link: impl FnOnce(&Path) -> bool,
    ) -> Result<(), EngineError> {
        let path = {
            let mut state = self.state.lock();
            state.check_healthy()?;
            state.last_id += 1;
            self.db.path().join(format!("{FILE_PREFIX}-{}", state.last_id))
        };
        if !hard_link(&path) {
            fs::write(&path, sst).map_err(|error| EngineError::new("write an SST for ingestion", error))?;
        }
        let queued = {
            let mut state = self.state.lock();
            state.ssts.push(QueuedSst { path, prefix, bytes: sst.len() as u64 });
            state.ssts.len()
        };
        if queued >= QUEUED_SSTS_MAX || queued >= INGEST_BATCH_SSTS && self.spawn_ingest().is_err() {
            return self.ingest();
        }
        Ok(())
    }

    /// Starts a thread that ingests the queue, unless one is already running.
    fn spawn_ingest(self: &Arc<Self>) -> io::Result<()> {
        let mut thread = self.thread.lock();
        if thread.as_ref().is_none_or(JoinHandle::is_finished) {
            let queue = self.clone();
            // A failure is recorded in the queue, and the next write reports it.
            let ingest = move || drop(queue.ingest());
            *thread = Some(std::thread::Builder::new().name("flotilla-ingest".to_owned()).spawn(ingest)?);
        }
        Ok(())
    }

    /// Ingests the queue. On success, RocksDB has every SST that was added before the call.
    pub fn ingest(&self) -> Result<(), EngineError> {
        let _ingesting = self.ingest_lock.lock();
        let paths: Vec<_> = {
            let state = self.state.lock();
            state.check_healthy()?;
            state.ssts.iter().map(|sst| sst.path.clone()).collect()
        };
        let count = paths.len();
        if count == 0 {
            return Ok(());
        }
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let ingested = self.db.ingest_external_file_opts(&options, paths);
        ingested.map_err(rocks_error_context("ingest SSTs")).inspect_err(|error| {
            self.state.lock().failure = Some(StorageFailure::from_error(error));
        })?;
        self.state.lock().ssts.drain(..count);
        for _ in 0..count {
            self.compactor.on_sst_ingested();
        }
        Ok(())
    }

    /// Returns whether a queued SST may contain `key`.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        self.state.lock().ssts.iter().any(|sst| key.starts_with(&sst.prefix))
    }

    /// Returns whether all SSTs have been ingested.
    pub fn is_empty(&self) -> bool {
        self.state.lock().ssts.is_empty()
    }

    /// Returns the total size of the queued SSTs.
    pub fn bytes(&self) -> u64 {
        self.state.lock().ssts.iter().map(|sst| sst.bytes).sum()
    }

    /// Fails if an ingestion has failed. No later write may be accepted then, because it would advance the
    /// applied index past the missing SST.
    pub fn check_healthy(&self) -> Result<(), EngineError> {
        self.state.lock().check_healthy()
    }

    /// Waits for the background thread to exit and release its handle to the database.
    pub fn close(&self) {
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
    }
}

impl QueueState {
    fn check_healthy(&self) -> Result<(), EngineError> {
        self.failure.as_ref().map_or(Ok(()), |failure| Err(failure.to_error("ingest SSTs")))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Engine, WriteBatch};

    use super::*;
    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::rocks::RocksDataEngine;
    use crate::state::shared_resources::SharedResources;

    fn memory() -> SharedResources {
        SharedResources::new(1 << 20, 4 << 20)
    }

    fn open(dir: &Path) -> RocksDataEngine {
        RocksDataEngine::open_for_test(dir, &memory())
    }

    fn ingest_one(data: &RocksDataEngine, key: &str) {
        let sst = data.build_sst(&[(key.to_owned().into(), "bulk".into())]).expect("build an SST");
        data.ingest_sst(&sst, key[..1].to_owned().into(), b"").expect("ingest");
    }

    fn get(data: &RocksDataEngine, key: &str) -> Option<Bytes> {
        data.latest_reader().get(key.as_bytes()).expect("read")
    }

    fn queued(dir: &Path) -> usize {
        let files = fs::read_dir(dir).expect("list").flatten();
        files.filter(|file| file.file_name().to_string_lossy().starts_with(FILE_PREFIX)).count()
    }

    #[test]
    fn ssts_stay_queued_until_read() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open(dir.path());
        ingest_one(&data, "a1");
        ingest_one(&data, "a2");
        data.put("a2", "later").expect("write");
        assert_eq!(
            (get(&data, "b"), queued(dir.path())),
            (None, 2),
            "reading another prefix ingests nothing"
        );
        assert_eq!((get(&data, "a1"), queued(dir.path())), (Some("bulk".into()), 0));
        ingest_one(&data, "a3");
        data.put("a3", "later").expect("write");
        let reader = data.snapshot();
        let values: Vec<_> = reader.scan(b"", b"").map(|pair| pair.expect("scan").1).collect();
        assert_eq!(values, ["bulk", "later", "later"]);
    }

    #[test]
    fn queued_sst_is_ingested_before_later_writes() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open(dir.path());
        ingest_one(&data, "a1");
        // Each write exceeds the write cache's limit, so a write-back starts, and a later write waits for it.
        for key in ["x", "y"] {
            data.put(key, vec![0; 4 << 20]).expect("write");
        }
        let mut third = WriteBatch::default();
        third.put("z", vec![0; 4 << 20]);
        data.prepare_write(&third, &|| false);
        let on_disk = RocksDataEngine::open_read_only(dir.path(), &memory()).expect("open the on-disk state");
        assert_eq!(get(&on_disk, "a1"), Some("bulk".into()));
    }

    #[test]
    fn queue_is_bounded_and_leftovers_are_removed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join(format!("{FILE_PREFIX}-99999")), "leftover").expect("write");
        let data = open(dir.path());
        assert_eq!(queued(dir.path()), 0);
        for n in 0..3 * QUEUED_SSTS_MAX {
            ingest_one(&data, &format!("a{n:03}"));
            assert!(queued(dir.path()) < QUEUED_SSTS_MAX);
        }
        drop(data);
        assert_eq!(queued(dir.path()), 0);
        assert_eq!(open(dir.path()).snapshot().scan(b"", b"").count(), 3 * QUEUED_SSTS_MAX);
    }

    #[test]
    fn failed_ingest_fails_all_later_writes() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open(dir.path());
        data.ingest_sst(&vec![7; 1000].into(), "a".into(), b"").expect("queueing does not validate the SST");
        data.put("x", "later").expect("the write cache accepts the write");
        assert!(data.latest_reader().get(b"a1").is_err() && data.latest_reader().get(b"a1").is_err());
        assert!(data.put("y", "later").is_err(), "even a write to the write cache must fail");
        assert!(data.flush().is_err());
        drop(data);
        assert_eq!(get(&open(dir.path()), "x"), None, "no write after the failed SST may be durable");
    }
}
