//! A simulated disk backed by real RocksDB and real files, wrapped with fencing, faults and latency.
//!
//! It differs from the in-memory disk in these ways:
//! * RocksDB uses real threads and the real clock. They do not influence the simulation's decisions, but
//!   RocksDB's files differ between runs, so traces differ from the first snapshot transfer onwards.
//! * A power cut loses no more than a kill. Corruption and fake fsyncs are not supported.
//! * An injected fault fails a whole call. RocksDB's background work never fails.
//! * Space reclamation for deleted ranges is disabled, because it would complete on another thread.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_raft_store::{
    DataEngine, DirEntry, Disk, EngineHints, File, FileLock, FileSystem, LogEngine, OpenMode, OsFileSystem,
    RocksDisk, RocksOptions, ScanVisitor,
};
use flotilla_types::engine::KvPair;
use flotilla_types::{Engine, EngineError, Reader, WriteBatch};
use futures::future::BoxFuture;

use super::data::engine_error;
use super::handle::DiskHandle;
use super::incarnation_dir::IncarnationDir;
use super::log::encode_record;

/// A block cache small enough to cause evictions.
const CACHE_BYTES: usize = 1 << 20;

/// One node incarnation's view of a disk on RocksDB.
pub struct RocksIncarnation {
    files: FaultyFiles,
    rocks: RocksDisk,
}

impl RocksIncarnation {
    /// Creates the view for the incarnation of `handle`, with its files under `root`.
    pub fn new(handle: DiskHandle, root: Arc<IncarnationDir>) -> Self {
        let options =
            RocksOptions { cache_bytes: CACHE_BYTES, unsafe_no_fsync: true, ..RocksOptions::default() };
        Self { files: FaultyFiles { handle, root }, rocks: RocksDisk::new(&options) }
    }
}

impl Disk for RocksIncarnation {
    fn open_log(&self, dir: &Path) -> io::Result<Arc<dyn LogEngine>> {
        let engine = self.rocks.open_log(&self.files.check_write("open", dir, 0)?)?;
        Ok(Arc::new(FaultyDatabase::new(engine, &self.files, dir)))
    }

    fn open_data(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        let path = self.files.check_write("open", dir, 0).map_err(engine_error("open a data database"))?;
        Ok(Arc::new(FaultyDatabase::new(self.rocks.open_data(&path)?, &self.files, dir)))
    }

    fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        let path = self.files.check_read(dir).map_err(engine_error("open a snapshot"))?;
        Ok(Arc::new(FaultyDatabase::new(self.rocks.open_data_read_only(&path)?, &self.files, dir)))
    }

    fn stage_sst(&self, sst: Bytes) -> Bytes {
        self.rocks.stage_sst(sst)
    }

    fn files(&self) -> &dyn FileSystem {
        &self.files
    }

    fn io_delay(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.files.handle.clone().io_delay())
    }
}

/// The file system of one incarnation. Every call checks fencing and faults, then maps the path into `root`.
#[derive(Clone)]
struct FaultyFiles {
    handle: DiskHandle,
    root: Arc<IncarnationDir>,
}

impl FaultyFiles {
    fn check_read(&self, path: &Path) -> io::Result<PathBuf> {
        drop(self.handle.lock_for_read()?);
        Ok(self.root.resolve(path))
    }

    fn check_rename_or_remove(&self, operation: &str, path: &Path) -> io::Result<PathBuf> {
        drop(self.handle.lock_for_write(operation, 0)?);
        Ok(self.root.resolve(path))
    }

    /// Checks a modification that needs disk space. `number` is mixed into the running hash, so it must not
    /// depend on the contents of RocksDB's files.
    fn check_write(&self, operation: &str, path: &Path, number: u64) -> io::Result<PathBuf> {
        self.handle.lock_for_write(operation, number)?.maybe_fail_write(operation, path)?;
        Ok(self.root.resolve(path))
    }

    /// Simulates an fsync, which may fail. No real fsync is needed, because power cuts lose nothing here.
    fn sync(&self, path: &Path) -> io::Result<()> {
        let mut state = self.handle.lock_for_write("sync", 0)?;
        state.maybe_fail_sync("sync", path)?;
        state.stats.syncs += 1;
        Ok(())
    }
}

/// A RocksDB engine wrapped with fencing and faults.
struct FaultyDatabase<E: ?Sized> {
    // Declared first so that the engine closes before its directory is removed.
    engine: Arc<E>,
    files: FaultyFiles,
    dir: PathBuf,
    /// The bytes written, reported as the database's size. The real size depends on RocksDB's threads.
    written: AtomicU64,
}

impl<E: ?Sized> FaultyDatabase<E> {
    fn new(engine: Arc<E>, files: &FaultyFiles, dir: &Path) -> Self {
        Self { engine, files: files.clone(), dir: dir.to_owned(), written: AtomicU64::new(0) }
    }

    fn bytes_written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }
}

