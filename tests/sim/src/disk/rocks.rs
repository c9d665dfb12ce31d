//! The same disk with production's RocksDB in it, and the system's files: its faults, crashes and waits lie around them.
//!
//! Different from the disk in memory:
//! * RocksDB's threads and the time of day are real. Nothing is decided by them, but its files differ from run to run, and
//!   with them the trace from the first snapshot on that is sent.
//! * A power cut takes no more than a kill: what the system was given stays. Nothing rots, and no sync lies.
//! * Calls fail as a whole. What RocksDB does by itself does not fail.
//! * Nobody asks it to give back the space of deleted ranges: it would answer from another thread.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_raft_store::{
    DataEngine, DirEntry, Disk, EngineHints, File, Files, Lock, LogEngine, OpenMode, RocksDisk, RocksOptions,
    SystemFiles, Visit,
};
use flotilla_types::engine::Row;
use flotilla_types::{Engine, EngineError, Reader, WriteBatch};
use futures::future::BoxFuture;

use super::access::Access;
use super::data::engine;
use super::incarnation::Life;
use super::log::record;

/// So small that blocks leave the cache.
const CACHE_BYTES: usize = 1 << 20;

/// One start of a node on RocksDB.
pub struct RocksIncarnation {
    way: Way,
    rocks: RocksDisk,
}

impl RocksIncarnation {
    /// The start that `access` belongs to, in its directory.
    pub fn new(access: Access, life: Arc<Life>) -> Self {
        let options =
            RocksOptions { cache_bytes: CACHE_BYTES, unsafe_no_fsync: true, ..RocksOptions::default() };
        Self { way: Way { access, life }, rocks: RocksDisk::new(&options) }
    }
}

impl Disk for RocksIncarnation {
    fn open_log(&self, dir: &Path) -> io::Result<Arc<dyn LogEngine>> {
        let engine = self.rocks.open_log(&self.way.write("open", dir, 0)?)?;
        Ok(Arc::new(Database::new(engine, &self.way, dir)))
    }

    fn open_data(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        let path = self.way.write("open", dir, 0).map_err(engine("open a data database"))?;
        Ok(Arc::new(Database::new(self.rocks.open_data(&path)?, &self.way, dir)))
    }

    fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        let path = self.way.look(dir).map_err(engine("open a snapshot"))?;
        Ok(Arc::new(Database::new(self.rocks.open_data_read_only(&path)?, &self.way, dir)))
    }

    fn stage_table(&self, table: Bytes) -> Bytes {
        self.rocks.stage_table(table)
    }

    fn files(&self) -> &dyn Files {
        &self.way
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.way.access.clone().ready())
    }
}

/// A life's way to its directory: every call checks the fence and the faults, and says where a path really is.
#[derive(Clone)]
struct Way {
    access: Access,
    life: Arc<Life>,
}

impl Way {
    fn look(&self, path: &Path) -> io::Result<PathBuf> {
        drop(self.access.look()?);
        Ok(self.life.at(path))
    }

    fn change(&self, what: &str, path: &Path) -> io::Result<PathBuf> {
        drop(self.access.change(what, 0)?);
        Ok(self.life.at(path))
    }

    /// A change that takes space. `number` goes into the hash: never one that RocksDB's files have a part in.
    fn write(&self, what: &str, path: &Path, number: u64) -> io::Result<PathBuf> {
        self.access.change(what, number)?.may_write(what, path)?;
        Ok(self.life.at(path))
    }

    /// A sync may fail, and else does nothing: no power cut comes.
    fn sync(&self, path: &Path) -> io::Result<()> {
        let mut state = self.access.change("sync", 0)?;
        state.sync_fails("sync", path)?;
        state.counts.syncs += 1;
        Ok(())
    }
}

/// A database of one life.
struct Database<E: ?Sized> {
    // Closes before its directory goes.
    engine: Arc<E>,
    way: Way,
    dir: PathBuf,
    /// How many bytes were written: what it takes on disk depends on RocksDB's threads.
    written: AtomicU64,
}

impl<E: ?Sized> Database<E> {
    fn new(engine: Arc<E>, way: &Way, dir: &Path) -> Self {
        Self { engine, way: way.clone(), dir: dir.to_owned(), written: AtomicU64::new(0) }
    }

    fn bytes_written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }
}

