//! The log engine on RocksDB, with the WAL enabled. Sideloaded SSTs are stored as files beside the database.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotilla_types::{WriteBatch, WriteOp};
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use rocksdb::{
    BlockBasedOptions, DB, DBCompressionType, DBRecoveryMode, Direction, IteratorMode, Options, ReadOptions,
    WriteOptions,
};

use super::engine::{LogEngine, ScanVisitor};
use super::keys::LogKey;
use super::record::{BatchSequence, decode_record};
use super::removal::RemovalCheck;
use super::sideload::{Fsync, SideloadDir, SideloadedSsts, is_sst_key};
use super::wal_corruption;
use crate::blocking::blocking;
use crate::files::{FileSystem, OpenMode, OsFileSystem};
use crate::open_files::OpenFilesShare;
use crate::rocks::{
    common_options, limit_background_jobs, open_with_retry, property, rocks_error_to_io, to_rocks_batch,
};
use crate::rocks_counters::RocksCounters;

/// The mean memtable size, if the memory budget allows it. It is small because RocksDB recycles a WAL file
/// only after a memtable switch, and an fsync is twice as fast when overwriting a recycled file as when
/// growing a new one.
const WRITE_BUFFER_BYTES: usize = 16 * 1024 * 1024;
/// A memtable grows in arena blocks, so its effective size is a multiple of this. RocksDB's default of 1 MiB
/// left only eight distinct sizes, so in a third of all three-node clusters two nodes flushed at the same
/// time.
const ARENA_BLOCK_BYTES: usize = 64 * 1024;
/// The maximum number of memtables. When all but one are full, RocksDB throttles writes to 16 MB/s or less,
/// which slows every group. This limit leaves a flush enough time to finish first.
const WRITE_BUFFERS_MAX: i32 = 12;
/// With a small budget, the log has one memtable for this many bytes, but at least three. A memtable holds at
/// least one entry, so more and smaller ones would not keep to the budget.
const BUDGET_BYTES_PER_WRITE_BUFFER: usize = 8 * 1024 * 1024;
/// Entries of this size are flushed to blob files. In SSTs, a compaction would hold one of them in memory for
/// each of its input files.
const BLOB_BYTES_MIN: u64 = 2 * 1024 * 1024;
/// The number of L0 files that triggers a compaction. Most of their entries are purged by then, so the
/// compaction copies little. Until then the files take up to about 512 MiB.
const L0_COMPACTION_TRIGGER: i32 = 8;
/// The number of L0 files at which writes stop. They are not throttled before that: the log's compaction is
/// short, but may wait for a thread behind those of the data, and a throttled log stalls all its replicas.
const L0_STOP_TRIGGER: i32 = 64;
/// Large enough that the size of L0 alone never triggers a compaction.
const LEVEL_BASE_BYTES: u64 = 8 * 1024 * 1024 * 1024;
/// The index of every SST stays in memory, outside any budget. With blocks of this size it takes about a
/// thousandth of the log.
const BLOCK_BYTES: usize = 32 * 1024;
/// A log directory smaller than this is compacted only on request.
const COMPACTION_DIR_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// The most that a requested flush is assumed to write. It follows a purge, which leaves few entries.
const PURGED_FLUSH_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The number of the oldest WAL file that recovery needs.
const OLDEST_WAL_PROPERTY: &str = "rocksdb.min-log-number-to-keep";
/// The number of flushes and compactions that have failed since the database was opened.
const ERRORS_PROPERTY: &str = "rocksdb.background-errors";

/// A node's log database.
pub(crate) struct RocksLog {
    /// Declared before `db` so that it is dropped while the database's file lock is still held.
    ssts: SideloadedSsts,
    /// `None` if reopening has failed for good.
    db: RwLock<Option<DB>>,
    /// Whether reopening has failed for lack of space, which leaves `db` open for reads.
    is_read_only: AtomicBool,
    dir: PathBuf,
    options: Options,
    removal: Mutex<RemovalCheck>,
    fsync: Fsync,
    /// Held during a write, which may switch to a recycled WAL file.
    writing: Mutex<()>,
    /// Whether entries may have been purged since the last [`LogEngine::compact`].
    has_purged: AtomicBool,
    counters: Arc<RocksCounters>,
    _open_files: OpenFilesShare,
}

