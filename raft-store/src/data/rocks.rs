//! A data database in RocksDB, WAL off, with the latest rows in memory before it.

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

use super::bulk;
use super::discard::discard;
use super::engine::DataEngine;
use super::incoming::Incoming;
use super::memory::{RECENT_BYTES, SharedMemory};
use super::reader::{RocksReader, Unreadable, range_options, rows};
use super::recent::{Recent, RowMap};
use super::reclaim::Reclaimer;
use super::tuning;
use super::view::Failure;
use crate::blocking::blocking;
use crate::log::tables::TablesPlace;
use crate::rocks::{open_patiently, rocks_batch, rocks_engine, size_bytes};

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
    reclaimer: Arc<Reclaimer>,
    /// Where the log may have tables that come here.
    log_tables: TablesPlace,
    /// Whether rows come in bulk and no client can read them yet.
    loading: AtomicBool,
}

struct RocksRows {
    db: Arc<DB>,
    recent: RwLock<Recent>,
    incoming: Arc<Incoming>,
    /// Held by whoever carries rows to RocksDB: they arrive in the order in which they were written.
    carrying: Mutex<()>,
    /// Whether what a scan reads goes to the cache. A snapshot is read from one end to the other, once.
    caches: bool,
}

impl RocksData {
    pub fn open(dir: &Path, memory: &SharedMemory, log_tables: &TablesPlace) -> Result<Self, EngineError> {
        let db = open_patiently(|| DB::open(&memory.options(), dir));
        let db = db.map_err(rocks_engine("open a data database"))?;
        Incoming::clear(dir).map_err(|error| EngineError::new("open a data database", error))?;
        Ok(Self::new(db, memory, log_tables.clone(), true))
    }

    pub fn open_read_only(dir: &Path, memory: &SharedMemory) -> Result<Self, EngineError> {
        let mut options = memory.options();
        // All that there are would be opened otherwise, only to see that they are sound.
        options.set_max_open_files(READ_ONLY_FILES);
        let db = DB::open_for_read_only(&options, dir, false);
        let db = db.map_err(rocks_engine("open a snapshot"))?;
        Ok(Self::new(db, memory, TablesPlace::default(), false))
    }

    fn new(db: DB, memory: &SharedMemory, log_tables: TablesPlace, is_live: bool) -> Self {
        memory.open.fetch_add(1, Ordering::Relaxed);
        let db = Arc::new(db);
        let reclaimer = Reclaimer::new(db.clone(), memory);
        let incoming = Incoming::new(db.clone(), reclaimer.clone());
        let (recent, carrying) = Default::default();
        let rows = Arc::new(RocksRows { db, recent, incoming, carrying, caches: is_live });
        let loading = AtomicBool::new(false);
        Self { rows, memory: memory.clone(), worker: Mutex::new(None), reclaimer, log_tables, loading }
    }

    /// With how many bytes recent rows go on.
    fn recent_bytes_max(&self) -> usize {
        let share = self.memory.recent_bytes_max();
        if self.loading.load(Ordering::Relaxed) { share.min(LOADED_BYTES) } else { share }
    }

