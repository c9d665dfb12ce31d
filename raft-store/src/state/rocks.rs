//! A data database in RocksDB, without a WAL, behind a write-back cache.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::engine::{KvPair, KvPairs, PairVisitor};
use flotilla_types::{Engine, EngineError, Reader, WriteBatch, WriteOp};
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, Direction, FlushOptions, IteratorMode, ReadOptions, ReadTier, Snapshot};

use super::delete_files_in_range::delete_ssts_in_ranges;
use super::engine::{CachePolicy, DataEngine, EngineHints};
use super::ingest_queue::IngestQueue;
use super::inline_scan::InlineReader;
use super::manual_compaction::ManualCompactor;
use super::shared_iterator::SharedIterator;
use super::shared_resources::{SharedResources, WRITE_CACHE_BYTES_RANGE};
use super::sst_builder;
use super::tuning;
use super::view::StorageFailure;
use super::write_buffers::Registration;
use super::write_cache::WriteCache;
use crate::blocking::blocking;
use crate::disk_reads::DiskReads;
use crate::log::sideload::SideloadDir;
use crate::open_files::OpenFilesShare;
use crate::rocks::{open_with_retry, property, rocks_error_context, size_bytes, to_rocks_batch};
use crate::rocks_counters::RocksCounters;

/// The write cache limit during a bulk load. Bulk-loaded keys are not overwritten soon, so caching more of
/// them would only use memory.
const BULK_LOAD_CACHE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// How often a waiting writer checks whether a write stall has ended.
const WRITE_STALL_POLL_INTERVAL: Duration = Duration::from_millis(5);

thread_local! {
    /// The options of a read that fails instead of going to the disk.
    static MEMORY_ONLY: ReadOptions = {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        options
    };
}

/// A replica's data database on RocksDB.
pub(crate) struct RocksDataEngine {
    cached_db: Arc<CachedDb>,
    shared: SharedResources,
    registration: Arc<Registration>,
    /// The directory of the log's sideloaded SSTs, from which ingestion hard-links them.
    sideload_dir: SideloadDir,
    /// Whether the state machine is bulk loading data that no client can read yet.
    bulk_loading: AtomicBool,
    /// See [`EngineHints::written_bytes`].
    written_bytes: AtomicU64,
    _open_files: OpenFilesShare,
}

/// The database and its buffered writes, shared with the node's [write-back thread](super::write_buffers).
pub(super) struct CachedDb {
    db: Arc<DB>,
    cache: RwLock<WriteCache>,
    ingest_queue: Arc<IngestQueue>,
    compactor: Arc<ManualCompactor>,
    /// Held during a write-back, so that generations reach RocksDB in order.
    writeback_lock: Mutex<()>,
    /// Whether scans of read snapshots fill the block cache. Those of a checkpoint do not, because it is
    /// scanned only once.
    cache_policy: CachePolicy,
    counters: Arc<RocksCounters>,
}

impl RocksDataEngine {
    pub fn open(
        dir: &Path,
        shared: &SharedResources,
        sideload_dir: &SideloadDir,
    ) -> Result<Self, EngineError> {
        let mut options = shared.options();
        let open_files = shared.open_files.take();
        open_files.apply(&mut options);
        let db = open_with_retry(|| DB::open(&options, dir));
        let db = db.map_err(rocks_error_context("open a data database"))?;
        IngestQueue::remove_leftovers(dir)
            .map_err(|error| EngineError::new("open a data database", error))?;
        Ok(Self::new(db, shared, sideload_dir.clone(), open_files, CachePolicy::Fill))
    }

    pub fn open_read_only(dir: &Path, shared: &SharedResources) -> Result<Self, EngineError> {
        let mut options = shared.options();
        let open_files = shared.open_files.take();
        // With a limit, RocksDB also does not open and validate every SST up front.
        open_files.apply(&mut options);
        let db = DB::open_for_read_only(&options, dir, false);
        let db = db.map_err(rocks_error_context("open a checkpoint read-only"))?;
        Ok(Self::new(db, shared, SideloadDir::default(), open_files, CachePolicy::NoFill))
    }