impl RocksLog {
    /// Opens or creates the log database in `dir`. Its memtables take at most about `memtable_bytes`.
    pub fn open(
        dir: &Path,
        fsync: Fsync,
        sideload_dir: &SideloadDir,
        counters: Arc<RocksCounters>,
        memtable_bytes: usize,
        open_files: OpenFilesShare,
    ) -> io::Result<Self> {
        OsFileSystem.create_private_dir(dir)?;
        // Without fsync, pages may reach the disk in any order, so a hole in the WAL does not prove
        // corruption.
        if fsync == Fsync::Always {
            wal_corruption::check(dir)?;
        }
        let buffers = (memtable_bytes / BUDGET_BYTES_PER_WRITE_BUFFER).clamp(3, WRITE_BUFFERS_MAX as usize);
        let mean = (memtable_bytes / buffers).clamp(ARENA_BLOCK_BYTES, WRITE_BUFFER_BYTES);
        let mut options = options(jittered_write_buffer_bytes(mean), buffers as i32);
        limit_background_jobs(&mut options, memtable_bytes);
        open_files.apply(&mut options);
        let db = open_db(&options, dir)?;
        let has_entry = |sst_key: &[u8]| match LogKey::decode(sst_key) {
            Some(LogKey::Sst(replica, index, _)) => {
                let entry = db.get(LogKey::Entry(replica, index).encode()).map_err(rocks_error_to_io)?;
                Ok(entry.is_some())
            }
            _ => Ok(false),
        };
        let ssts = SideloadedSsts::open(dir, fsync, sideload_dir, has_entry)?;
        let removal = Mutex::new(RemovalCheck::new(dir)?);
        options.create_if_missing(false);
        Ok(Self {
            ssts,
            db: RwLock::new(Some(db)),
            is_read_only: AtomicBool::new(false),
            dir: dir.to_owned(),
            options,
            removal,
            fsync,
            writing: Mutex::default(),
            has_purged: AtomicBool::new(true),
            counters,
            _open_files: open_files,
        })
    }

    /// Returns the database, which is not reopened while the guard lives. The visitor of a scan may call it.
    fn db(&self) -> io::Result<MappedRwLockReadGuard<'_, DB>> {
        RwLockReadGuard::try_map(self.db.read_recursive(), Option::as_ref).map_err(|_| closed())
    }

    fn writable_db(&self) -> io::Result<MappedRwLockReadGuard<'_, DB>> {
        let db = self.db()?;
        if self.is_read_only.load(Ordering::Relaxed) {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(db)
        }
    }

    fn flush_and_compact(&self, can_write: &dyn Fn(u64) -> bool) -> io::Result<()> {
        let mut db = self.writable_db()?;
        self.truncate_recycled_wals(&db)?;
        // A flush that fails makes all writes wait until the log is reopened.
        if !can_write(property(&db, "rocksdb.cur-size-all-mem-tables").min(PURGED_FLUSH_BYTES_MAX)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        db.flush().map_err(rocks_error_to_io)?;
        // Once it has run out of space, RocksDB cancels compactions unless twice their input is free.
        if property(&db, ERRORS_PROPERTY) > 0 {
            drop(db);
            self.reopen()?;
            db = self.writable_db()?;
        }
        self.truncate_recycled_wals(&db)?;
        db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &crate::rocks::full_compaction_options());
        Ok(())
    }

    /// Returns the WAL files before `oldest_needed` that take space. RocksDB keeps them for recycling.
    fn recycled_wals(&self, oldest_needed: u64) -> io::Result<Vec<PathBuf>> {
        let entries = OsFileSystem.list(&self.dir)?.into_iter().filter(|entry| entry.bytes > 0);
        let paths = entries.map(|entry| self.dir.join(entry.name));
        Ok(paths
            .filter(|path| wal_corruption::wal_number(path).is_some_and(|wal| wal < oldest_needed))
            .collect())
    }

    /// Empties the recycled WAL files. An open database has no way to drop them, and expects them to exist,
    /// but it never reads them.
    fn truncate_recycled_wals(&self, db: &DB) -> io::Result<()> {
        for path in self.recycled_wals(property(db, OLDEST_WAL_PROPERTY))? {
            // Recycling renames the file. Only a write, a flush, or the recovery from an error does that.
            let _writing = self.writing.lock();
            if property(db, ERRORS_PROPERTY) > 0 {
                break;
            }
            match OsFileSystem.open(&path, OpenMode::Update) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => file?.set_len(0)?,
            }
        }
        Ok(())
    }
}