impl LogEngine for Database<dyn LogEngine> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.engine.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visit<'_>) -> io::Result<()> {
        self.engine.scan(start, end, visit)
    }

    fn write(&self, batch: WriteBatch) -> io::Result<()> {
        let record = record(&batch);
        self.way.write("write", &self.dir, u64::from(crc32c::crc32c(&record)))?;
        self.engine.write(batch)?;
        self.written.fetch_add(record.len() as u64, Ordering::Relaxed);
        self.way.sync(&self.dir)
    }

    fn bytes(&self) -> u64 {
        self.bytes_written()
    }
}

impl Database<dyn DataEngine> {
    /// Whether rows may go to tables now.
    fn may_flush(&self, what: &str) -> Result<(), EngineError> {
        let may = self.way.write(what, &self.dir, 0).and_then(|_| self.way.sync(&self.dir));
        may.map_err(engine(what))
    }
}

impl Engine for Database<dyn DataEngine> {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        self.engine.snapshot()
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        // In memory, so that nothing fails but what the dead do.
        self.way.look(&self.dir).map_err(engine("write rows"))?;
        self.written.fetch_add(record(&batch).len() as u64, Ordering::Relaxed);
        self.engine.write(batch)
    }
}

impl DataEngine for Database<dyn DataEngine> {
    fn flush(&self) -> Result<(), EngineError> {
        self.may_flush("flush rows")?;
        self.engine.flush()
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.may_flush("write a checkpoint")?;
        self.engine.checkpoint(&self.way.life.at(dir))
    }

    fn build_sst(&self, rows: &[Row]) -> Result<Bytes, EngineError> {
        self.engine.build_sst(rows)
    }

    fn ingest_sst(&self, table: &Bytes, prefix: Bytes, log_key: &[u8]) -> Result<(), EngineError> {
        self.may_flush("take over a table")?;
        self.written.fetch_add(table.len() as u64, Ordering::Relaxed);
        self.engine.ingest_sst(table, prefix.clone(), log_key)?;
        // At once: what a crash leaves must not depend on a thread.
        self.engine.latest().get(&prefix).map(drop)
    }

    fn bytes(&self) -> u64 {
        self.bytes_written()
    }
}

impl EngineHints for Database<dyn DataEngine> {
    fn latest(&self) -> Box<dyn Reader + '_> {
        self.engine.latest()
    }

    fn prepare_snapshot(&self) {
        self.engine.prepare_snapshot();
    }
}

impl Files for Way {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let real = match mode {
            OpenMode::Read | OpenMode::Update => self.look(path)?,
            _ => self.write("create", path, 0)?,
        };
        let file = SystemFiles.open(&real, mode)?;
        Ok(Box::new(Handle { file, way: self.clone(), path: path.to_owned() }))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        SystemFiles.read(&self.look(path)?)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        SystemFiles.list(&self.look(dir)?)
    }

    fn is_file(&self, path: &Path) -> bool {
        self.look(path).is_ok_and(|path| path.is_file())
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.look(path).is_ok_and(|path| path.is_dir())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        SystemFiles.create_dir(&self.write("create_dir", path, 0)?)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        match self.is_dir(path) {
            true => Ok(()),
            false => SystemFiles.create_dir_all(&self.write("create_dir", path, 0)?),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        SystemFiles.rename(&self.change("rename", from)?, &self.life.at(to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        SystemFiles.remove_file(&self.change("remove_file", path)?)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        SystemFiles.remove_dir_all(&self.change("remove_dir", path)?)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        SystemFiles.hard_link(&self.life.at(from), &self.write("link", to, 0)?)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        SystemFiles.copy(&self.life.at(from), &self.write("copy", to, 0)?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sync(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        SystemFiles.lock(&self.look(path)?)
    }
}

/// An open file of one life.
struct Handle {
    file: Box<dyn File>,
    way: Way,
    path: PathBuf,
}

impl File for Handle {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.way.look(&self.path)?;
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.way.write("write", &self.path, 0)?;
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.way.write("set_len", &self.path, 0)?;
        self.file.set_len(bytes)
    }

    fn size(&self) -> io::Result<u64> {
        self.way.look(&self.path)?;
        self.file.size()
    }

    fn sync(&self) -> io::Result<()> {
        self.way.sync(&self.path)
    }
}