    fn new(
        db: DB,
        shared: &SharedResources,
        sideload_dir: SideloadDir,
        open_files: OpenFilesShare,
        cache_policy: CachePolicy,
    ) -> Self {
        shared.open_databases.fetch_add(1, Ordering::Relaxed);
        let db = Arc::new(db);
        let compactor = ManualCompactor::new(db.clone(), shared);
        let ingest_queue = IngestQueue::new(db.clone(), compactor.clone());
        let cached_db = Arc::new(CachedDb {
            db,
            cache: RwLock::default(),
            ingest_queue,
            compactor,
            writeback_lock: Mutex::default(),
            cache_policy,
            counters: shared.counters.clone(),
        });
        Self {
            registration: shared.write_buffers.register(cached_db.clone()),
            cached_db,
            shared: shared.clone(),
            sideload_dir,
            bulk_loading: AtomicBool::new(false),
            written_bytes: AtomicU64::new(0),
            _open_files: open_files,
        }
    }

    /// The size at which the active generation is written back.
    fn write_cache_bytes_max(&self) -> usize {
        let share = self.shared.write_cache_bytes_max();
        if self.bulk_loading.load(Ordering::Relaxed) { share.min(BULK_LOAD_CACHE_BYTES_MAX) } else { share }
    }

    /// Starts a write-back if the active generation is full. Blocks only if the previous write-back is still
    /// running and the active generation has grown to twice its limit.
    fn maybe_write_back(&self) -> Result<(), EngineError> {
        let max = self.write_cache_bytes_max();
        let outdated = {
            let mut cache = self.cached_db.cache.write();
            if cache.active.bytes() <= max && !cache.active.is_near_rehash() {
                return Ok(());
            }
            if cache.immutable.is_some() {
                let is_over_limit = cache.active.bytes() > 2 * max;
                drop(cache);
                return if is_over_limit { self.cached_db.drain_from_task() } else { Ok(()) };
            }
            cache.rotate()
        };
        if self.shared.write_buffers.wake(outdated) { Ok(()) } else { self.cached_db.drain() }
    }
}

impl Drop for RocksDataEngine {
    fn drop(&mut self) {
        // Draining saves applying these writes again after a reopen. A failure is harmless, because the Raft
        // log still has their entries.
        let _ = self.cached_db.drain();
        // The database must be closed when this returns, so the write-back thread must release it first.
        self.shared.write_buffers.unregister(&self.registration);
        self.cached_db.ingest_queue.close();
        self.cached_db.compactor.close();
        if *self.bulk_loading.get_mut() {
            self.sideload_dir.set_bulk_loading(false);
        }
        self.shared.open_databases.fetch_sub(1, Ordering::Relaxed);
    }
}

impl CachedDb {
    /// Returns the memory that emptying the write cache would free.
    pub fn cache_bytes(&self) -> usize {
        if self.ingest_queue.check_healthy().is_ok() { self.cache.read().bytes() } else { 0 }
    }

    /// Returns the size of the memtables that are not flushed yet. May block on the disk.
    pub fn memtable_bytes(&self) -> usize {
        property(&self.db, "rocksdb.cur-size-all-mem-tables") as usize
    }

    /// Writes back the immutable generation, and returns whether there was one. A failure is recorded, and
    /// the next write reports it.
    pub fn write_back_immutable(&self) -> bool {
        let has_immutable = self.cache.read().immutable.is_some();
        if has_immutable {
            let _writeback = self.writeback_lock.lock();
            let _ = self.write_back();
        }
        has_immutable
    }

    /// Writes back all cached writes and frees their memory. A failure is recorded, and the next write
    /// reports it.
    pub fn empty_cache(&self) {
        let _ = self.drain();
        let mut cache = self.cache.write();
        let _outdated =
            (cache.flushed.take(), cache.active.is_empty().then(|| std::mem::take(&mut cache.active)));
        drop(cache);
    }