    /// Lets the recent rows go on, on another thread; waits only if there are far too many.
    fn carry_on(&self) -> Result<(), EngineError> {
        let max = self.recent_bytes_max();
        let outdated = {
            let mut recent = self.rows.recent.write();
            if recent.rows.bytes() <= max && !recent.rows.is_crowded() {
                return Ok(());
            }
            if recent.leaving.is_some() {
                let too_many = recent.rows.bytes() > 2 * max;
                drop(recent);
                return if too_many { self.rows.settle() } else { Ok(()) };
            }
            recent.leave()
        };
        let mut worker = self.worker.lock();
        if worker.is_none() {
            *worker = WriteBackWorker::start(self.rows.clone()).ok();
        }
        let Some(worker) = &*worker else { return self.rows.settle() };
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
                let _carrying = rows.carrying.lock();
                // A failure is recorded in the cache, and the next write reports it.
                let _ = rows.carry();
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
        let _ = self.rows.settle();
        if let Some(worker) = self.worker.get_mut().take() {
            // The database must be closed when this returns, so the worker must drop its handle first.
            worker.stop();
        }
        self.rows.incoming.close();
        self.reclaimer.close();
        if *self.loading.get_mut() {
            self.log_tables.set_loading(false);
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

    /// Writes what is leaving, and before it the tables that wait. To be called by whoever holds `carrying`.
    fn carry(&self) -> Result<(), EngineError> {
        let leaving = {
            let recent = self.recent.read();
            recent.sound()?;
            recent.leaving.clone()
        };
        self.incoming.ingest()?;
        let Some(leaving) = leaving else { return Ok(()) };
        let written = self.write(leaving.batch());
        let mut recent = self.recent.write();
        match &written {
            Ok(()) => recent.arrived = recent.leaving.take(),
            Err(error) => recent.failure = Some(Failure::of(error)),
        }
        written
    }

    /// A row as RocksDB has it.
    fn carried(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if self.incoming.may_hold(key) {
            blocking(|| self.incoming.ingest())?;
        }
        Ok(self.db.get(key).map_err(rocks_engine("read a row"))?.map(Bytes::from))
    }

    /// Writes everything to RocksDB.
    fn settle(&self) -> Result<(), EngineError> {
        let _carrying = self.carrying.lock();
        self.settle_holding()
    }

    /// The same in the middle of other tasks.
    fn settle_among_tasks(&self) -> Result<(), EngineError> {
        if self.is_slow_to_settle() { blocking(|| self.settle()) } else { self.settle() }
    }

    fn is_slow_to_settle(&self) -> bool {
        self.carrying.is_locked() || !self.incoming.is_empty() || {
            let recent = self.recent.read();
            recent.leaving.is_some() || recent.rows.bytes() > *RECENT_BYTES.start()
        }
    }

    fn settle_holding(&self) -> Result<(), EngineError> {
        // A writer may have sent rows on since the last were carried: those go first.
        let outdated = loop {
            self.carry()?;
            let mut recent = self.recent.write();
            if recent.leaving.is_none() {
                break recent.leave();
            }
        };
        drop(outdated);
        self.carry()
    }

    fn settled_snapshot(&self, caches: bool) -> Box<dyn Reader + '_> {
        let _carrying = self.carrying.lock();
        match self.settle_holding() {
            Ok(()) => Box::new(RocksReader { snapshot: self.db.snapshot(), caches }),
            Err(error) => Box::new(Unreadable(Failure::of(&error))),
        }
    }
}

impl Engine for RocksData {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        self.rows.settled_snapshot(self.rows.caches)
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        if has_range(&batch) {
            let _carrying = self.rows.carrying.lock();
            self.rows.settle_holding()?;
            let _outdated = self.rows.recent.write().arrived.take();
            return self.rows.write(rocks_batch(&batch));
        }
        self.rows.incoming.sound()?;
        {
            let mut recent = self.rows.recent.write();
            recent.sound()?;
            recent.rows.extend(batch);
            if recent.rows.bytes() <= *RECENT_BYTES.start() {
                return Ok(());
            }
        }
        self.carry_on()
    }
}

