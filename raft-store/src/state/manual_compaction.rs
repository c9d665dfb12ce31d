//! Manual compactions, for four cases in which RocksDB would never start one.
//!
//! - Deleted keys anywhere in an idle database, which `group::disk_space` has compacted slice by slice.
//! - Deleted ranges. An idle node runs no compactions, so it would never reclaim their space. Of a large
//!   range, only the SSTs at its edges are left by then (see [`super::delete_files_in_range`]).
//! - Many small SSTs in the last level, where ingestion puts them. Each costs a file descriptor, and a hard
//!   link in every snapshot. They are compacted once ingestion has paused, so that the rewrite does not slow
//!   the shard move that produces them.
//! - Several sorted runs in a small database that is scanned often. A scan seeks in every run for every
//!   shard. As in LevelDB, the runs are merged once those seeks have cost about as much as the compaction.
//!
//! A compaction keeps the data that an open read snapshot can see. It flushes first, so it only removes data
//! whose deletion is durable.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::EngineError;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, LiveFile, Range};
use rustix::process::{Resource, getrlimit};
use tokio::sync::oneshot;

use super::shared_resources::SharedResources;
use crate::rocks::{full_compaction_options, property, rocks_error_context};

/// A slice covers about as much of the last level as this many full SSTs.
pub(crate) const SLICE_SSTS: u64 = 4;
/// The size of the largest database that seeks may cause to be compacted.
const SEEK_COMPACTION_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Deleted ranges accumulate until compacting them would reclaim at least this much.
const RECLAIMABLE_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// The number of ingested SSTs after which a check for small SSTs is due.
const SSTS_BETWEEN_CHECKS: usize = 64;
/// The number of ingested SSTs after which the check runs even if ingestion has not paused.
const UNCHECKED_SSTS_MAX: usize = 1024;
/// Ingestion counts as paused after this long without a new SST.
const INGEST_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The bounds of the number of adjacent small SSTs that triggers a compaction. Moving a 1.5 GiB shard
/// produces about the lower number on an idle cluster, and about the upper one under client writes, which
/// make the SSTs smaller.
///
/// The threshold is high because the compaction costs each replica more than half the CPU time that receiving
/// the SSTs did, which clients notice as latency.
const SMALL_SST_THRESHOLD_RANGE: RangeInclusive<usize> = 384..=1536;
/// Within those bounds, the small SSTs of all databases may use the process's open-file limit divided by
/// this.
const OPEN_FILES_DIVISOR: usize = 4;
/// SSTs below this size count as small. Compaction outputs are four times as large.
const SMALL_SST_BYTES: usize = 16 * 1024 * 1024;
/// The number of seeks after which the thread checks whether they justify a compaction.
const SEEKS_BETWEEN_CHECKS: usize = 16 * 1024;
/// A seek in one sorted run in memory is assumed to cost as much as the compaction of this many bytes.
const BYTES_PER_SEEK: u64 = 256;
/// A memtable with fewer entries does not count as a sorted run, so that a few writes cause no compaction.
const RUN_ENTRIES_MIN: u64 = 4096;
/// The headroom below which seeks cause no compaction. The Raft snapshot keeps the old SSTs until it is
/// replaced, and reads must not make a node refuse writes.
const HEADROOM_BYTES_MIN: u64 = 4 * SEEK_COMPACTION_BYTES_MAX;
/// How often a thread that waits for the compaction lock checks whether its database is closing.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

type Ranges = Vec<(Bytes, Bytes)>;
/// The start of the next slice, if there is one.
type SliceResult = Result<Option<Bytes>, EngineError>;

/// Runs the manual compactions of one database, on a thread that exists only while there is work.
pub(crate) struct ManualCompactor {
    db: Arc<DB>,
    /// Shared by all databases of the node, so that only one runs a manual compaction at a time.
    compaction_lock: Arc<Mutex<()>>,
    /// The number of data databases open on this node.
    open_databases: Arc<AtomicUsize>,
    /// See [`SharedResources::headroom_bytes`].
    headroom_bytes: Arc<Mutex<u64>>,
    slice_bytes: u64,
    work: Mutex<PendingWork>,
    /// Notified when there is new work, and when the database is closing.
    changed: Condvar,
    closing: AtomicBool,
    /// The number of SSTs ingested since the last check for small SSTs.
    unchecked_ssts: AtomicUsize,
    /// The number of seeks since the database last had a single sorted run.
    seeks: AtomicUsize,
}