/// Opens the database, whose recovery flushes what the WAL holds. If that runs out of space, it deletes the
/// flushed files. RocksDB would keep them until an attempt succeeds, so each would take all that is freed.
fn open_db(options: &Options, dir: &Path) -> io::Result<DB> {
    let list_flushed = || -> io::Result<BTreeSet<String>> {
        let names = OsFileSystem.list(dir)?.into_iter().map(|entry| entry.name);
        Ok(names.filter(|name| name.ends_with(".sst") || name.ends_with(".blob")).collect())
    };
    let before = list_flushed()?;
    let opened = open_with_retry(|| DB::open(options, dir)).map_err(rocks_error_to_io);
    // One record of the MANIFEST adds all of the files, and a later step may be the one that has failed.
    if opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
        && let Ok(live) = DB::open_for_read_only(options, dir, false).and_then(|db| db.live_files())
        && live.iter().all(|sst| before.contains(sst.name.trim_start_matches('/')))
    {
        list_flushed()?.difference(&before).try_for_each(|name| std::fs::remove_file(dir.join(name)))?;
    }
    opened
}

fn closed() -> io::Error {
    io::Error::other("the Raft log could not be reopened")
}

/// Returns the sequence number of the last batch in `db`.
fn last_batch(db: &DB) -> io::Result<u64> {
    let key = LogKey::BatchSequence.encode();
    let Some(stored) = db.get(&key).map_err(rocks_error_to_io)? else { return Ok(0) };
    Ok(decode_record::<BatchSequence>(&key, &stored.into())?.number)
}

/// Returns a random memtable size within a quarter of `mean`. The replicas of a group write the same entries,
/// so with equal sizes they would all flush at once, which slows a whole quorum and raises commit latency.
fn jittered_write_buffer_bytes(mean: usize) -> usize {
    mean - mean / 4 + RandomState::new().hash_one(()) as usize % (mean / 2)
}

fn options(write_buffer_bytes: usize, write_buffers: i32) -> Options {
    let mut block_based = BlockBasedOptions::default();
    block_based.set_block_size(BLOCK_BYTES);
    // Entries are read once, and the other keys only when a replica opens.
    block_based.disable_cache();
    let mut options = common_options();
    options.set_block_based_table_factory(&block_based);
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    options.set_max_write_buffer_number(write_buffers);
    // Most entries of the memtables that are flushed together are purged by then, and never reach an SST.
    options.set_min_write_buffer_number_to_merge(write_buffers / 3);
    options.set_enable_blob_files(true);
    options.set_min_blob_size(BLOB_BYTES_MIN);
    options.set_enable_blob_gc(true);
    options.set_max_bytes_for_level_base(LEVEL_BASE_BYTES);
    options.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_TRIGGER);
    options.set_level_zero_slowdown_writes_trigger(L0_STOP_TRIGGER);
    options.set_level_zero_stop_writes_trigger(L0_STOP_TRIGGER);
    options.set_recycle_log_file_num(WRITE_BUFFERS_MAX as usize);
    // Recovery stops at the first bad record. If that drops acknowledged writes, `wal_corruption::check` or
    // the sync marker detects it.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // Entries are too short-lived to be worth the CPU time, and large entries are already compressed.
    options.set_compression_type(DBCompressionType::None);
    options.set_keep_log_file_num(4);
    options
}

