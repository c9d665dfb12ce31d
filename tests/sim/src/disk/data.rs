//! The simulated data engine: a memtable over SSTs, without a WAL.

use std::io;
use std::path::Path;

use bytes::Bytes;
use flotilla_raft_store::{DataEngine, EngineHints};
use flotilla_types::engine::KvPairs;
use flotilla_types::{Engine, EngineError, Reader, WriteBatch};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::database::{Access, ReadSnapshot, SimDatabase, Wal};
use super::handle::DiskHandle;

/// On average one in this many write batches triggers a background flush.
const BACKGROUND_FLUSH_ONE_IN: u64 = 48;

/// A replica's data database, or a read-only view of a checkpoint.
pub struct DataDatabase {
    db: Mutex<SimDatabase>,
    read_only: bool,
}

/// Returns a function that wraps an I/O error of `operation` in an `EngineError`.
fn engine_error(operation: &str) -> impl Fn(io::Error) -> EngineError + '_ {
    move |error| EngineError::new(operation, error)
}

impl DataDatabase {
    /// Opens the database in `dir`, creating it if necessary.
    pub fn open(handle: &DiskHandle, dir: &Path) -> Result<Self, EngineError> {
        let db = SimDatabase::open(handle, dir, Access::ReadWrite)
            .map_err(engine_error("open a data database"))?;
        Ok(Self { db: Mutex::new(db), read_only: false })
    }

    /// Opens an existing database without modifying any file.
    pub fn open_read_only(handle: &DiskHandle, dir: &Path) -> Result<Self, EngineError> {
        let db = SimDatabase::open(handle, dir, Access::ReadOnly).map_err(engine_error("open a snapshot"))?;
        Ok(Self { db: Mutex::new(db), read_only: true })
    }

    fn with_writable<T>(
        &self,
        operation: &str,
        work: impl FnOnce(&mut SimDatabase) -> io::Result<T>,
    ) -> Result<T, EngineError> {
        if self.read_only {
            return Err(EngineError::new(
                operation,
                io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "the database is read-only"),
            ));
        }
        self.db.lock().with_sticky_error(work).map_err(engine_error(operation))
    }
}

impl Engine for DataDatabase {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        Box::new(DataReader(self.db.lock().snapshot.clone()))
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        self.with_writable("write a batch", |db| {
            db.apply(batch);
            Ok(())
        })?;
        let mut db = self.db.lock();
        if db.handle.one_in(BACKGROUND_FLUSH_ONE_IN) {
            // A background flush reports its failure only through the next write.
            let flushed = db.with_sticky_error(|db| db.flush(Wal::Keep));
            if let Err(error) = flushed {
                tracing::debug!(%error, "background flush failed; later writes will fail");
            }
        }
        Ok(())
    }
}

impl DataEngine for DataDatabase {
    fn flush(&self) -> Result<(), EngineError> {
        self.with_writable("flush the memtable", |db| db.flush(Wal::Keep))
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.flush()?;
        // A failed checkpoint leaves the database usable, so its error is not sticky.
        self.db.lock().create_checkpoint(dir).map_err(engine_error("write a checkpoint"))
    }

    fn size_bytes(&self) -> u64 {
        self.db.lock().bytes()
    }
}

impl EngineHints for DataDatabase {
    fn wait_for_memory(&self) -> Option<BoxFuture<'static, ()>> {
        let db = self.db.lock();
        db.handle.data_stall(&db.dir)
    }
}

struct DataReader(ReadSnapshot);

impl Reader for DataReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(key).map_err(engine_error("read a key"))
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        if !end.is_empty() && start >= end {
            return Box::new(std::iter::empty());
        }
        match self.0.range(start, end) {
            Ok(pairs) => Box::new(pairs.map(|(key, value)| Ok((key.clone(), value.clone())))),
            Err(error) => Box::new(std::iter::once(Err(engine_error("scan a key range")(error)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FileKind, SimDisk};
    use super::*;
    use flotilla_env::Rng;

    fn database() -> (SimDisk, DiskHandle, DataDatabase) {
        let disk = SimDisk::new(Rng::new(1));
        let handle = DiskHandle { state: disk.state.clone(), incarnation: 0 };
        let db = DataDatabase::open(&handle, "/db-1".as_ref()).expect("a new database");
        (disk, handle, db)
    }

    /// Overwrites the only key, bypassing the random background flush.
    fn put(db: &DataDatabase, value: &'static str) {
        let mut batch = WriteBatch::default();
        batch.put("key", value);
        db.db.lock().apply(batch);
    }

    fn get(handle: &DiskHandle, dir: &str) -> Result<Option<Bytes>, EngineError> {
        let db = DataDatabase::open_read_only(handle, dir.as_ref())?;
        let pairs = db.snapshot();
        pairs.get(b"key")
    }

    #[test]
    fn checkpoint_is_unaffected_by_later_writes() {
        let (_disk, handle, db) = database();
        let read = |dir: &str| get(&handle, dir).expect("no disk faults").expect("the key exists");
        put(&db, "old");
        db.checkpoint("/snapshot-1".as_ref()).expect("no disk faults");
        assert_eq!(read("/snapshot-1"), "old");
        put(&db, "new");
        assert_eq!(read("/snapshot-1"), "old");
        db.flush().expect("no disk faults");
        put(&db, "newer");
        db.db.lock().create_checkpoint("/snapshot-2".as_ref()).expect("no disk faults");
        assert_eq!(read("/snapshot-2"), "new");
        assert_eq!(read("/snapshot-1"), "old");
    }

    #[test]
    fn ssts_hold_latest_values_and_size_counts_live_pairs() {
        let (_disk, handle, db) = database();
        let stored =
            || DataDatabase::open_read_only(&handle, "/db-1".as_ref()).expect("no disk faults").size_bytes();
        put(&db, "old");
        put(&db, "newer");
        db.flush().expect("no disk faults");
        assert_eq!((db.size_bytes(), stored()), (8, 8));
        let mut batch = WriteBatch::default();
        batch.delete_range("a", "z");
        db.db.lock().apply(batch);
        db.flush().expect("no disk faults");
        assert_eq!((db.size_bytes(), stored()), (0, 0));
    }

    #[test]
    fn corrupt_fresh_checkpoint_fails_to_read() {
        let corruptions: [fn(&SimDisk, FileKind) -> Option<String>; 2] =
            [SimDisk::flip_bit, SimDisk::truncate];
        for corrupt in corruptions {
            let (disk, handle, db) = database();
            put(&db, "old");
            db.checkpoint("/snapshot-1".as_ref()).expect("no disk faults");
            let description = corrupt(&disk, FileKind::Snapshot).expect("a snapshot file exists");
            assert!(get(&handle, "/snapshot-1").is_err(), "{description}");
        }
    }
}