#[derive(Default)]
struct PendingWork {
    /// Deleted ranges that have not been compacted yet.
    ranges: Ranges,
    /// The size of the SSTs already dropped from `ranges`. It counts as reclaimable, because the current
    /// snapshot may still link those files until `on_freed` causes a new one.
    deleted_sst_bytes: u64,
    /// The start of a slice to compact, and the recipient of the next slice's start.
    slice: Option<(Bytes, oneshot::Sender<SliceResult>)>,
    is_seek_check_due: bool,
    /// Called after each round of compactions. Set by the first range GC pass.
    on_freed: Option<Box<dyn Fn() + Send>>,
    /// Whether the thread is running and will check for work again before it exits.
    running: bool,
    thread: Option<JoinHandle<()>>,
}

impl ManualCompactor {
    pub fn new(db: Arc<DB>, shared: &SharedResources) -> Arc<Self> {
        Arc::new(Self {
            db,
            compaction_lock: shared.compaction_lock.clone(),
            open_databases: shared.open_databases.clone(),
            headroom_bytes: shared.headroom_bytes.clone(),
            slice_bytes: SLICE_SSTS * shared.sst_bytes,
            work: Mutex::default(),
            changed: Condvar::new(),
            closing: AtomicBool::new(false),
            // Make the first ingestion after a restart trigger a check, to find small SSTs from before the
            // restart.
            unchecked_ssts: AtomicUsize::new(SSTS_BETWEEN_CHECKS - 1),
            seeks: AtomicUsize::new(0),
        })
    }

    /// Counts an ingested SST, and schedules a check for small SSTs after every [`SSTS_BETWEEN_CHECKS`].
    pub fn on_sst_ingested(self: &Arc<Self>) {
        if (self.unchecked_ssts.fetch_add(1, Ordering::AcqRel) + 1).is_multiple_of(SSTS_BETWEEN_CHECKS) {
            self.start(self.work.lock());
        }
    }

    /// Counts a seek of a client's scan. It never waits for the disk.
    pub fn on_seek(self: &Arc<Self>) {
        if (self.seeks.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(SEEKS_BETWEEN_CHECKS)
            && let Some(mut work) = self.work.try_lock()
        {
            work.is_seek_check_due = true;
            self.start(work);
        }
    }

    /// Records that SSTs totalling `bytes` were dropped from the ranges that the caller adds next.
    pub fn on_ssts_deleted(&self, bytes: u64) {
        self.work.lock().deleted_sst_bytes += bytes;
    }

    /// Adds fully deleted ranges, and starts a compaction if enough space can be reclaimed. `on_freed`
    /// replaces the previous callback and is called after each round of compactions.
    pub fn add_deleted_ranges(self: &Arc<Self>, ranges: Vec<(Bytes, Bytes)>, on_freed: Box<dyn Fn() + Send>) {
        let mut work = self.work.lock();
        work.ranges.extend(ranges);
        work.on_freed = Some(on_freed);
        if !work.ranges.is_empty() && self.is_worth_compacting(&mut work) {
            self.start(work);
        }
    }

    /// Starts the compaction of the slice that begins at `start`. The channel receives the start of the next
    /// slice, if there is one.
    pub fn add_slice(self: &Arc<Self>, start: Bytes) -> oneshot::Receiver<SliceResult> {
        let (sender, receiver) = oneshot::channel();
        let mut work = self.work.lock();
        work.slice = Some((start, sender));
        self.start(work);
        receiver
    }

    fn start(self: &Arc<Self>, mut work: MutexGuard<'_, PendingWork>) {
        self.changed.notify_all();
        if work.running || self.is_closing() {
            return;
        }
        if let Some(done) = work.thread.take() {
            let _ = done.join();
        }
        let compactor = self.clone();
        let run = move || compactor.run();
        match std::thread::Builder::new().name("flotilla-compact".to_owned()).spawn(run) {
            Ok(thread) => (work.running, work.thread) = (true, Some(thread)),
            Err(error) => {
                work.slice = None;
                tracing::warn!(
                    %error,
                    "cannot start the manual compaction thread; the next range GC will retry"
                );
            }
        }
    }

    fn run(&self) {
        while let Some((ranges, small_runs)) = self.next_ranges() {
            let Some(guard) = self.acquire_compaction_lock() else { return };
            let slice = self.work.lock().slice.take();
            if let Some((start, done)) = slice {
                // The caller may have been cancelled.
                let _ = done.send(self.compact_slice(&start));
            }
            let is_seek_check_due = std::mem::take(&mut self.work.lock().is_seek_check_due);
            if is_seek_check_due {
                self.compact_for_seeks();
            }
            if ranges.is_empty() && small_runs.is_empty() {
                continue;
            }
            let ranges = ranges.iter().map(|range| (range, BottommostLevelCompaction::Skip));
            let small_runs = small_runs.iter().map(|range| (range, BottommostLevelCompaction::Force));
            for ((start, end), bottommost) in ranges.chain(small_runs) {
                if self.is_closing() {
                    return;
                }
                let mut options = CompactOptions::default();
                options.set_exclusive_manual_compaction(false);
                options.set_bottommost_level_compaction(bottommost);
                self.db.compact_range_opt(Some(start), Some(end), &options);
            }
            drop(guard);
            if let Some(on_freed) = &self.work.lock().on_freed {
                on_freed();
            }
        }
    }

    /// Merges all sorted runs, if the seeks justify that and the database is small.
    fn compact_for_seeks(&self) {
        let files = self.db.live_files().unwrap_or_default();
        // Each SST in L0 is a sorted run, and so is each other level.
        let sst_runs: BTreeSet<_> =
            files.iter().map(|file| (file.level, (file.level == 0).then_some(&file.name))).collect();
        let has_memtable = property(&self.db, "rocksdb.num-entries-active-mem-table") >= RUN_ENTRIES_MIN;
        let extra_runs = (sst_runs.len() as u64 + u64::from(has_memtable)).saturating_sub(1);
        let bytes = property(&self.db, "rocksdb.live-sst-files-size")
            + property(&self.db, "rocksdb.cur-size-all-mem-tables");
        let has_space = *self.headroom_bytes.lock() >= HEADROOM_BYTES_MIN;
        if extra_runs > 0 && bytes <= SEEK_COMPACTION_BYTES_MAX && has_space {
            if self.seeks.load(Ordering::Relaxed) as u64 * extra_runs * BYTES_PER_SEEK < bytes {
                return;
            }
            let mut options = CompactOptions::default();
            options.set_exclusive_manual_compaction(false);
            self.db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &options);
        }
        self.seeks.store(0, Ordering::Relaxed);
    }