    /// Writes the memtables to SSTs, and waits for that.
    pub fn flush_memtables(&self) -> Result<(), EngineError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_opt(&options).map_err(rocks_error_context("flush the memtable"))
    }

    fn write(&self, batch: rocksdb::WriteBatch) -> Result<(), EngineError> {
        let mut options = rocksdb::WriteOptions::default();
        options.disable_wal(true);
        // A write stall blocks this call until a flush has finished, which on a hung disk is never.
        let written = blocking(|| self.counters.count_write(|| self.db.write_opt(batch, &options)));
        written.map_err(rocks_error_context("write to the data database"))
    }

    /// Ingests queued SSTs, then writes the immutable generation to RocksDB. The caller must hold
    /// `writeback_lock`.
    fn write_back(&self) -> Result<(), EngineError> {
        let immutable = {
            let cache = self.cache.read();
            cache.check_healthy()?;
            cache.immutable.clone()
        };
        self.ingest_queue.ingest()?;
        let Some(immutable) = immutable else { return Ok(()) };
        let written = self.write(immutable.to_sorted_batch());
        let mut cache = self.cache.write();
        match &written {
            Ok(()) => cache.flushed = cache.immutable.take(),
            Err(error) => cache.failure = Some(StorageFailure::from_error(error)),
        }
        written
    }

    /// Reads a key from RocksDB, bypassing the write cache. Only a read from memory stays on the async
    /// worker thread.
    fn get_from_db(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if self.ingest_queue.may_contain(key) {
            blocking(|| self.ingest_queue.ingest())?;
        }
        if let Some(value) = self.get_from_db_memory(key) {
            return Ok(value);
        }
        let value = blocking(|| self.counters.count_disk_read(|| self.db.get(key)));
        Ok(value.map_err(rocks_error_context("read a key"))?.map(Bytes::from))
    }

    /// Reads a key from RocksDB's memtables and block cache. Returns `None` if only the disk can tell.
    fn get_from_db_memory(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let cached = self.counters.count_read(|| MEMORY_ONLY.with(|options| self.db.get_opt(key, options)));
        // RocksDB reports a block that is not cached with an error or with an empty value.
        let value = cached.ok().filter(|value| value.as_ref().is_none_or(|value| !value.is_empty()))?;
        Some(value.map(Bytes::from))
    }

    /// Ingests all queued SSTs and writes all cached writes to RocksDB's memtable.
    fn drain(&self) -> Result<(), EngineError> {
        let _writeback = self.writeback_lock.lock();
        self.drain_locked()
    }

    /// Like `drain`, but first moves other tasks off this thread if it may be slow.
    fn drain_from_task(&self) -> Result<(), EngineError> {
        if self.is_slow_to_drain() { blocking(|| self.drain()) } else { self.drain() }
    }

    fn is_slow_to_drain(&self) -> bool {
        self.writeback_lock.is_locked() || !self.ingest_queue.is_empty() || {
            let cache = self.cache.read();
            cache.immutable.is_some() || cache.active.bytes() > *WRITE_CACHE_BYTES_RANGE.start()
        }
    }

    fn drain_locked(&self) -> Result<(), EngineError> {
        // A writer may rotate the cache at any time. Its immutable generation is older, and must be written
        // back before this call can rotate.
        let outdated = loop {
            self.write_back()?;
            let mut cache = self.cache.write();
            if cache.immutable.is_none() {
                break cache.rotate();
            }
        };
        drop(outdated);
        self.write_back()
    }

    fn drained_snapshot(&self, cache_policy: CachePolicy) -> Box<dyn Reader + '_> {
        let fill_cache = cache_policy == CachePolicy::Fill;
        let _writeback = self.writeback_lock.lock();
        match self.drain_locked() {
            Ok(()) => {
                let reads = self.counters.reads.as_ref();
                let iterator = SharedIterator::new(&self.db, reads.tracker(), fill_cache);
                let compactor = &self.compactor;
                Box::new(RocksReader { iterator, snapshot: self.db.snapshot(), reads, compactor, fill_cache })
            }
            Err(error) => Box::new(FailedReader(StorageFailure::from_error(&error))),
        }
    }
}

