//! A data database in RocksDB, without a WAL, behind a write-back cache.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::engine::{Row, Rows};
use flotilla_types::{Engine, EngineError, Reader, WriteBatch, WriteOp};
use parking_lot::{Mutex, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, Direction, FlushOptions, IteratorMode};

use super::delete_files_in_range::discard;
use super::engine::{DataEngine, EngineHints};
use super::ingest_queue::IngestQueue;
use super::manual_compaction::ManualCompactor;
use super::memory::{SharedMemory, WRITE_CACHE_BYTES};
use super::reader::{RocksReader, Unreadable, range_options, rows};
use super::sst_builder;
use super::tuning;
use super::view::Failure;
use super::write_cache::{RowMap, WriteCache};
use crate::blocking::blocking;
use crate::log::sideload::SideloadDir;
use crate::rocks::{open_with_retry, rocks_batch, rocks_engine, size_bytes};

/// How many bytes of rows may be on their way while rows come in bulk. Those are not written again soon, so that it would only take memory to keep them.
const LOADED_BYTES: usize = 2 * 1024 * 1024;

/// How often a stopped database is asked whether it takes writes again.
const STOPPED_PAUSE: Duration = Duration::from_millis(5);

/// How many tables of a snapshot are open at a time.
const READ_ONLY_FILES: i32 = 256;

/// A data database.
pub(crate) struct RocksData {
    rows: Arc<RocksRows>,
    memory: SharedMemory,
    /// Started by the first write-back, and stopped when the database closes.
    worker: Mutex<Option<WriteBackWorker>>,
    reclaimer: Arc<ManualCompactor>,
    /// Where the log may have tables that come here.
    log_tables: SideloadDir,
    /// Whether rows come in bulk and no client can read them yet.
    loading: AtomicBool,
}

struct RocksRows {
    db: Arc<DB>,
    cache: RwLock<WriteCache>,
    ingest_queue: Arc<IngestQueue>,
    /// Held during a write-back, so that generations reach RocksDB in order.
    writeback_lock: Mutex<()>,
    /// Whether what a scan reads goes to the cache. A snapshot is read from one end to the other, once.
    caches: bool,
}

impl RocksData {
    pub fn open(dir: &Path, memory: &SharedMemory, log_tables: &SideloadDir) -> Result<Self, EngineError> {
        let db = open_with_retry(|| DB::open(&memory.options(), dir));
        let db = db.map_err(rocks_engine("open a data database"))?;
        IngestQueue::clear(dir).map_err(|error| EngineError::new("open a data database", error))?;
        Ok(Self::new(db, memory, log_tables.clone(), true))
    }

    pub fn open_read_only(dir: &Path, memory: &SharedMemory) -> Result<Self, EngineError> {
        let mut options = memory.options();
        // All that there are would be opened otherwise, only to see that they are sound.
        options.set_max_open_files(READ_ONLY_FILES);
        let db = DB::open_for_read_only(&options, dir, false);
        let db = db.map_err(rocks_engine("open a snapshot"))?;
        Ok(Self::new(db, memory, SideloadDir::default(), false))
    }

    fn new(db: DB, memory: &SharedMemory, log_tables: SideloadDir, is_live: bool) -> Self {
        memory.open.fetch_add(1, Ordering::Relaxed);
        let db = Arc::new(db);
        let reclaimer = ManualCompactor::new(db.clone(), memory);
        let ingest_queue = IngestQueue::new(db.clone(), reclaimer.clone());
        let (cache, writeback_lock) = Default::default();
        let rows = Arc::new(RocksRows { db, cache, ingest_queue, writeback_lock, caches: is_live });
        let loading = AtomicBool::new(false);
        Self { rows, memory: memory.clone(), worker: Mutex::new(None), reclaimer, log_tables, loading }
    }

    /// The size at which the active generation is written back.
    fn write_cache_bytes_max(&self) -> usize {
        let share = self.memory.write_cache_bytes_max();
        if self.loading.load(Ordering::Relaxed) { share.min(LOADED_BYTES) } else { share }
    }

