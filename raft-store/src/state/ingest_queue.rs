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
use super::view::Failure;
use crate::rocks::rocks_engine;

/// How their names begin, in the database's directory.
const NAME: &str = "incoming";
/// So many are handed over together...
const BATCH: usize = 8;
/// ... and with so many, whoever brings another one waits for it.
const WAITING_MAX: usize = 4 * BATCH;

/// The tables that a database was given and RocksDB does not have yet.
pub(crate) struct IngestQueue {
    db: Arc<DB>,
    reclaimer: Arc<ManualCompactor>,
    state: Mutex<State>,
    /// Held by whoever hands tables over.
    ingesting: Mutex<()>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct State {
    /// Oldest first. One stays here until RocksDB has it.
    tables: Vec<Table>,
    /// How many there have been.
    count: u64,
    /// Why some did not arrive. None is handed over then.
    failure: Option<Failure>,
}

struct Table {
    path: PathBuf,
    /// What all its keys begin with.
    prefix: Bytes,
    bytes: u64,
}

impl IngestQueue {
    pub fn new(db: Arc<DB>, reclaimer: Arc<ManualCompactor>) -> Arc<Self> {
        let (state, ingesting, thread) = Default::default();
        Arc::new(Self { db, reclaimer, state, ingesting, thread })
    }