impl Engine for RocksDataEngine {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        self.cached_db.drained_snapshot(self.cached_db.cache_policy)
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        let sizes = batch.ops.iter().map(|op| match op {
            WriteOp::Put { key, value } => key.len() + value.len(),
            WriteOp::Delete { .. } | WriteOp::DeleteRange { .. } => 0,
        });
        self.written_bytes.fetch_add(sizes.sum::<usize>() as u64, Ordering::Relaxed);
        // The cache holds only point writes, so a range delete goes directly to RocksDB, after all earlier
        // writes.
        if has_range_delete(&batch) {
            return blocking(|| {
                let _writeback = self.cached_db.writeback_lock.lock();
                self.cached_db.drain_locked()?;
                let _outdated = self.cached_db.cache.write().flushed.take();
                self.cached_db.write(to_rocks_batch(&batch))
            });
        }
        self.cached_db.ingest_queue.check_healthy()?;
        {
            let mut cache = self.cached_db.cache.write();
            cache.check_healthy()?;
            cache.active.extend(batch);
            self.shared.write_buffers.on_write(&self.registration, cache.bytes());
            if cache.active.bytes() <= *WRITE_CACHE_BYTES_RANGE.start() {
                return Ok(());
            }
        }
        self.maybe_write_back()
    }
}

impl DataEngine for RocksDataEngine {
    fn flush(&self) -> Result<(), EngineError> {
        self.cached_db.drain()?;
        self.cached_db.flush_memtables()
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.cached_db.drain()?;
        let checkpoint =
            Checkpoint::new(&self.cached_db.db).map_err(rocks_error_context("begin a checkpoint"))?;
        checkpoint.create_checkpoint(dir).map_err(rocks_error_context("write a checkpoint"))
    }

    fn build_sst(&self, pairs: &[KvPair]) -> Result<Bytes, EngineError> {
        sst_builder::build(pairs)
    }

    fn ingest_sst(&self, sst: &Bytes, prefix: Bytes, log_key: &[u8]) -> Result<(), EngineError> {
        // During a bulk load, ingest each SST immediately. No client waits for apply then, and a dump's SSTs
        // may overlap: ingested together, they would all land in L0 and need a compaction.
        let ingest_now = self.bulk_loading.load(Ordering::Relaxed);
        if ingest_now {
            self.cached_db.drain()?;
        }
        self.cached_db.ingest_queue.add(sst, prefix, |to| self.sideload_dir.hard_link(log_key, to))?;
        if ingest_now { self.cached_db.ingest_queue.ingest() } else { Ok(()) }
    }

    fn size_bytes(&self) -> u64 {
        // The cache is read before the database, so that a concurrent write-back is never missed.
        let cache = {
            let cache = self.cached_db.cache.read();
            cache.active.bytes() + cache.immutable.as_ref().map_or(0, |older| older.bytes())
        };
        size_bytes(&self.cached_db.db) + cache as u64 + self.cached_db.ingest_queue.bytes()
    }

    fn stats(&self) -> crate::DatabaseStats {
        crate::rocks::database_stats(&self.cached_db.db)
    }
}