    fn compact_slice(&self, start: &[u8]) -> SliceResult {
        let files = || self.db.live_files().unwrap_or_default();
        let names = || files().into_iter().map(|file| file.name).collect::<Vec<_>>();
        let errors = || property(&self.db, "rocksdb.background-errors");
        let names_before = names();
        let errors_before = errors();
        let end = slice_end(files(), start, self.slice_bytes);
        self.db.compact_range_opt(Some(start), end.as_ref(), &full_compaction_options());
        // The call reports no errors. After an earlier one, RocksDB may also skip the compaction.
        let was_skipped = errors_before > 0 && !names_before.is_empty() && names() == names_before;
        if self.is_closing() {
            return Err(super::engine::closed_error());
        }
        if errors() > errors_before || was_skipped {
            // Every error but a lack of space also makes writes fail, which report it.
            let empty = rocksdb::WriteBatch::default();
            self.db.write_without_wal(empty).map_err(rocks_error_context("run a compaction"))?;
            let cause =
                format!("No space left on device, now or earlier; see {}/LOG", self.db.path().display());
            return Err(EngineError::new(
                "run a compaction",
                io::Error::new(io::ErrorKind::StorageFull, cause),
            ));
        }
        // The end is inclusive.
        Ok(end.map(|end| [&end[..], &[0]].concat().into()))
    }

    /// Returns the next ranges to compact: the deleted ranges, and the runs of small SSTs. May first wait for
    /// ingestion to pause. Returns `None` if there is too little work or the database is closing, and the
    /// thread must then exit.
    fn next_ranges(&self) -> Option<(Ranges, Ranges)> {
        let mut work = self.work.lock();
        let mut is_idle = false;
        while !self.is_closing() {
            let unchecked_ssts = self.unchecked_ssts.load(Ordering::Acquire);
            let is_check_due = unchecked_ssts >= SSTS_BETWEEN_CHECKS;
            let small_runs = if is_check_due && (is_idle || unchecked_ssts >= UNCHECKED_SSTS_MAX) {
                self.unchecked_ssts.store(0, Ordering::Release);
                let threshold = small_sst_threshold(self.open_databases.load(Ordering::Relaxed));
                small_sst_runs(self.db.live_files().unwrap_or_default(), threshold)
            } else {
                Ranges::new()
            };
            if self.is_worth_compacting(&mut work) {
                work.deleted_sst_bytes = 0;
                return Some((std::mem::take(&mut work.ranges), small_runs));
            }
            if !small_runs.is_empty() || work.slice.is_some() || work.is_seek_check_due {
                return Some((Ranges::new(), small_runs));
            }
            if !is_check_due || is_idle {
                break;
            }
            let waited = self.changed.wait_for(&mut work, INGEST_IDLE_TIMEOUT);
            is_idle = waited.timed_out() && self.unchecked_ssts.load(Ordering::Acquire) == unchecked_ssts;
        }
        work.running = false;
        None
    }

