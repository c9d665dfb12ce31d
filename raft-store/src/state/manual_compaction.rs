//! Manual compactions, for two cases in which RocksDB would never start one.
//!
//! * Deleted ranges: an idle node has no compactions, so their space would not come back. Of a large range
//!   only the edges are left by then (see [`super::delete_files_in_range`]).
//! * Many small SSTs in the last level, where ingestion puts them. Each costs a file descriptor, and a hard
//!   link in every snapshot. They are compacted once no more arrive, so that the rewrite does not slow their
//!   move.
//!
//! A compaction keeps what an open snapshot still sees. It flushes first, so what it removes was durably
//! deleted.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, LiveFile, Range};
use rustix::process::{Resource, getrlimit};

use super::memory::SharedMemory;

/// Less than this is not worth a compaction: it waits until there is more.
const WORTH_BYTES: u64 = 16 * 1024 * 1024;
/// Fewer tables than this since the last look are not worth another one.
const TABLES_BETWEEN_LOOKS: usize = 64;
/// So many are looked at even if more keep arriving.
const TABLES_AT_MOST: usize = 1024;
/// No more tables arrive if none came for so long.
const QUIET: Duration = Duration::from_secs(1);
/// So many small files side by side are made one: those of a shard of a gigabyte and a half that moved while nobody wrote, or while clients
/// did. Merging costs each replica more than half the processor time that it spent on taking them, and clients feel it...
const SMALL_FILES: RangeInclusive<usize> = 384..=1536;
/// ... so it is put off while those of all databases would take no more than this part of the files that the process may have open.
const OPEN_FILES_PART: usize = 4;
/// What counts as small, in bytes. Merged ones have four times as many.
const SMALL_BYTES: usize = 16 * 1024 * 1024;
/// How long whoever waits for his turn may overlook that the database is closing.
const TURN_PAUSE: Duration = Duration::from_millis(20);

type Ranges = Vec<(Bytes, Bytes)>;

/// Compacts the deleted ranges of one database, on a thread that lives while there is something to do.
pub(crate) struct ManualCompactor {
    db: Arc<DB>,
    /// Held by the one database of the node that is at it.
    turn: Arc<Mutex<()>>,
    /// How many databases the node has open.
    databases: Arc<AtomicUsize>,
    work: Mutex<Work>,
    /// Told when there are more ranges, and when the database is closing.
    changed: Condvar,
    closing: AtomicBool,
    /// How many tables came since somebody looked whether there are too many.
    tables: AtomicUsize,
}

#[derive(Default)]
struct Work {
    ranges: Ranges,
    /// How many bytes of them were dropped as whole tables: a snapshot may still hold those.
    discarded_bytes: u64,
    /// Called when space was given back; known from the first sweep on.
    freed: Option<Box<dyn Fn() + Send>>,
    /// Whether the thread will look at `ranges` and for tables again.
    running: bool,
    thread: Option<JoinHandle<()>>,
}

impl ManualCompactor {
    pub fn new(db: Arc<DB>, shared: &SharedMemory) -> Arc<Self> {
        let (turn, databases) = (shared.reclaiming.clone(), shared.open.clone());
        // The first table after a start makes it look for what was left before.
        let tables = AtomicUsize::new(TABLES_BETWEEN_LOOKS - 1);
        let (work, changed, closing) = (Mutex::default(), Condvar::new(), AtomicBool::new(false));
        Arc::new(Self { db, turn, databases, work, changed, closing, tables })
    }

    /// A table was taken over. Merges such tables if there are many, and no more arrive.
    pub fn took_table(self: &Arc<Self>) {
        if (self.tables.fetch_add(1, Ordering::AcqRel) + 1).is_multiple_of(TABLES_BETWEEN_LOOKS) {
            self.start(self.work.lock());
        }
    }

    /// Tables of so many bytes were dropped from the ranges that are added next.
    pub fn discarded(&self, bytes: u64) {
        self.work.lock().discarded_bytes += bytes;
    }