impl DataEngine for RocksData {
    fn latest(&self) -> Box<dyn Reader + '_> {
        Box::new(Latest(&self.rows))
    }

    fn prepare_snapshot(&self) {
        // What fails here fails again in the snapshot, and there somebody hears it.
        let _ = self.rows.settle_among_tasks();
    }

    fn survey(&self) -> Box<dyn Reader + '_> {
        self.rows.settled_snapshot(false)
    }

    fn set_loading(&self, loading: bool) {
        if self.loading.swap(loading, Ordering::Relaxed) == loading {
            return;
        }
        self.log_tables.set_loading(loading);
        let _outdated = self.rows.recent.write().arrived.take();
        if let Err(error) = blocking(|| tuning::merge_late(&self.rows.db, loading)) {
            tracing::warn!(%error, "cannot change how soon tables are merged: reads or a restore are slower");
        }
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.rows.settle()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.rows.db.flush_opt(&options).map_err(rocks_engine("flush rows"))
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError> {
        self.rows.settle()?;
        let checkpoint = Checkpoint::new(&self.rows.db).map_err(rocks_engine("begin a checkpoint"))?;
        checkpoint.create_checkpoint(dir).map_err(rocks_engine("write a checkpoint"))
    }

    fn discard(&self, ranges: &[(Bytes, Bytes)]) -> Result<(), EngineError> {
        discard(&self.rows.db, ranges, || self.flush()).map(|bytes| self.reclaimer.discarded(bytes))
    }

    fn reclaim(&self, ranges: Vec<(Bytes, Bytes)>, freed: Box<dyn Fn() + Send>) {
        self.reclaimer.add(ranges, freed);
    }

    fn table(&self, rows: &[Row]) -> Result<Bytes, EngineError> {
        bulk::make(rows)
    }

    fn take_table(&self, table: &Bytes, prefix: Bytes, log_key: &[u8]) -> Result<(), EngineError> {
        // No client waits behind those of a dump, and they may overlap: together, RocksDB would put them where they must be merged.
        let at_once = self.loading.load(Ordering::Relaxed);
        if at_once {
            self.rows.settle()?;
        }
        self.rows.incoming.add(table, prefix, |to| self.log_tables.link(log_key, to))?;
        if at_once { self.rows.incoming.ingest() } else { Ok(()) }
    }

    fn is_snapshot_prepared(&self) -> bool {
        !self.rows.is_slow_to_settle()
    }

    fn prepare_write(&self, batch: &WriteBatch, is_closed: &dyn Fn() -> bool) {
        // Most writes end in memory, and RocksDB is not even asked: it answers under a lock that it may hold while it reads from disk.
        let goes_through = has_range(batch) || {
            let recent = self.rows.recent.read();
            recent.leaving.is_some() && recent.rows.bytes_with(batch) > 2 * self.recent_bytes_max()
        };
        let loading = self.loading.load(Ordering::Relaxed);
        if goes_through || loading {
            blocking(|| {
                while tuning::is_write_stopped(&self.rows.db, loading) && !is_closed() {
                    std::thread::sleep(STOPPED_PAUSE);
                }
                if goes_through && !is_closed() {
                    let _carrying = self.rows.carrying.lock();
                    // What fails is kept in the rows, and the write says it.
                    let _ = self.rows.carry();
                }
            });
        }
    }

    fn bytes(&self) -> u64 {
        let recent = self.rows.recent.read().rows.bytes();
        size_bytes(&self.rows.db) + recent as u64 + self.rows.incoming.bytes()
    }
}

fn has_range(batch: &WriteBatch) -> bool {
    batch.ops.iter().any(|op| matches!(op, WriteOp::DeleteRange { .. }))
}

/// The rows as they are at each call: for whoever alone writes them.
struct Latest<'a>(&'a RocksRows);