impl LogEngine for FaultyDatabase<dyn LogEngine> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.engine.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: ScanVisitor<'_>) -> io::Result<()> {
        self.engine.scan(start, end, visit)
    }

    fn write(&self, batch: WriteBatch) -> io::Result<()> {
        let record = encode_record(&batch);
        self.files.check_write("write", &self.dir, u64::from(crc32c::crc32c(&record)))?;
        self.engine.write(batch)?;
        self.written.fetch_add(record.len() as u64, Ordering::Relaxed);
        self.files.sync(&self.dir)
    }
}

impl FaultyDatabase<dyn DataEngine> {
    /// Applies fencing, write faults and fsync faults to an operation that writes SSTs.
    fn check_flush(&self, operation: &str) -> Result<(), EngineError> {
        let result = self.files.check_write(operation, &self.dir, 0).and_then(|_| self.files.sync(&self.dir));
        result.map_err(engine_error(operation))
    }
}

impl Engine for FaultyDatabase<dyn DataEngine> {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        self.engine.snapshot()
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        // The write only reaches the memtable, so it fails only if the incarnation is fenced.
        self.files.check_read(&self.dir).map_err(engine_error("write a batch"))?;
        self.written.fetch_add(encode_record(&batch).len() as u64, Ordering::Relaxed);
        self.engine.write(batch)
    }
}

impl DataEngine for FaultyDatabase<dyn DataEngine> {
    fn flush(&self) -> Result<(), EngineError> {
        self.check_flush("flush the memtable")?;
        self.engine.flush()
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.check_flush("write a checkpoint")?;
        self.engine.checkpoint(&self.files.root.resolve(dir))
    }

    fn build_sst(&self, pairs: &[KvPair]) -> Result<Bytes, EngineError> {
        self.engine.build_sst(pairs)
    }

    fn ingest_sst(&self, sst: &Bytes, prefix: Bytes, log_key: &[u8]) -> Result<(), EngineError> {
        self.check_flush("ingest an SST")?;
        self.written.fetch_add(sst.len() as u64, Ordering::Relaxed);
        self.engine.ingest_sst(sst, prefix.clone(), log_key)?;
        // The read forces the queued ingestion to finish, so that the state after a crash does not depend on
        // a background thread.
        self.engine.latest_reader().get(&prefix).map(drop)
    }

    fn size_bytes(&self) -> u64 {
        self.bytes_written()
    }
}

impl EngineHints for FaultyDatabase<dyn DataEngine> {
    fn latest_reader(&self) -> Box<dyn Reader + '_> {
        self.engine.latest_reader()
    }

    fn wait_for_memory(&self) -> Option<BoxFuture<'static, ()>> {
        self.files.handle.data_stall(&self.dir)
    }

    fn prepare_read_snapshot(&self) {
        self.engine.prepare_read_snapshot();
    }
}

impl FileSystem for FaultyFiles {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let real = match mode {
            OpenMode::Read | OpenMode::Update => self.check_read(path)?,
            _ => self.check_write("create", path, 0)?,
        };
        let file = OsFileSystem.open(&real, mode)?;
        Ok(Box::new(FileHandle { file, files: self.clone(), path: path.to_owned() }))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        OsFileSystem.read(&self.check_read(path)?)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        OsFileSystem.list(&self.check_read(dir)?)
    }

    fn is_file(&self, path: &Path) -> bool {
        self.check_read(path).is_ok_and(|path| path.is_file())
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.check_read(path).is_ok_and(|path| path.is_dir())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        OsFileSystem.create_dir(&self.check_write("create_dir", path, 0)?)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        match self.is_dir(path) {
            true => Ok(()),
            false => OsFileSystem.create_dir_all(&self.check_write("create_dir", path, 0)?),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFileSystem.rename(&self.check_rename_or_remove("rename", from)?, &self.root.resolve(to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        OsFileSystem.remove_file(&self.check_rename_or_remove("remove_file", path)?)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        OsFileSystem.remove_dir_all(&self.check_rename_or_remove("remove_dir", path)?)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFileSystem.hard_link(&self.root.resolve(from), &self.check_write("link", to, 0)?)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFileSystem.copy(&self.root.resolve(from), &self.check_write("copy", to, 0)?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sync(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        OsFileSystem.lock(&self.check_read(path)?)
    }
}

/// An open file of one incarnation.
struct FileHandle {
    file: Box<dyn File>,
    files: FaultyFiles,
    path: PathBuf,
}

impl File for FileHandle {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.files.check_read(&self.path)?;
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.files.check_write("write", &self.path, 0)?;
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.files.check_write("set_len", &self.path, 0)?;
        self.file.set_len(bytes)
    }

    fn size(&self) -> io::Result<u64> {
        self.files.check_read(&self.path)?;
        self.file.size()
    }

    fn sync(&self) -> io::Result<()> {
        self.files.sync(&self.path)
    }
}