    /// Starts a write-back if the active generation is full. Blocks only if it is twice its limit.
    fn maybe_write_back(&self) -> Result<(), EngineError> {
        let max = self.write_cache_bytes_max();
        let outdated = {
            let mut cache = self.rows.cache.write();
            if cache.active.bytes() <= max && !cache.active.is_crowded() {
                return Ok(());
            }
            if cache.immutable.is_some() {
                let too_many = cache.active.bytes() > 2 * max;
                drop(cache);
                return if too_many { self.rows.drain() } else { Ok(()) };
            }
            cache.rotate()
        };
        let mut worker = self.worker.lock();
        if worker.is_none() {
            *worker = WriteBackWorker::start(self.rows.clone()).ok();
        }
        let Some(worker) = &*worker else { return self.rows.drain() };
        // If the channel is full, the pending wake-up writes this generation too.
        let _ = worker.wake.try_send(outdated);
        Ok(())
    }
}

/// The thread that writes a database's immutable cache generation back to RocksDB.
struct WriteBackWorker {
    /// Wakes the thread, and gives it an outdated generation to free off the write path.
    wake: SyncSender<Option<Arc<RowMap>>>,
    thread: JoinHandle<()>,
}

impl WriteBackWorker {
    fn start(rows: Arc<RocksRows>) -> std::io::Result<Self> {
        let (wake, woken) = sync_channel(1);
        let run = move || {
            for outdated in woken {
                drop(outdated);
                let _writeback = rows.writeback_lock.lock();
                // A failure is recorded in the cache, and the next write reports it.
                let _ = rows.write_back();
            }
        };
        let thread = std::thread::Builder::new().name("flotilla-cache".to_owned()).spawn(run)?;
        Ok(Self { wake, thread })
    }

    fn stop(self) {
        drop(self.wake);
        let _ = self.thread.join();
    }
}

impl Drop for RocksData {
    fn drop(&mut self) {
        // Whoever opens these files again need not apply these rows again; if it fails he must, and can.
        let _ = self.rows.drain();
        if let Some(worker) = self.worker.get_mut().take() {
            // The database must be closed when this returns, so the worker must drop its handle first.
            worker.stop();
        }
        self.rows.ingest_queue.close();
        self.reclaimer.close();
        if *self.loading.get_mut() {
            self.log_tables.set_bulk_loading(false);
        }
        self.memory.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RocksRows {
    fn write(&self, batch: rocksdb::WriteBatch) -> Result<(), EngineError> {
        let mut options = rocksdb::WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(batch, &options).map_err(rocks_engine("write rows"))
    }

    /// Ingests queued SSTs, then writes the immutable generation to RocksDB. The caller must hold
    /// `writeback_lock`.
    fn write_back(&self) -> Result<(), EngineError> {
        let immutable = {
            let cache = self.cache.read();
            cache.sound()?;
            cache.immutable.clone()
        };
        self.ingest_queue.ingest()?;
        let Some(immutable) = immutable else { return Ok(()) };
        let written = self.write(immutable.batch());
        let mut cache = self.cache.write();
        match &written {
            Ok(()) => cache.flushed = cache.immutable.take(),
            Err(error) => cache.failure = Some(Failure::of(error)),
        }
        written
    }

    /// Reads a key from RocksDB, bypassing the write cache.
    fn get_from_db(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if self.ingest_queue.may_hold(key) {
            blocking(|| self.ingest_queue.ingest())?;
        }
        Ok(self.db.get(key).map_err(rocks_engine("read a row"))?.map(Bytes::from))
    }

    /// Writes everything to RocksDB.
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
            cache.immutable.is_some() || cache.active.bytes() > *WRITE_CACHE_BYTES.start()
        }
    }

    fn drain_locked(&self) -> Result<(), EngineError> {
        // A writer may have sent rows on since the last were carried: those go first.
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

    fn drained_snapshot(&self, caches: bool) -> Box<dyn Reader + '_> {
        let _writeback = self.writeback_lock.lock();
        match self.drain_locked() {
            Ok(()) => Box::new(RocksReader { snapshot: self.db.snapshot(), caches }),
            Err(error) => Box::new(Unreadable(Failure::of(&error))),
        }
    }
}

impl Engine for RocksData {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        self.rows.drained_snapshot(self.rows.caches)
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        if has_range(&batch) {
            let _writeback = self.rows.writeback_lock.lock();
            self.rows.drain_locked()?;
            let _outdated = self.rows.cache.write().flushed.take();
            return self.rows.write(rocks_batch(&batch));
        }
        self.rows.ingest_queue.sound()?;
        {
            let mut cache = self.rows.cache.write();
            cache.sound()?;
            cache.active.extend(batch);
            if cache.active.bytes() <= *WRITE_CACHE_BYTES.start() {
                return Ok(());
            }
        }
        self.maybe_write_back()
    }
}