impl Reader for Latest<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(row) = self.0.recent.read().get(key) {
            return Ok(row.clone());
        }
        self.0.carried(key)
    }

    fn look(&self, key: &[u8], see: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        if let Some(row) = self.0.recent.read().get(key) {
            row.iter().for_each(see);
            return Ok(());
        }
        self.0.carried(key)?.iter().for_each(see);
        Ok(())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Rows<'a> {
        if let Err(error) = self.0.settle_among_tasks() {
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
            let mut data = RocksData::open(&dir.path().join("db"), &memory, &TablesPlace::default()).unwrap();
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
                    Step::Loading(loading) => data.set_loading(loading),
                    Step::Reopen => {
                        drop(data);
                        data = RocksData::open(&dir.path().join("db"), &memory, &TablesPlace::default()).unwrap();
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
        let data = RocksData::open(dir.path(), &memory, &TablesPlace::default()).unwrap();
        let mut model = Model::new();
        for round in 0..20_000u16 {
            data.write(batch(&[(3, Some(round % 100)), (4, Some(5))], &mut model)).unwrap();
        }
        assert!(data.rows.recent.read().rows.bytes() < 1000);
        assert_eq!(data.rows.db.latest_sequence_number(), 0);
        holds(&*data.snapshot(), &model);
        assert_eq!(data.rows.db.latest_sequence_number(), 2);
    }

    #[test]
    fn rows_that_have_arrived_are_read_in_memory_until_they_are_outdated() {
        let dir = tempfile::tempdir().unwrap();
        let data =
            RocksData::open(dir.path(), &SharedMemory::new(1 << 20, 64 << 20), &TablesPlace::default())
                .unwrap();
        let mut model = Model::new();
        let here = |at: u8| data.rows.recent.read().get(&key(at)).cloned();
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
        let data = RocksData::open(dir.path(), &memory, &TablesPlace::default()).unwrap();
        for key in 0..10_000u32 {
            let mut batch = WriteBatch::default();
            batch.put(key.to_be_bytes().to_vec(), vec![7]);
            data.write(batch).unwrap();
        }
        let recent = data.rows.recent.read();
        assert!(recent.leaving.is_some() || recent.arrived.is_some());
    }

    #[test]
    fn a_snapshot_is_not_prepared_while_writers_would_wait_long_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        let data = RocksData::open(dir.path(), &memory, &TablesPlace::default()).unwrap();
        let many: Vec<_> = (0..20).map(|key| (key, Some(20_000))).collect();
        data.write(batch(&many, &mut Model::new())).unwrap();
        assert!(!data.is_snapshot_prepared());
        data.prepare_snapshot();
        data.write(batch(&many[..1], &mut Model::new())).unwrap();
        assert!(data.is_snapshot_prepared(), "some rows always come meanwhile");
        let _checkpoint = data.rows.carrying.lock();
        assert!(!data.is_snapshot_prepared());
    }

    #[test]
    fn what_is_loaded_does_not_stay_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let data =
            RocksData::open(dir.path(), &SharedMemory::new(1 << 20, 64 << 20), &TablesPlace::default())
                .unwrap();
        data.set_loading(true);
        for round in 0..600u32 {
            let mut batch = WriteBatch::default();
            batch.put(round.to_be_bytes().to_vec(), vec![7; 20_000]);
            data.write(batch).unwrap();
            assert!(data.rows.recent.read().rows.bytes() <= 2 * LOADED_BYTES);
        }
        data.set_loading(false);
        assert_eq!(data.survey().scan(b"", b"").count(), 600);
    }

    #[test]
    fn memory_is_bounded_and_shared() {
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(memory.recent_bytes_max(), 16 << 20);
        let open = |name: usize| {
            RocksData::open(&dir.path().join(name.to_string()), &memory, &TablesPlace::default()).unwrap()
        };
        let databases: Vec<RocksData> = (0..4).map(open).collect();
        assert_eq!(memory.recent_bytes_max(), 4 << 20);
        for round in 0..4000u32 {
            let mut batch = WriteBatch::default();
            batch.put(round.to_be_bytes().to_vec(), vec![7; 20_000]);
            databases[0].write(batch).unwrap();
            let recent = databases[0].rows.recent.read();
            let older = recent.leaving.as_ref().or(recent.arrived.as_ref()).map_or(0, |older| older.bytes());
            // What leaves may be twice the limit and the write that made it leave; as much may follow before a writer waits.
            assert!(recent.rows.bytes() + older <= 4 * memory.recent_bytes_max() + 2 * 20_000);
        }
        assert_eq!(databases[0].snapshot().scan(b"", b"").count(), 4000);
        drop(databases);
        assert_eq!(memory.recent_bytes_max(), 16 << 20);
    }
}