    /// Takes ranges in which everything was deleted, and calls `freed` whenever space was given back.
    pub fn add(self: &Arc<Self>, ranges: Vec<(Bytes, Bytes)>, freed: Box<dyn Fn() + Send>) {
        let mut work = self.work.lock();
        work.ranges.extend(ranges);
        work.freed = Some(freed);
        if !work.ranges.is_empty() && self.is_worth(&mut work) {
            self.start(work);
        }
    }

    fn start(self: &Arc<Self>, mut work: MutexGuard<'_, Work>) {
        self.changed.notify_all();
        if work.running || self.is_closing() {
            return;
        }
        if let Some(done) = work.thread.take() {
            let _ = done.join();
        }
        let reclaimer = self.clone();
        let run = move || reclaimer.run();
        match std::thread::Builder::new().name("flotilla-space".to_owned()).spawn(run) {
            Ok(thread) => (work.running, work.thread) = (true, Some(thread)),
            Err(error) => tracing::warn!(%error, "no thread to give back space, the next sweep tries again"),
        }
    }

    fn run(&self) {
        while let Some((ranges, scattered)) = self.next() {
            let Some(turn) = self.await_turn() else { return };
            let ranges = ranges.iter().map(|range| (range, BottommostLevelCompaction::Skip));
            let scattered = scattered.iter().map(|range| (range, BottommostLevelCompaction::Force));
            for ((start, end), last_level) in ranges.chain(scattered) {
                if self.is_closing() {
                    return;
                }
                let mut options = CompactOptions::default();
                options.set_exclusive_manual_compaction(false);
                options.set_bottommost_level_compaction(last_level);
                self.db.compact_range_opt(Some(start), Some(end), &options);
            }
            drop(turn);
            if let Some(freed) = &self.work.lock().freed {
                freed();
            }
        }
    }

    /// Ranges in which everything was deleted, and those that lie in many small files. None: there is too little, or the
    /// database is closing, and this thread ends.
    fn next(&self) -> Option<(Ranges, Ranges)> {
        let mut work = self.work.lock();
        let mut quiet = false;
        while !self.is_closing() {
            let tables = self.tables.load(Ordering::Acquire);
            let many = tables >= TABLES_BETWEEN_LOOKS;
            let scattered = if many && (quiet || tables >= TABLES_AT_MOST) {
                self.tables.store(0, Ordering::Release);
                let enough = small_files(self.databases.load(Ordering::Relaxed));
                scattered(self.db.live_files().unwrap_or_default(), enough)
            } else {
                Ranges::new()
            };
            if self.is_worth(&mut work) {
                work.discarded_bytes = 0;
                return Some((std::mem::take(&mut work.ranges), scattered));
            }
            if !scattered.is_empty() {
                return Some((Ranges::new(), scattered));
            }
            if !many || quiet {
                break;
            }
            let waited = self.changed.wait_for(&mut work, QUIET);
            quiet = waited.timed_out() && self.tables.load(Ordering::Acquire) == tables;
        }
        work.running = false;
        None
    }

    /// None: the database is closing.
    fn await_turn(&self) -> Option<MutexGuard<'_, ()>> {
        while !self.is_closing() {
            if let Some(turn) = self.turn.try_lock_for(TURN_PAUSE) {
                return Some(turn);
            }
        }
        None
    }

    /// Whether enough space can come back. Ranges that take none in tables are forgotten.
    fn is_worth(&self, Work { ranges, discarded_bytes, .. }: &mut Work) -> bool {
        let asked: Vec<_> = ranges.iter().map(|(start, end)| Range::new(start, end)).collect();
        let sizes = self.db.get_approximate_sizes(&asked);
        let mut each = sizes.iter();
        ranges.retain(|_| each.next().is_some_and(|size| *size > 0));
        *discarded_bytes + sizes.iter().sum::<u64>() >= WORTH_BYTES
    }

    fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Breaks off what is running. Only for a database that nobody uses any more: it does no work in the background after this.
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