    /// Waits for the node-wide compaction lock. Returns `None` if the database is closing.
    fn acquire_compaction_lock(&self) -> Option<MutexGuard<'_, ()>> {
        while !self.is_closing() {
            if let Some(guard) = self.compaction_lock.try_lock_for(LOCK_POLL_INTERVAL) {
                return Some(guard);
            }
        }
        None
    }

    /// Returns whether at least [`RECLAIMABLE_BYTES_MIN`] can be reclaimed. Drops the ranges that occupy no
    /// space in SSTs.
    fn is_worth_compacting(&self, PendingWork { ranges, deleted_sst_bytes, .. }: &mut PendingWork) -> bool {
        let queried: Vec<_> = ranges.iter().map(|(start, end)| Range::new(start, end)).collect();
        let sizes = self.db.get_approximate_sizes(&queried);
        let mut size_iter = sizes.iter();
        ranges.retain(|_| size_iter.next().is_some_and(|size| *size > 0));
        *deleted_sst_bytes + sizes.iter().sum::<u64>() >= RECLAIMABLE_BYTES_MIN
    }

    fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Cancels a running compaction and joins the thread. Call it only when the database is closing, because
    /// it may stop all of RocksDB's background work for good.
    pub fn close(&self) {
        self.closing.store(true, Ordering::Release);
        let thread = self.work.lock().thread.take();
        self.changed.notify_all();
        let Some(thread) = thread else { return };
        if !thread.is_finished() {
            self.db.cancel_all_background_work(false);
        }
        let _ = thread.join();
    }
}

/// Returns the number of adjacent small SSTs that triggers a compaction, given this database's share of the
/// open-file limit.
fn small_sst_threshold(open_databases: usize) -> usize {
    let allowed = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    let share = allowed.unwrap_or(usize::MAX) / OPEN_FILES_DIVISOR / open_databases.max(1);
    share.clamp(*SMALL_SST_THRESHOLD_RANGE.start(), *SMALL_SST_THRESHOLD_RANGE.end())
}

/// Returns the last key of the slice that begins at `start` and covers `bytes` of the last level, or `None`
/// if that slice reaches the end of the database.
fn slice_end(mut files: Vec<LiveFile>, start: &[u8], bytes: u64) -> Option<Vec<u8>> {
    let last = files.iter().map(|file| file.level).max().unwrap_or_default();
    files.retain(|file| file.level == last && last > 0 && file.end_key.as_deref() >= Some(start));
    files.sort_unstable_by(|file, other| file.end_key.cmp(&other.end_key));
    files.pop();
    let mut covered = 0;
    let end = files.into_iter().find(|file| {
        covered += file.size as u64;
        covered >= bytes
    });
    end?.end_key
}