impl DataEngine for RocksData {
    fn flush(&self) -> Result<(), EngineError> {
        self.rows.drain()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.rows.db.flush_opt(&options).map_err(rocks_engine("flush rows"))
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.rows.drain()?;
        let checkpoint = Checkpoint::new(&self.rows.db).map_err(rocks_engine("begin a checkpoint"))?;
        checkpoint.create_checkpoint(dir).map_err(rocks_engine("write a checkpoint"))
    }

    fn build_sst(&self, rows: &[Row]) -> Result<Bytes, EngineError> {
        sst_builder::build(rows)
    }

    fn ingest_sst(&self, table: &Bytes, prefix: Bytes, log_key: &[u8]) -> Result<(), EngineError> {
        // No client waits behind those of a dump, and they may overlap: together, RocksDB would put them where they must be merged.
        let at_once = self.loading.load(Ordering::Relaxed);
        if at_once {
            self.rows.drain()?;
        }
        self.rows.ingest_queue.add(table, prefix, |to| self.log_tables.link(log_key, to))?;
        if at_once { self.rows.ingest_queue.ingest() } else { Ok(()) }
    }

    fn bytes(&self) -> u64 {
        let cache = self.rows.cache.read().active.bytes();
        size_bytes(&self.rows.db) + cache as u64 + self.rows.ingest_queue.bytes()
    }
}

impl EngineHints for RocksData {
    fn latest(&self) -> Box<dyn Reader + '_> {
        Box::new(Latest(&self.rows))
    }

    fn snapshot_no_fill_cache(&self) -> Box<dyn Reader + '_> {
        self.rows.drained_snapshot(false)
    }

    fn prepare_snapshot(&self) {
        // What fails here fails again in the snapshot, and there somebody hears it.
        let _ = self.rows.drain_from_task();
    }

    fn is_snapshot_prepared(&self) -> bool {
        !self.rows.is_slow_to_drain()
    }

    fn prepare_write(&self, batch: &WriteBatch, is_closed: &dyn Fn() -> bool) {
        // Most writes end in memory, and RocksDB is not even asked: it answers under a lock that it may hold while it reads from disk.
        let goes_through = has_range(batch) || {
            let cache = self.rows.cache.read();
            cache.immutable.is_some() && cache.active.bytes_with(batch) > 2 * self.write_cache_bytes_max()
        };
        let loading = self.loading.load(Ordering::Relaxed);
        if goes_through || loading {
            blocking(|| {
                while tuning::is_write_stopped(&self.rows.db, loading) && !is_closed() {
                    std::thread::sleep(STOPPED_PAUSE);
                }
                if goes_through && !is_closed() {
                    let _writeback = self.rows.writeback_lock.lock();
                    // What fails is kept in the rows, and the write says it.
                    let _ = self.rows.write_back();
                }
            });
        }
    }

    fn set_bulk_loading(&self, loading: bool) {
        if self.loading.swap(loading, Ordering::Relaxed) == loading {
            return;
        }
        self.log_tables.set_bulk_loading(loading);
        let _outdated = self.rows.cache.write().flushed.take();
        if let Err(error) = blocking(|| tuning::defer_compaction(&self.rows.db, loading)) {
            tracing::warn!(%error, "cannot change how soon tables are merged: reads or a restore are slower");
        }
    }

    fn delete_files_in_ranges(&self, ranges: &[(Bytes, Bytes)]) -> Result<(), EngineError> {
        discard(&self.rows.db, ranges, || self.flush()).map(|bytes| self.reclaimer.discarded(bytes))
    }

    fn compact_deleted(&self, ranges: Vec<(Bytes, Bytes)>, freed: Box<dyn Fn() + Send>) {
        self.reclaimer.add(ranges, freed);
    }
}

fn has_range(batch: &WriteBatch) -> bool {
    batch.ops.iter().any(|op| matches!(op, WriteOp::DeleteRange { .. }))
}

/// The rows as they are at each call: for whoever alone writes them.
struct Latest<'a>(&'a RocksRows);

