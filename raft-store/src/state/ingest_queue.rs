//! Batches the ingestion of sideloaded SSTs.
//!
//! An ingestion costs RocksDB three fsyncs and two passes over its file list, however few SSTs it adds, and
//! apply would wait for that. No client reads a shard that is still being copied. So apply only links the SST
//! into the database's directory, and a thread ingests several at a time. The delay is invisible, because the
//! queue is ingested at once
//!
//! * before a scan, and before a read of a key that a queued SST may contain;
//! * before any later write reaches RocksDB. Otherwise a crash could leave a database whose applied index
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

/// How their names begin, in the database's directory.
const FILE_PREFIX: &str = "incoming";
/// So many are handed over together...
const INGEST_BATCH_SSTS: usize = 8;
/// ... and with so many, whoever brings another one waits for it.
const QUEUED_SSTS_MAX: usize = 4 * INGEST_BATCH_SSTS;

/// The tables that a database was given and RocksDB does not have yet.
pub(crate) struct IngestQueue {
    db: Arc<DB>,
    compactor: Arc<ManualCompactor>,
    state: Mutex<QueueState>,
    /// Held by whoever hands tables over.
    ingest_lock: Mutex<()>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct QueueState {
    /// Oldest first. One stays here until RocksDB has it.
    ssts: Vec<QueuedSst>,
    /// How many there have been.
    last_id: u64,
    /// Why some did not arrive. None is handed over then.
    failure: Option<StorageFailure>,
}

struct QueuedSst {
    path: PathBuf,
    /// What all its keys begin with.
    prefix: Bytes,
    bytes: u64,
}

impl IngestQueue {
    pub fn new(db: Arc<DB>, compactor: Arc<ManualCompactor>) -> Arc<Self> {
        let (state, ingest_lock, thread) = Default::default();
        Arc::new(Self { db, compactor, state, ingest_lock, thread })
    }

    /// Removes what a crash left in a database's directory: their entries are applied again.
    pub fn remove_leftovers(dir: &Path) -> io::Result<()> {
        for file in fs::read_dir(dir)? {
            let file = file?;
            if file.file_name().to_string_lossy().starts_with(FILE_PREFIX) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Takes a table whose keys all begin with `prefix`. `hard_link` gives the file that has it another name, if there is one.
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
            fs::write(&path, sst).map_err(|error| EngineError::new("take over a table", error))?;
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

    /// Lets a thread hand over what waits, unless one is at it.
    fn spawn_ingest(self: &Arc<Self>) -> io::Result<()> {
        let mut thread = self.thread.lock();
        if thread.as_ref().is_none_or(JoinHandle::is_finished) {
            let queue = self.clone();
            // What fails is kept, and the next write says it.
            let ingest = move || drop(queue.ingest());
            *thread = Some(std::thread::Builder::new().name("flotilla-tables".to_owned()).spawn(ingest)?);
        }
        Ok(())
    }

    /// Returns when RocksDB has all that were added before the call.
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
        ingested.map_err(rocks_error_context("take over a table")).inspect_err(|error| {
            self.state.lock().failure = Some(StorageFailure::from_error(error));
        })?;
        self.state.lock().ssts.drain(..count);
        for _ in 0..count {
            self.compactor.on_sst_ingested();
        }
        Ok(())
    }

    /// Whether one that RocksDB may not have yet may have this key.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        self.state.lock().ssts.iter().any(|sst| key.starts_with(&sst.prefix))
    }

    /// Whether RocksDB has all of them.
    pub fn is_empty(&self) -> bool {
        self.state.lock().ssts.is_empty()
    }

    /// How many bytes wait.
    pub fn bytes(&self) -> u64 {
        self.state.lock().ssts.iter().map(|sst| sst.bytes).sum()
    }

    /// Fails once a table could not be handed over: no row may follow it.
    pub fn check_healthy(&self) -> Result<(), EngineError> {
        self.state.lock().check_healthy()
    }

    /// Waits until its thread has let go of the database.
    pub fn close(&self) {
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
    }
}

impl QueueState {
    fn check_healthy(&self) -> Result<(), EngineError> {
        self.failure.as_ref().map_or(Ok(()), |failure| Err(failure.to_error("take over a table")))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Engine, WriteBatch};

    use super::*;
    use crate::log::sideload::SideloadDir;
    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::memory::SharedResources;
    use crate::state::rocks::RocksDataEngine;

    fn memory() -> SharedResources {
        SharedResources::new(1 << 20, 4 << 20)
    }

    fn open(dir: &Path) -> RocksDataEngine {
        RocksDataEngine::open(dir, &memory(), &SideloadDir::default()).expect("open")
    }

    fn ingest_one(data: &RocksDataEngine, key: &str) {
        let sst = data.build_sst(&[(key.to_owned().into(), "bulk".into())]).expect("a table");
        data.ingest_sst(&sst, key[..1].to_owned().into(), b"").expect("taken");
    }

    fn put(data: &RocksDataEngine, key: &'static str, value: impl Into<Bytes>) -> Result<(), EngineError> {
        let mut batch = WriteBatch::default();
        batch.put(key, value);
        data.write(batch)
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
        put(&data, "a2", "later").expect("write");
        assert_eq!((get(&data, "b"), queued(dir.path())), (None, 2), "other rows are read without them");
        assert_eq!((get(&data, "a1"), queued(dir.path())), (Some("bulk".into()), 0));
        ingest_one(&data, "a3");
        put(&data, "a3", "later").expect("write");
        let reader = data.snapshot();
        let values: Vec<_> = reader.scan(b"", b"").map(|pair| pair.expect("a row").1).collect();
        assert_eq!(values, ["bulk", "later", "later"]);
    }

    #[test]
    fn queued_sst_is_ingested_before_later_writes() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open(dir.path());
        ingest_one(&data, "a1");
        // So much that it goes on by itself, and the second write waits for that.
        for key in ["x", "y"] {
            put(&data, key, vec![0; 4 << 20]).expect("write");
        }
        let mut third = WriteBatch::default();
        third.put("z", vec![0; 4 << 20]);
        data.prepare_write(&third, &|| false);
        let on_disk =
            RocksDataEngine::open_read_only(dir.path(), &memory()).expect("what a crash would leave");
        assert_eq!(get(&on_disk, "a1"), Some("bulk".into()));
    }

    #[test]
    fn queue_is_bounded_and_leftovers_are_removed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join(format!("{FILE_PREFIX}-99999")), "from before").expect("write");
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
        data.ingest_sst(&vec![7; 1000].into(), "a".into(), b"").expect("nobody has looked at it");
        put(&data, "x", "later").expect("in memory");
        assert!(data.latest_reader().get(b"a1").is_err() && data.latest_reader().get(b"a1").is_err());
        assert!(put(&data, "y", "later").is_err(), "also a write that would end in memory");
        assert!(data.flush().is_err());
        drop(data);
        assert_eq!(get(&open(dir.path()), "x"), None, "its entry would not be applied again");
    }
}