impl EngineHints for RocksDataEngine {
    fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    fn latest_reader(&self) -> Box<dyn Reader + '_> {
        Box::new(LatestReader(&self.cached_db))
    }

    fn memory_reader(&self) -> Box<dyn Reader + '_> {
        Box::new(MemoryReader(&self.cached_db))
    }

    fn snapshot_no_fill_cache(&self) -> Box<dyn Reader + '_> {
        self.cached_db.drained_snapshot(CachePolicy::NoFill)
    }

    fn inline_snapshot(&self) -> Option<Box<dyn Reader + '_>> {
        let has_cached_writes = {
            let cache = self.cached_db.cache.read();
            !cache.active.is_empty() || cache.immutable.is_some()
        };
        if has_cached_writes || !self.cached_db.ingest_queue.is_empty() {
            return None;
        }
        Some(Box::new(InlineReader::new(&self.cached_db.db, &self.cached_db.compactor)))
    }

    fn prepare_read_snapshot(&self) {
        // A failure is recorded, and the read snapshot reports it.
        let _ = self.cached_db.drain_from_task();
    }

    fn is_read_snapshot_prepared(&self) -> bool {
        !self.cached_db.is_slow_to_drain()
    }

    fn prepare_write(&self, batch: &WriteBatch, is_closed: &dyn Fn() -> bool) {
        // Most writes only reach the write cache. Do not query RocksDB for those, because reading a property
        // takes a mutex that RocksDB may hold during disk reads.
        let reaches_db = has_range_delete(batch) || {
            let cache = self.cached_db.cache.read();
            cache.immutable.is_some() && cache.active.bytes_with(batch) > 2 * self.write_cache_bytes_max()
        };
        let bulk_loading = self.bulk_loading.load(Ordering::Relaxed);
        if reaches_db || bulk_loading {
            blocking(|| {
                while tuning::is_write_stopped(&self.cached_db.db, bulk_loading) && !is_closed() {
                    std::thread::sleep(WRITE_STALL_POLL_INTERVAL);
                    self.shared.counters.add_stall(WRITE_STALL_POLL_INTERVAL);
                }
                if reaches_db && !is_closed() {
                    let _writeback = self.cached_db.writeback_lock.lock();
                    // A failure is recorded, and the write that follows reports it.
                    let _ = self.cached_db.write_back();
                }
            });
        }
    }

    fn wait_for_memory(&self) -> Option<BoxFuture<'static, ()>> {
        self.shared.write_buffers.wait_for_space().map(|wait| {
            let counters = self.shared.counters.clone();
            Box::pin(async move {
                let started = tokio::time::Instant::now();
                wait.await;
                counters.add_stall(started.elapsed());
            }) as BoxFuture<'static, ()>
        })
    }

    fn set_bulk_loading(&self, bulk_loading: bool) {
        if self.bulk_loading.swap(bulk_loading, Ordering::Relaxed) == bulk_loading {
            return;
        }
        self.sideload_dir.set_bulk_loading(bulk_loading);
        let _outdated = self.cached_db.cache.write().flushed.take();
        let memtable_bytes = self.shared.write_buffers.memtable_bytes_max();
        if let Err(error) =
            blocking(|| tuning::defer_compaction(&self.cached_db.db, memtable_bytes, bulk_loading))
        {
            tracing::warn!(
                %error,
                "cannot change the L0 compaction trigger; reads or the restore may be slower"
            );
        }
    }

    fn delete_files_in_ranges(&self, ranges: &[(Bytes, Bytes)]) -> Result<(), EngineError> {
        delete_ssts_in_ranges(&self.cached_db.db, ranges, || self.flush())
            .map(|bytes| self.cached_db.compactor.on_ssts_deleted(bytes))
    }

    fn compact_deleted(&self, ranges: Vec<(Bytes, Bytes)>, on_freed: Box<dyn Fn() + Send>) {
        self.cached_db.compactor.add_deleted_ranges(ranges, on_freed);
    }

    fn compact_slice(&self, start: Bytes) -> BoxFuture<'static, Result<Option<Bytes>, EngineError>> {
        let compacted = self.cached_db.compactor.add_slice(start);
        Box::pin(async move { compacted.await.unwrap_or_else(|_| Err(super::engine::closed_error())) })
    }
}

fn has_range_delete(batch: &WriteBatch) -> bool {
    batch.ops.iter().any(|op| matches!(op, WriteOp::DeleteRange { .. }))
}

/// A reader of the latest writes, through the write cache and without a read snapshot. Its reads are
/// consistent only while no other thread writes.
struct LatestReader<'a>(&'a CachedDb);

impl Reader for LatestReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(value) = self.0.cache.read().get(key) {
            return Ok(value.clone());
        }
        self.0.get_from_db(key)
    }

    fn get_with(&self, key: &[u8], visit: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        if let Some(value) = self.0.cache.read().get(key) {
            value.iter().for_each(visit);
            return Ok(());
        }
        self.0.get_from_db(key)?.iter().for_each(visit);
        Ok(())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        if let Err(error) = self.0.drain_from_task() {
            return Box::new(std::iter::once(Err(error)));
        }
        let Some(options) = range_options(start, end) else { return Box::new(std::iter::empty()) };
        let seek = || self.0.db.iterator_opt(IteratorMode::From(start, Direction::Forward), options);
        to_pairs(self.0.counters.reads.iterate(seek))
    }
}

/// Like [`LatestReader`], but only for the keys that are in memory.
struct MemoryReader<'a>(&'a CachedDb);

impl Reader for MemoryReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(value) = self.0.cache.read().get(key) {
            return Ok(value.clone());
        }
        if self.0.ingest_queue.may_contain(key) {
            return Err(needs_disk());
        }
        self.0.get_from_db_memory(key).ok_or_else(needs_disk)
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> KvPairs<'a> {
        Box::new(std::iter::once(Err(needs_disk())))
    }
}