impl Reader for Latest<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(row) = self.0.cache.read().get(key) {
            return Ok(row.clone());
        }
        self.0.get_from_db(key)
    }

    fn look(&self, key: &[u8], see: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        if let Some(row) = self.0.cache.read().get(key) {
            row.iter().for_each(see);
            return Ok(());
        }
        self.0.get_from_db(key)?.iter().for_each(see);
        Ok(())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Rows<'a> {
        if let Err(error) = self.0.drain_from_task() {
            return Box::new(std::iter::once(Err(error)));
        }
        let Some(options) = range_options(start, end) else { return Box::new(std::iter::empty()) };
        rows(self.0.db.iterator_opt(IteratorMode::From(start, Direction::Forward), options))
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
        /// A snapshot is taken now and looked at in the end.
        Snapshot,
        Checkpoint,
        Flush,
        Loading(bool),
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
            1 => any::<bool>().prop_map(Step::Loading),
            1 => Just(Step::Reopen),
        ]
    }

    type Model = BTreeMap<Bytes, Bytes>;

    fn key(key: u8) -> Bytes {
        Bytes::from(vec![b'k', key])
    }

    fn batch(rows: &[(u8, Option<u16>)], model: &mut Model) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for (at, len) in rows {
            match len {
                Some(len) => {
                    let row = Bytes::from(vec![*len as u8; usize::from(*len)]);
                    model.insert(key(*at), row.clone());
                    batch.put(key(*at), row);
                }
                None => {
                    model.remove(&key(*at));
                    batch.delete(key(*at));
                }
            }
        }
        batch
    }

    fn holds(rows: &dyn Reader, model: &Model) {
        for at in 0..=u8::MAX {
            assert_eq!(rows.get(&key(at)).unwrap(), model.get(&key(at)).cloned(), "key {at}");
        }
        let all: Vec<Row> = rows.scan(b"", b"").map(Result::unwrap).collect();
        assert_eq!(all, model.clone().into_iter().collect::<Vec<Row>>());
        let (start, end) = (key(20), key(90));
        let some: Vec<Row> = rows.scan(&start, &end).map(Result::unwrap).collect();
        let wanted = model.range(start..end).map(|(key, row)| (key.clone(), row.clone()));
        assert_eq!(some, wanted.collect::<Vec<Row>>());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(24) })]

        #[test]
        fn rows_on_their_way_are_rows(steps in prop::collection::vec(step(), 1..80)) {
            let dir = tempfile::tempdir().unwrap();
            let memory = SharedMemory::new(1 << 20, 4 << 20);
            let mut data = RocksData::open(&dir.path().join("db"), &memory, &SideloadDir::default()).unwrap();
            let mut model = Model::new();
            for (at, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Write(rows) => data.write(batch(&rows, &mut model)).unwrap(),
                    Step::DeleteRange(start, end) if start < end => {
                        let mut batch = WriteBatch::default();
                        batch.delete_range(key(start), key(end));
                        data.write(batch).unwrap();
                        model.retain(|at, _| *at < key(start) || *at >= key(end));
                    }
                    Step::DeleteRange(..) => {}
                    Step::Snapshot => {
                        let (snapshot, then) = (data.snapshot(), model.clone());
                        data.write(batch(&[(1, Some(7)), (2, None)], &mut model)).unwrap();
                        holds(&*snapshot, &then);
                    }
                    Step::Checkpoint => {
                        let path = dir.path().join(format!("checkpoint-{at}"));
                        data.checkpoint(&path).unwrap();
                        let copy = RocksData::open_read_only(&path, &memory).unwrap();
                        holds(&*copy.snapshot(), &model);
                    }
                    Step::Flush => data.flush().unwrap(),
                    Step::Loading(loading) => data.set_bulk_loading(loading),
                    Step::Reopen => {
                        drop(data);
                        data = RocksData::open(&dir.path().join("db"), &memory, &SideloadDir::default()).unwrap();
                    }
                }
                prop_assert_eq!(data.latest().get(&key(1)).unwrap(), model.get(&key(1)).cloned());
            }
            holds(&*data.latest(), &model);
            holds(&*data.snapshot(), &model);
        }
    }

    #[test]
    fn rows_that_are_written_over_and_over_reach_the_database_once() {
        let dir = tempfile::tempdir().unwrap();
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        let data = RocksData::open(dir.path(), &memory, &SideloadDir::default()).unwrap();
        let mut model = Model::new();
        for round in 0..20_000u16 {
            data.write(batch(&[(3, Some(round % 100)), (4, Some(5))], &mut model)).unwrap();
        }
        assert!(data.rows.cache.read().active.bytes() < 1000);
        assert_eq!(data.rows.db.latest_sequence_number(), 0);
        holds(&*data.snapshot(), &model);
        assert_eq!(data.rows.db.latest_sequence_number(), 2);
    }

    #[test]
    fn rows_that_have_arrived_are_read_in_memory_until_they_are_outdated() {
        let dir = tempfile::tempdir().unwrap();
        let data =
            RocksData::open(dir.path(), &SharedMemory::new(1 << 20, 64 << 20), &SideloadDir::default())
                .unwrap();
        let mut model = Model::new();
        let here = |at: u8| data.rows.cache.read().get(&key(at)).cloned();
        data.write(batch(&[(3, Some(7)), (4, None)], &mut model)).unwrap();
        data.flush().unwrap();
        assert_eq!((here(3), here(4), here(5)), (Some(model.get(&key(3)).cloned()), Some(None), None));
        data.write(batch(&[(5, Some(1))], &mut model)).unwrap();
        data.flush().unwrap();
        assert_eq!((here(3), here(5).is_some()), (None, true));
        let mut deletes = WriteBatch::default();
        deletes.delete_range(key(0), key(9));
        data.write(deletes).unwrap();
        assert_eq!(here(5), None);
        assert_eq!(data.latest().get(&key(5)).unwrap(), None);
    }

    #[test]
    fn a_crowded_map_goes_on_though_it_has_few_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        let data = RocksData::open(dir.path(), &memory, &SideloadDir::default()).unwrap();
        for key in 0..10_000u32 {
            let mut batch = WriteBatch::default();
            batch.put(key.to_be_bytes().to_vec(), vec![7]);
            data.write(batch).unwrap();
        }
        let cache = data.rows.cache.read();
        assert!(cache.immutable.is_some() || cache.flushed.is_some());
    }

    #[test]
    fn a_snapshot_is_not_prepared_while_writers_would_wait_long_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        let data = RocksData::open(dir.path(), &memory, &SideloadDir::default()).unwrap();
        let many: Vec<_> = (0..20).map(|key| (key, Some(20_000))).collect();
        data.write(batch(&many, &mut Model::new())).unwrap();
        assert!(!data.is_snapshot_prepared());
        data.prepare_snapshot();
        data.write(batch(&many[..1], &mut Model::new())).unwrap();
        assert!(data.is_snapshot_prepared(), "some rows always come meanwhile");
        let _checkpoint = data.rows.writeback_lock.lock();
        assert!(!data.is_snapshot_prepared());
    }

    #[test]
    fn what_is_loaded_does_not_stay_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let data =
            RocksData::open(dir.path(), &SharedMemory::new(1 << 20, 64 << 20), &SideloadDir::default())
                .unwrap();
        data.set_bulk_loading(true);
        for round in 0..600u32 {
            let mut batch = WriteBatch::default();
            batch.put(round.to_be_bytes().to_vec(), vec![7; 20_000]);
            data.write(batch).unwrap();
            assert!(data.rows.cache.read().active.bytes() <= 2 * LOADED_BYTES);
        }
        data.set_bulk_loading(false);
        assert_eq!(data.snapshot_no_fill_cache().scan(b"", b"").count(), 600);
    }

    #[test]
    fn memory_is_bounded_and_shared() {
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(memory.write_cache_bytes_max(), 16 << 20);
        let open = |name: usize| {
            RocksData::open(&dir.path().join(name.to_string()), &memory, &SideloadDir::default()).unwrap()
        };
        let databases: Vec<RocksData> = (0..4).map(open).collect();
        assert_eq!(memory.write_cache_bytes_max(), 4 << 20);
        for round in 0..4000u32 {
            let mut batch = WriteBatch::default();
            batch.put(round.to_be_bytes().to_vec(), vec![7; 20_000]);
            databases[0].write(batch).unwrap();
            let cache = databases[0].rows.cache.read();
            let older = cache.immutable.as_ref().or(cache.flushed.as_ref()).map_or(0, |older| older.bytes());
            // What leaves may be twice the limit and the write that made it leave; as much may follow before a writer waits.
            assert!(cache.active.bytes() + older <= 4 * memory.write_cache_bytes_max() + 2 * 20_000);
        }
        assert_eq!(databases[0].snapshot().scan(b"", b"").count(), 4000);
        drop(databases);
        assert_eq!(memory.write_cache_bytes_max(), 16 << 20);
    }
}