/// How many small files are worth merging on a node with so many databases.
fn small_files(databases: usize) -> usize {
    let allowed = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    let share = allowed.unwrap_or(usize::MAX) / OPEN_FILES_PART / databases.max(1);
    share.clamp(*SMALL_FILES.start(), *SMALL_FILES.end())
}

/// Where `enough` small files lie side by side in the last level.
fn scattered(mut files: Vec<LiveFile>, enough: usize) -> Ranges {
    let last = files.iter().map(|file| file.level).max().unwrap_or_default();
    files.retain(|file| file.level == last && last > 0);
    files.sort_unstable_by(|one, other| one.start_key.cmp(&other.start_key));
    let runs = files.chunk_by(|one, next| one.size < SMALL_BYTES && next.size < SMALL_BYTES);
    let range = |run: &[LiveFile]| {
        let (first, last) = (run.first()?.start_key.clone()?, run.last()?.end_key.clone()?);
        Some((first.into(), last.into()))
    };
    runs.filter(|run| run.len() >= enough).filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Engine, WriteBatch};

    use super::{SMALL_FILES, TABLES_BETWEEN_LOOKS, small_files};

    use crate::log::sideload::SideloadDir;
    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::memory::SharedMemory;
    use crate::state::rocks::RocksData;
    use crate::test_machine::noise;

    /// Closes a database that has just begun to give back space, or waits for its turn.
    fn close_early(waiting: bool) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        let data = RocksData::open(dir.path(), &memory, &SideloadDir::default()).expect("open");
        for n in 0..400u64 {
            let mut batch = WriteBatch::default();
            batch.put(format!("dead-{n}").into_bytes(), noise(n, 100_000));
            batch.put(format!("live-{n}").into_bytes(), noise(n, 100));
            data.write(batch).expect("write");
        }
        data.flush().expect("flush");
        let (start, end) = ("dead-".into(), "dead.".into());
        let mut batch = WriteBatch::default();
        batch.delete_range("dead-", "dead.");
        data.write(batch).expect("delete");
        let turn = waiting.then(|| memory.reclaiming.lock());
        data.compact_deleted(vec![(start, end)], Box::new(|| ()));
        drop(data);
        drop(turn);
        let data = RocksData::open(dir.path(), &memory, &SideloadDir::default()).expect("open again");
        assert_eq!(data.snapshot().scan(b"", b"").count(), 400);
    }

    #[test]
    fn closing_waits_for_no_compaction() {
        close_early(true);
        close_early(false);
    }

    #[test]
    fn tables_that_came_in_bulk_do_not_stay_many() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let memory = SharedMemory::new(1 << 20, 64 << 20);
        // On a node with many databases.
        memory.open.store(1 << 30, std::sync::atomic::Ordering::Relaxed);
        let enough = small_files(1 << 30);
        assert_eq!(enough, *SMALL_FILES.start());
        let data = RocksData::open(dir.path(), &memory, &SideloadDir::default()).expect("open");
        let tables = || {
            let files = std::fs::read_dir(dir.path()).expect("list").flatten();
            files.filter(|file| file.file_name().to_string_lossy().ends_with(".sst")).count()
        };
        let count = enough + 2 * TABLES_BETWEEN_LOOKS;
        let mut most = 0;
        for table in 0..count as u64 {
            let row = |n: u64| ((table * 10 + n).to_be_bytes().to_vec().into(), noise(n, 300).into());
            let made = data.build_sst(&(0..10).map(row).collect::<Vec<_>>()).expect("a table");
            data.ingest_sst(&made, "".into(), b"").expect("taken");
            most = most.max(tables());
        }
        assert!(most >= enough, "{most} at most: nothing to merge");
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
        while tables() > enough + TABLES_BETWEEN_LOOKS {
            assert!(std::time::Instant::now() < deadline, "{} tables", tables());
            // Files that were merged while a table was being taken over go after the next flush.
            let mut same = WriteBatch::default();
            same.put(0u64.to_be_bytes().to_vec(), noise(0, 300));
            data.write(same).expect("write");
            data.flush().expect("flush");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        assert_eq!(data.snapshot().scan(b"", b"").count(), 10 * count);
    }
}