    /// Removes what a crash left in a database's directory: their entries are applied again.
    pub fn clear(dir: &Path) -> io::Result<()> {
        for file in fs::read_dir(dir)? {
            let file = file?;
            if file.file_name().to_string_lossy().starts_with(NAME) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Takes a table whose keys all begin with `prefix`. `link` gives the file that has it another name, if there is one.
    pub fn add(
        self: &Arc<Self>,
        table: &[u8],
        prefix: Bytes,
        link: impl FnOnce(&Path) -> bool,
    ) -> Result<(), EngineError> {
        let path = {
            let mut state = self.state.lock();
            state.sound()?;
            state.count += 1;
            self.db.path().join(format!("{NAME}-{}", state.count))
        };
        if !link(&path) {
            fs::write(&path, table).map_err(|error| EngineError::new("take over a table", error))?;
        }
        let waiting = {
            let mut state = self.state.lock();
            state.tables.push(Table { path, prefix, bytes: table.len() as u64 });
            state.tables.len()
        };
        if waiting >= WAITING_MAX || waiting >= BATCH && self.start().is_err() {
            return self.ingest();
        }
        Ok(())
    }

    /// Lets a thread hand over what waits, unless one is at it.
    fn start(self: &Arc<Self>) -> io::Result<()> {
        let mut thread = self.thread.lock();
        if thread.as_ref().is_none_or(JoinHandle::is_finished) {
            let incoming = self.clone();
            // What fails is kept, and the next write says it.
            let ingest = move || drop(incoming.ingest());
            *thread = Some(std::thread::Builder::new().name("flotilla-tables".to_owned()).spawn(ingest)?);
        }
        Ok(())
    }

    /// Returns when RocksDB has all that were added before the call.
    pub fn ingest(&self) -> Result<(), EngineError> {
        let _ingesting = self.ingesting.lock();
        let paths: Vec<_> = {
            let state = self.state.lock();
            state.sound()?;
            state.tables.iter().map(|table| table.path.clone()).collect()
        };
        let count = paths.len();
        if count == 0 {
            return Ok(());
        }
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let taken = self.db.ingest_external_file_opts(&options, paths);
        taken.map_err(rocks_engine("take over a table")).inspect_err(|error| {
            self.state.lock().failure = Some(Failure::of(error));
        })?;
        self.state.lock().tables.drain(..count);
        for _ in 0..count {
            self.reclaimer.took_table();
        }
        Ok(())
    }

    /// Whether one that RocksDB may not have yet may have this key.
    pub fn may_hold(&self, key: &[u8]) -> bool {
        self.state.lock().tables.iter().any(|table| key.starts_with(&table.prefix))
    }

    /// Whether RocksDB has all of them.
    pub fn is_empty(&self) -> bool {
        self.state.lock().tables.is_empty()
    }

    /// How many bytes wait.
    pub fn bytes(&self) -> u64 {
        self.state.lock().tables.iter().map(|table| table.bytes).sum()
    }

    /// Fails once a table could not be handed over: no row may follow it.
    pub fn sound(&self) -> Result<(), EngineError> {
        self.state.lock().sound()
    }

    /// Waits until its thread has let go of the database.
    pub fn close(&self) {
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
    }
}

impl State {
    fn sound(&self) -> Result<(), EngineError> {
        self.failure.as_ref().map_or(Ok(()), |failure| Err(failure.error("take over a table")))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Engine, WriteBatch};

    use super::*;
    use crate::log::sideload::SideloadDir;
    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::memory::SharedMemory;
    use crate::state::rocks::RocksData;

    fn memory() -> SharedMemory {
        SharedMemory::new(1 << 20, 4 << 20)
    }

    fn open(dir: &Path) -> RocksData {
        RocksData::open(dir, &memory(), &SideloadDir::default()).expect("open")
    }

    fn take(data: &RocksData, key: &str) {
        let table = data.build_sst(&[(key.to_owned().into(), "bulk".into())]).expect("a table");
        data.ingest_sst(&table, key[..1].to_owned().into(), b"").expect("taken");
    }

    fn put(data: &RocksData, key: &'static str, value: impl Into<Bytes>) -> Result<(), EngineError> {
        let mut batch = WriteBatch::default();
        batch.put(key, value);
        data.write(batch)
    }

    fn get(data: &RocksData, key: &str) -> Option<Bytes> {
        data.latest().get(key.as_bytes()).expect("read")
    }

    fn waiting(dir: &Path) -> usize {
        let files = fs::read_dir(dir).expect("list").flatten();
        files.filter(|file| file.file_name().to_string_lossy().starts_with(NAME)).count()
    }

    #[test]
    fn tables_wait_until_somebody_needs_them() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open(dir.path());
        take(&data, "a1");
        take(&data, "a2");
        put(&data, "a2", "later").expect("write");
        assert_eq!((get(&data, "b"), waiting(dir.path())), (None, 2), "other rows are read without them");
        assert_eq!((get(&data, "a1"), waiting(dir.path())), (Some("bulk".into()), 0));
        take(&data, "a3");
        put(&data, "a3", "later").expect("write");
        let rows = data.snapshot();
        let values: Vec<_> = rows.scan(b"", b"").map(|row| row.expect("a row").1).collect();
        assert_eq!(values, ["bulk", "later", "later"]);
    }

    #[test]
    fn no_row_overtakes_a_table() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open(dir.path());
        take(&data, "a1");
        // So much that it goes on by itself, and the second write waits for that.
        for key in ["x", "y"] {
            put(&data, key, vec![0; 4 << 20]).expect("write");
        }
        let mut third = WriteBatch::default();
        third.put("z", vec![0; 4 << 20]);
        data.prepare_write(&third, &|| false);
        let on_disk = RocksData::open_read_only(dir.path(), &memory()).expect("what a crash would leave");
        assert_eq!(get(&on_disk, "a1"), Some("bulk".into()));
    }

    #[test]
    fn few_wait_and_a_crash_leaves_none() {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join(format!("{NAME}-99999")), "from before").expect("write");
        let data = open(dir.path());
        assert_eq!(waiting(dir.path()), 0);
        for n in 0..3 * WAITING_MAX {
            take(&data, &format!("a{n:03}"));
            assert!(waiting(dir.path()) < WAITING_MAX);
        }
        drop(data);
        assert_eq!(waiting(dir.path()), 0);
        assert_eq!(open(dir.path()).snapshot().scan(b"", b"").count(), 3 * WAITING_MAX);
    }

    #[test]
    fn a_table_that_cannot_be_taken_over_stops_all_that_follows() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open(dir.path());
        data.ingest_sst(&vec![7; 1000].into(), "a".into(), b"").expect("nobody has looked at it");
        put(&data, "x", "later").expect("in memory");
        assert!(data.latest().get(b"a1").is_err() && data.latest().get(b"a1").is_err());
        assert!(put(&data, "y", "later").is_err(), "also a write that would end in memory");
        assert!(data.flush().is_err());
        drop(data);
        assert_eq!(get(&open(dir.path()), "x"), None, "its entry would not be applied again");
    }
}