fn needs_disk() -> EngineError {
    EngineError::new("read from memory", "the read needs the disk")
}

/// A reader of a RocksDB read snapshot. It does not consult the write cache, which must be drained first.
struct RocksReader<'a> {
    /// Declared first, so that it is dropped before the read snapshot that it reads.
    iterator: SharedIterator<'a>,
    snapshot: Snapshot<'a>,
    reads: &'a DiskReads,
    compactor: &'a Arc<ManualCompactor>,
    fill_cache: bool,
}

impl Reader for RocksReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.reads.tracker().run(|| self.snapshot.get(key));
        Ok(value.map_err(rocks_error_context("read a key"))?.map(Bytes::from))
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        let Some(mut options) = range_options(start, end) else { return Box::new(std::iter::empty()) };
        options.fill_cache(self.fill_cache);
        let seek = || self.snapshot.iterator_opt(IteratorMode::From(start, Direction::Forward), options);
        to_pairs(self.reads.iterate(seek))
    }

    fn scan_with(&self, start: &[u8], end: &[u8], visit: &mut PairVisitor<'_>) -> Result<(), EngineError> {
        if self.fill_cache {
            self.compactor.on_seek();
        }
        self.iterator.scan_with(&self.snapshot, start, end, visit)
    }
}

/// Returns the read options for a scan of `start..end`, where an empty `end` is unbounded. Returns `None` for
/// an empty range, which must not be passed to RocksDB.
fn range_options(start: &[u8], end: &[u8]) -> Option<ReadOptions> {
    let mut options = ReadOptions::default();
    if !end.is_empty() {
        if start >= end {
            return None;
        }
        options.set_iterate_upper_bound(end);
    }
    Some(options)
}

fn to_pairs<'a>(
    reader: impl Iterator<Item = Result<(Box<[u8]>, Box<[u8]>), rocksdb::Error>> + 'a,
) -> KvPairs<'a> {
    Box::new(reader.map(|pair| -> Result<KvPair, EngineError> {
        let (key, value) = pair.map_err(rocks_error_context("scan a key range"))?;
        Ok((Bytes::from(key), Bytes::from(value)))
    }))
}

/// The reader returned when the write cache could not be drained. Every read reports that failure.
struct FailedReader(StorageFailure);

impl Reader for FailedReader {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(self.0.to_error("take a read snapshot"))
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> KvPairs<'a> {
        Box::new(std::iter::once(Err(self.0.to_error("take a read snapshot"))))
    }
}

#[cfg(test)]
impl RocksDataEngine {
    /// Opens a database that has no log to link SSTs from.
    pub fn open_for_test(dir: &Path, shared: &SharedResources) -> Self {
        Self::open(dir, shared, &SideloadDir::default()).expect("open a data database")
    }