/// Returns the key range of each run of at least `threshold` adjacent small SSTs in the last level.
fn small_sst_runs(mut files: Vec<LiveFile>, threshold: usize) -> Ranges {
    let last = files.iter().map(|file| file.level).max().unwrap_or_default();
    files.retain(|file| file.level == last && last > 0);
    files.sort_unstable_by(|file, other| file.start_key.cmp(&other.start_key));
    let runs = files.chunk_by(|file, next| file.size < SMALL_SST_BYTES && next.size < SMALL_SST_BYTES);
    let range = |run: &[LiveFile]| {
        let first = run.first()?.start_key.clone()?;
        let last = run.last()?.end_key.clone()?;
        Some((first.into(), last.into()))
    };
    runs.filter(|run| run.len() >= threshold).filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Engine, WriteBatch};

    use super::*;

    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::rocks::RocksDataEngine;
    use crate::test_machine::incompressible_bytes;

    /// How far a manual compaction has progressed.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum CompactionStage {
        WaitingForLock,
        Started,
    }

    /// Closes a database whose manual compaction is at `stage`.
    fn close_early(stage: CompactionStage) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let memory = SharedResources::new(1 << 20, 64 << 20);
        let data = RocksDataEngine::open_for_test(dir.path(), &memory);
        for n in 0..400u64 {
            let mut batch = WriteBatch::default();
            batch.put(format!("dead-{n}").into_bytes(), incompressible_bytes(n, 100_000));
            batch.put(format!("live-{n}").into_bytes(), incompressible_bytes(n, 100));
            data.write(batch).expect("write");
        }
        data.flush().expect("flush");
        let mut batch = WriteBatch::default();
        batch.delete_range("dead-", "dead.");
        data.write(batch).expect("delete");
        let guard = (stage == CompactionStage::WaitingForLock).then(|| memory.compaction_lock.lock());
        data.compact_deleted(vec![("dead-".into(), "dead.".into())], Box::new(|| ()));
        drop(data);
        drop(guard);
        let data = RocksDataEngine::open_for_test(dir.path(), &memory);
        assert_eq!(data.snapshot().scan(b"", b"").count(), 400);
    }

    #[test]
    fn slices_cover_the_last_level_and_the_final_one_is_unbounded() {
        let file = |level, end: u8| rocksdb::LiveFile {
            column_family_name: String::new(),
            name: String::new(),
            size: 10,
            level,
            start_key: Some(vec![end]),
            end_key: Some(vec![end]),
            num_entries: 1,
            num_deletions: 0,
        };
        let files = vec![
            file(6, 6),
            file(0, 9),
            file(6, 2),
            file(5, 1),
            file(6, 1),
            file(6, 4),
            file(6, 3),
            file(6, 5),
        ];
        let end = |start: &[u8]| super::slice_end(files.clone(), start, 20);
        assert_eq!([end(&[]), end(&[2, 0]), end(&[4, 0])], [Some(vec![2]), Some(vec![4]), None]);
    }

    #[test]
    fn close_does_not_wait_for_compaction() {
        close_early(CompactionStage::WaitingForLock);
        close_early(CompactionStage::Started);
    }

    #[test]
    fn many_small_ingested_ssts_are_compacted() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let memory = SharedResources::new(1 << 20, 64 << 20);
        // Pretend that the node has many databases, which gives the lowest threshold.
        memory.open_databases.store(1 << 30, std::sync::atomic::Ordering::Relaxed);
        let threshold = small_sst_threshold(1 << 30);
        assert_eq!(threshold, *SMALL_SST_THRESHOLD_RANGE.start());
        let data = RocksDataEngine::open_for_test(dir.path(), &memory);
        let sst_count = || {
            let files = std::fs::read_dir(dir.path()).expect("list").flatten();
            files.filter(|file| file.file_name().to_string_lossy().ends_with(".sst")).count()
        };
        let count = threshold + 2 * SSTS_BETWEEN_CHECKS;
        let mut peak = 0;
        for sst_number in 0..count as u64 {
            let pair = |n: u64| {
                ((sst_number * 10 + n).to_be_bytes().to_vec().into(), incompressible_bytes(n, 300).into())
            };
            let sst = data.build_sst(&(0..10).map(pair).collect::<Vec<_>>()).expect("build an SST");
            data.ingest_sst(&sst, "".into(), b"").expect("ingest");
            peak = peak.max(sst_count());
        }
        assert!(peak >= threshold, "only {peak} SSTs, too few to trigger a compaction");
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
        while sst_count() > threshold + SSTS_BETWEEN_CHECKS {
            assert!(std::time::Instant::now() < deadline, "{} SSTs remain", sst_count());
            // Inputs of a compaction that overlapped an ingestion are deleted only after the next flush.
            data.put(0u64.to_be_bytes().to_vec(), incompressible_bytes(0, 300)).expect("write");
            data.flush().expect("flush");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        assert_eq!(data.snapshot().scan(b"", b"").count(), 10 * count);
    }

    #[test]
    fn sorted_runs_are_merged_once_seeks_have_cost_as_much_if_the_disk_has_space() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedResources::new(1 << 20, 64 << 20);
        let db = Arc::new(DB::open(&shared.options(), dir.path()).unwrap());
        for _ in 0..2 {
            db.put("key", vec![7_u8; SEEKS_BETWEEN_CHECKS * BYTES_PER_SEEK as usize / 2]).unwrap();
            // The SSTs must overlap, or RocksDB would only move them.
            db.put("other", "").unwrap();
            db.flush().unwrap();
        }
        let compactor = ManualCompactor::new(db.clone(), &shared);
        let ssts_after_each_check = [1, 1, 0, 0].map(|missing_bytes: u64| {
            *shared.headroom_bytes.lock() = HEADROOM_BYTES_MIN - missing_bytes;
            (0..SEEKS_BETWEEN_CHECKS).for_each(|_| compactor.on_seek());
            let thread = compactor.work.lock().thread.take();
            thread.unwrap().join().unwrap();
            db.live_files().unwrap().len()
        });
        assert_eq!(ssts_after_each_check, [2, 2, 2, 1]);
    }
}