impl LogEngine for RocksLog {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let read = || -> io::Result<Option<Bytes>> {
            if is_sst_key(key) {
                return self.ssts.get(key);
            }
            Ok(self.db()?.get(key).map_err(rocks_error_to_io)?.map(Bytes::from))
        };
        blocking(|| self.counters.reads.tracker().run(read))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: ScanVisitor<'_>) -> io::Result<()> {
        let mut bounds = ReadOptions::default();
        bounds.set_iterate_upper_bound(end);
        // The log has no block cache, so even the shortest scan may wait for the disk.
        blocking(|| {
            let db = self.db()?;
            let seek = || db.iterator_opt(IteratorMode::From(start, Direction::Forward), bounds);
            for pair in self.counters.reads.iterate(seek) {
                let (key, value) = pair.map_err(rocks_error_to_io)?;
                if !visit(&key, &value)? {
                    break;
                }
            }
            Ok(())
        })
    }

    fn write(&self, mut batch: WriteBatch) -> io::Result<()> {
        let purges = batch.ops.iter().any(|op| matches!(op, WriteOp::DeleteRange { .. }));
        let obsolete = self.ssts.write_from_batch(&mut batch)?;
        let mut options = WriteOptions::default();
        options.set_sync(self.fsync == Fsync::Always);
        let db = self.writable_db()?;
        let writing = self.writing.lock();
        let written = self.counters.count_write(|| db.write_opt(to_rocks_batch(&batch), &options));
        written.map_err(rocks_error_to_io)?;
        drop(writing);
        self.has_purged.fetch_or(purges, Ordering::Relaxed);
        self.removal.lock().check()?;
        self.ssts.remove(obsolete);
        Ok(())
    }

    fn can_reopen(&self) -> bool {
        true
    }

    fn reopen(&self) -> io::Result<()> {
        let mut db = self.db.write();
        self.removal.lock().check()?;
        let old = db.take().ok_or_else(closed)?;
        let written = last_batch(&old)?;
        let oldest_needed = property(&old, OLDEST_WAL_PROPERTY);
        drop(old);
        self.recycled_wals(oldest_needed)?.iter().try_for_each(std::fs::remove_file)?;
        let (new, reopened) = match open_db(&self.options, &self.dir) {
            Ok(new) => (new, Ok(())),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                let read_only = DB::open_for_read_only(&self.options, &self.dir, false);
                (read_only.map_err(io::Error::other)?, Err(error))
            }
            Err(error) => return Err(error),
        };
        let recovered = last_batch(&new)?;
        if recovered < written {
            let message = format!("batch {written} was written but recovery ended at batch {recovered}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        self.is_read_only.store(reopened.is_err(), Ordering::Relaxed);
        self.has_purged.store(true, Ordering::Relaxed);
        *db = Some(new);
        reopened
    }

    fn stats(&self) -> crate::DatabaseStats {
        self.db().map(|db| crate::rocks::database_stats(&db)).unwrap_or_default()
    }

    fn compact(&self, force: bool, can_write: &dyn Fn(u64) -> bool) -> io::Result<()> {
        let has_purged = self.has_purged.swap(false, Ordering::Relaxed);
        if !force && (!has_purged || OsFileSystem.tree_bytes(&self.dir) < COMPACTION_DIR_BYTES_MIN) {
            return Ok(());
        }
        self.flush_and_compact(can_write).inspect_err(|_| self.has_purged.store(true, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, RocksDisk, RocksOptions};

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn hung_scan_does_not_block_the_only_worker() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksDisk::new(&RocksOptions::default());
        let log = disk.open_log(&dir.path().join("log")).unwrap();
        let mut batch = WriteBatch::default();
        batch.put(b"small".to_vec(), vec![7u8]);
        log.write(batch).unwrap();
        let scan = tokio::spawn(async move {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            let mut has_other_task_run = false;
            let scanned = log.scan(b"a", b"z", &mut |_, _| {
                has_other_task_run = receiver.recv_timeout(std::time::Duration::from_secs(60)).is_ok();
                Ok(false)
            });
            scanned.is_ok() && has_other_task_run
        });
        assert!(scan.await.unwrap());
    }

    #[test]
    fn large_entries_stay_out_of_ssts_and_a_purge_frees_their_space() {
        let dir = tempfile::tempdir().unwrap();
        let db = DB::open(&options(WRITE_BUFFER_BYTES, WRITE_BUFFERS_MAX), dir.path()).unwrap();
        let entry = vec![7; BLOB_BYTES_MIN as usize];
        db.put("b", &entry).unwrap();
        db.flush().unwrap();
        assert!(db.get("b").unwrap() == Some(entry));
        assert!(db.live_files().unwrap().iter().all(|sst| sst.size < BLOCK_BYTES));
        assert!(crate::rocks::database_stats(&db).sst_bytes > BLOB_BYTES_MIN);
        let mut purge = rocksdb::WriteBatch::default();
        purge.delete_range("a", "c");
        db.write(purge).unwrap();
        db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &crate::rocks::full_compaction_options());
        assert_eq!(db.property_int_value("rocksdb.live-blob-file-size").unwrap(), Some(0));
    }

    #[test]
    fn jittered_memtables_fill_at_different_writes() {
        let writes_until_full = |extra: usize| {
            let dir = tempfile::tempdir().unwrap();
            let options = options(WRITE_BUFFER_BYTES + extra * 200_000, WRITE_BUFFERS_MAX);
            let db = DB::open(&options, dir.path()).unwrap();
            (0..10_000u32).position(|key| {
                db.put(key.to_be_bytes(), [7; 4000]).unwrap();
                db.property_int_value("rocksdb.num-immutable-mem-table").unwrap() > Some(0)
            })
        };
        let writes: BTreeSet<_> = (0..3).filter_map(writes_until_full).collect();
        assert_eq!(writes.len(), 3, "{writes:?}");
    }

    mod root {
        use flotilla_test_support::small_disk::SmallDisk;

        use super::*;
        use crate::open_files::OpenFiles;

        #[test]
        fn log_keeps_its_writes_and_takes_no_space_while_it_cannot_be_reopened() {
            const MIB: u64 = 1 << 20;
            let dir = tempfile::tempdir().unwrap();
            let disk = SmallDisk::mount(&dir.path().join("small"), 128 * MIB);
            // Four memtables of 6 to 10 MiB wait for one flush, but a recovery writes an SST for each.
            let open_files = OpenFiles::new(u32::MAX).take();
            let path = disk.path.join("log");
            let sideload_dir = SideloadDir::default();
            let log =
                RocksLog::open(&path, Fsync::Always, &sideload_dir, Arc::default(), 96 << 20, open_files)
                    .unwrap();
            let value = Bytes::from(vec![7; MIB as usize / 4]);
            let write = |number: u32| {
                let mut batch = WriteBatch::default();
                batch.put(format!("key-{number}").into_bytes(), value.clone());
                log.write(batch)
            };
            let has_all =
                |count| (0..count).all(|n| log.get(format!("key-{n}").as_bytes()).unwrap().is_some());
            (0..64).try_for_each(write).unwrap();
            disk.fill();
            let failed = (64..).find(|number| write(*number).is_err()).unwrap();

            disk.leave_free(11 * MIB);
            assert_eq!(log.reopen().unwrap_err().kind(), io::ErrorKind::StorageFull);
            assert!(disk.free_bytes() > 10 * MIB, "{}", disk.free_bytes());
            assert!(has_all(failed));

            disk.leave_free(u64::MAX);
            log.reopen().unwrap();
            write(failed).unwrap();
            assert!(has_all(failed + 1));
        }
    }
}