    /// Writes one pair.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), EngineError> {
        let mut batch = WriteBatch::default();
        batch.put(key, value);
        self.write(batch)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Write(Vec<(u8, Option<u16>)>),
        DeleteRange(u8, u8),
        /// Takes a read snapshot, writes, and checks that the read snapshot is unchanged.
        Snapshot,
        Checkpoint,
        Flush,
        BulkLoading(bool),
        Reopen,
    }

    fn step() -> impl Strategy<Value = Step> {
        let point = (any::<u8>(), prop::option::weighted(0.8, 0u16..20_000));
        prop_oneof![
            12 => prop::collection::vec(point, 1..30).prop_map(Step::Write),
            1 => (any::<u8>(), any::<u8>()).prop_map(|(a, b)| Step::DeleteRange(a.min(b), a.max(b))),
            2 => Just(Step::Snapshot),
            1 => Just(Step::Checkpoint),
            1 => Just(Step::Flush),
            1 => any::<bool>().prop_map(Step::BulkLoading),
            1 => Just(Step::Reopen),
        ]
    }

    type Model = BTreeMap<Bytes, Bytes>;

    fn key(key: u8) -> Bytes {
        Bytes::from(vec![b'k', key])
    }

    fn batch(writes: &[(u8, Option<u16>)], model: &mut Model) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for (at, len) in writes {
            match len {
                Some(len) => {
                    let value = Bytes::from(vec![*len as u8; usize::from(*len)]);
                    model.insert(key(*at), value.clone());
                    batch.put(key(*at), value);
                }
                None => {
                    model.remove(&key(*at));
                    batch.delete(key(*at));
                }
            }
        }
        batch
    }

    fn assert_matches_model(reader: &dyn Reader, model: &Model) {
        for at in 0..=u8::MAX {
            assert_eq!(reader.get(&key(at)).unwrap(), model.get(&key(at)).cloned(), "key {at}");
        }
        let all: Vec<KvPair> = reader.scan(b"", b"").map(Result::unwrap).collect();
        assert_eq!(all, model.clone().into_iter().collect::<Vec<KvPair>>());
        let start = key(20);
        let end = key(90);
        let subset: Vec<KvPair> = reader.scan(&start, &end).map(Result::unwrap).collect();
        let expected = model.range(start..end).map(|(key, value)| (key.clone(), value.clone()));
        assert_eq!(subset, expected.collect::<Vec<KvPair>>());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(24) })]

        #[test]
        fn engine_with_write_cache_matches_model(steps in prop::collection::vec(step(), 1..80)) {
            let dir = tempfile::tempdir().unwrap();
            let shared = SharedResources::new(1 << 20, 4 << 20);
            let db_path = dir.path().join("db");
            let open = || RocksDataEngine::open_for_test(&db_path, &shared);
            let mut data = open();
            let mut model = Model::new();
            for (at, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Write(writes) => data.write(batch(&writes, &mut model)).unwrap(),
                    Step::DeleteRange(start, end) if start < end => {
                        let mut batch = WriteBatch::default();
                        batch.delete_range(key(start), key(end));
                        data.write(batch).unwrap();
                        model.retain(|at, _| *at < key(start) || *at >= key(end));
                    }
                    Step::DeleteRange(..) => {}
                    Step::Snapshot => {
                        let snapshot = data.snapshot();
                        let model_then = model.clone();
                        data.write(batch(&[(1, Some(7)), (2, None)], &mut model)).unwrap();
                        assert_matches_model(&*snapshot, &model_then);
                    }
                    Step::Checkpoint => {
                        let path = dir.path().join(format!("checkpoint-{at}"));
                        data.checkpoint(&path).unwrap();
                        let copy = RocksDataEngine::open_read_only(&path, &shared).unwrap();
                        assert_matches_model(&*copy.snapshot(), &model);
                    }
                    Step::Flush => data.flush().unwrap(),
                    Step::BulkLoading(bulk_loading) => data.set_bulk_loading(bulk_loading),
                    Step::Reopen => {
                        drop(data);
                        data = open();
                    }
                }
                prop_assert_eq!(data.latest_reader().get(&key(1)).unwrap(), model.get(&key(1)).cloned());
            }
            assert_matches_model(&*data.latest_reader(), &model);
            assert_matches_model(&*data.snapshot(), &model);
        }
    }

    #[test]
    fn overwritten_keys_reach_rocksdb_once() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedResources::new(1 << 20, 64 << 20);
        let data = RocksDataEngine::open_for_test(dir.path(), &shared);
        let mut model = Model::new();
        for iteration in 0..20_000u16 {
            data.write(batch(&[(3, Some(iteration % 100)), (4, Some(5))], &mut model)).unwrap();
        }
        assert!(data.cached_db.cache.read().active.bytes() < 1000);
        assert_eq!(data.cached_db.db.latest_sequence_number(), 0);
        assert_matches_model(&*data.snapshot(), &model);
        assert_eq!(data.cached_db.db.latest_sequence_number(), 2);
    }

    #[test]
    fn flushed_generation_is_readable_until_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let data = RocksDataEngine::open_for_test(dir.path(), &SharedResources::new(1 << 20, 64 << 20));
        let mut model = Model::new();
        let cached = |at: u8| data.cached_db.cache.read().get(&key(at)).cloned();
        data.write(batch(&[(3, Some(7)), (4, None)], &mut model)).unwrap();
        data.flush().unwrap();
        assert_eq!((cached(3), cached(4), cached(5)), (Some(model.get(&key(3)).cloned()), Some(None), None));
        data.write(batch(&[(5, Some(1))], &mut model)).unwrap();
        data.flush().unwrap();
        assert_eq!((cached(3), cached(5).is_some()), (None, true));
        let mut deletes = WriteBatch::default();
        deletes.delete_range(key(0), key(9));
        data.write(deletes).unwrap();
        assert_eq!(cached(5), None);
        assert_eq!(data.latest_reader().get(&key(5)).unwrap(), None);
    }

    #[test]
    fn nearly_full_map_rotates_below_byte_limit() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedResources::new(1 << 20, 64 << 20);
        let data = RocksDataEngine::open_for_test(dir.path(), &shared);
        for key in 0..10_000u32 {
            data.put(key.to_be_bytes().to_vec(), vec![7]).unwrap();
        }
        let cache = data.cached_db.cache.read();
        assert!(cache.immutable.is_some() || cache.flushed.is_some());
    }

    #[test]
    fn read_snapshot_is_unprepared_while_drain_is_slow() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedResources::new(1 << 20, 64 << 20);
        let data = RocksDataEngine::open_for_test(dir.path(), &shared);
        let many: Vec<_> = (0..20).map(|key| (key, Some(20_000))).collect();
        data.write(batch(&many, &mut Model::new())).unwrap();
        assert!(!data.is_read_snapshot_prepared());
        data.prepare_read_snapshot();
        data.write(batch(&many[..1], &mut Model::new())).unwrap();
        assert!(data.is_read_snapshot_prepared(), "a small write must not undo the preparation");
        let _checkpoint = data.cached_db.writeback_lock.lock();
        assert!(!data.is_read_snapshot_prepared());
    }

    #[test]
    fn hung_database_does_not_keep_the_others_waiting_for_memory() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedResources::new(1 << 20, 4 << 20);
        let [hung, healthy] =
            ["hung", "healthy"].map(|name| RocksDataEngine::open_for_test(&dir.path().join(name), &shared));
        let _hang = hung.cached_db.writeback_lock.lock();
        for (data, bytes) in [(&hung, 1 << 20), (&healthy, 5 << 20)] {
            data.put(key(1), vec![7_u8; bytes]).unwrap();
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let wait = healthy.wait_for_memory().expect("the budget is exceeded");
        runtime.block_on(async { tokio::time::timeout(Duration::from_secs(60), wait).await }).unwrap();
    }

    #[test]
    fn bulk_loading_shrinks_write_cache() {
        let dir = tempfile::tempdir().unwrap();
        let data = RocksDataEngine::open_for_test(dir.path(), &SharedResources::new(1 << 20, 64 << 20));
        data.set_bulk_loading(true);
        for iteration in 0..600u32 {
            data.put(iteration.to_be_bytes().to_vec(), vec![7; 20_000]).unwrap();
            assert!(data.cached_db.cache.read().active.bytes() <= 2 * BULK_LOAD_CACHE_BYTES_MAX);
        }
        data.set_bulk_loading(false);
        assert_eq!(data.snapshot_no_fill_cache().scan(b"", b"").count(), 600);
    }

    #[test]
    fn write_cache_memory_is_bounded_and_shared() {
        let shared = SharedResources::new(1 << 20, 128 << 20);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(shared.write_cache_bytes_max(), 16 << 20);
        let open = |name: usize| RocksDataEngine::open_for_test(&dir.path().join(name.to_string()), &shared);
        let databases: Vec<RocksDataEngine> = (0..4).map(open).collect();
        assert_eq!(shared.write_cache_bytes_max(), 4 << 20);
        for iteration in 0..4000u32 {
            databases[0].put(iteration.to_be_bytes().to_vec(), vec![7; 20_000]).unwrap();
            let cache = databases[0].cached_db.cache.read();
            let older = cache.immutable.as_ref().or(cache.flushed.as_ref()).map_or(0, |older| older.bytes());
            // The older generation may hold twice the limit plus the write that rotated it. The active one
            // may grow as large before a writer blocks.
            assert!(cache.active.bytes() + older <= 4 * shared.write_cache_bytes_max() + 2 * 20_000);
        }
        assert_eq!(databases[0].snapshot().scan(b"", b"").count(), 4000);
        drop(databases);
        assert_eq!(shared.write_cache_bytes_max(), 16 << 20);
    }
}
