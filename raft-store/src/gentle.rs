//! Compactions give way to writers while they have time: all replicas of a group begin the same one at about the same moment. At full
//! speed no majority is quick for as long as it takes.
//!
//! RocksDB's rate limiter would slow down flushes too, and takes seconds to see that work piles up. So a filter does it, which keeps every
//! row and rests now and then. It does not rest while nobody writes, nor once other compactions may need its thread.

use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{DB, Options};

/// So much is merged between two rests.
const SLICE_BYTES: usize = 256 * 1024;
/// A rest is so many times as long as the work before it...
const REST_FACTOR: u32 = 9;
/// ... and so long at most: a database that closes waits for it.
const REST_MAX: Duration = Duration::from_millis(100);
/// Writers have gone if none came for so long. A shorter silence may be this compaction's doing.
const QUIET: Duration = Duration::from_secs(1);
/// When the node has written so much since a compaction began, it hurries. That makes eight files in level zero; writers are slowed at 128.
const BACKLOG_BYTES: usize = 256 * 1024 * 1024;
/// Tables that are taken over mostly need no compaction, only an open file. So many of them are a backlog...
const BACKLOG_TABLES: usize = 2048;
/// ... and so many files in level zero: twice what starts a compaction. The level that is fullest for its size is compacted first, so the
/// others cannot fall far behind unnoticed.
const BACKLOG_LEVEL_ZERO: u64 = 16;
/// Most of what the log gets is counted when it is applied. What is not makes a backlog of the log's own, at a gigabyte.
const LOG_DISCOUNT: usize = 4;
const NAME: &CStr = c"flotilla-gentle";

/// How many bytes the databases of a node were given; wraps around. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Written(Arc<AtomicUsize>);

impl Written {
    /// The compactions of a database with these options give way to the writes that are counted here.
    pub fn pace_compactions(&self, options: &mut Options) {
        options.set_compaction_filter_factory(self.clone());
        // With a filter RocksDB would rewrite every table once a month.
        options.set_periodic_compaction_seconds(0);
    }

    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The log has written so many.
    pub fn add_log(&self, bytes: usize) {
        self.add(bytes / LOG_DISCOUNT);
    }

    /// A database has taken a table over.
    pub fn add_table(&self) {
        self.add(BACKLOG_BYTES / BACKLOG_TABLES);
    }

    /// A database has got new files. If its compactions have fallen behind, those that run now rest no more.
    pub fn look_for_backlog(&self, db: &DB) {
        let level_zero = db.property_int_value("rocksdb.num-files-at-level0").ok().flatten();
        if level_zero.is_none_or(|files| files >= BACKLOG_LEVEL_ZERO) {
            self.add(BACKLOG_BYTES);
        }
    }

    fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl CompactionFilterFactory for Written {
    type Filter = Gentle;

    fn create(&mut self, _: CompactionFilterContext) -> Gentle {
        let (written, now) = (self.clone(), self.bytes());
        Gentle {
            written,
            at_start: now,
            at_look: now,
            silence: QUIET,
            slice_bytes: 0,
            slice_began: Instant::now(),
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// The pace of one compaction.
pub(crate) struct Gentle {
    written: Written,
    /// What was written when it began, and when it last looked.
    at_start: usize,
    at_look: usize,
    /// How long it has worked and rested since it last saw a write.
    silence: Duration,
    slice_bytes: usize,
    slice_began: Instant,
}

impl Gentle {
    /// How long to rest after a slice that took so long.
    fn rest(&mut self, took: Duration) -> Duration {
        let now = self.written.bytes();
        let silent = std::mem::replace(&mut self.at_look, now) == now;
        self.silence = if silent { self.silence + took } else { Duration::ZERO };
        if self.silence >= QUIET || now.wrapping_sub(self.at_start) >= BACKLOG_BYTES {
            return Duration::ZERO;
        }
        let rest = took.saturating_mul(REST_FACTOR).min(REST_MAX);
        self.silence += rest;
        rest
    }
}

impl CompactionFilter for Gentle {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        self.slice_bytes += key.len() + value.len();
        if self.slice_bytes >= SLICE_BYTES {
            std::thread::sleep(self.rest(self.slice_began.elapsed()));
            (self.slice_bytes, self.slice_began) = (0, Instant::now());
        }
        Decision::Keep
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Engine, WriteBatch};

    use super::*;
    use crate::data::engine::DataEngine;
    use crate::data::memory::SharedMemory;
    use crate::data::rocks::RocksData;
    use crate::log::tables::TablesPlace;

    const TOOK: Duration = Duration::from_millis(2);

    fn begin(written: &mut Written) -> Gentle {
        written.create(CompactionFilterContext { is_full_compaction: false, is_manual_compaction: false })
    }

    #[test]
    fn a_compaction_rests_only_for_writers() {
        let mut written = Written::default();
        let mut gentle = begin(&mut written);
        assert_eq!(gentle.rest(TOOK), Duration::ZERO);
        written.add(100);
        assert_eq!(gentle.rest(TOOK), TOOK * REST_FACTOR);
        assert_eq!(gentle.rest(TOOK), TOOK * REST_FACTOR, "they may be waiting for the disk");
        assert_eq!(gentle.rest(QUIET), Duration::ZERO, "the writers have gone");
        written.add(100);
        assert_eq!(gentle.rest(Duration::from_secs(60)), REST_MAX);
    }

    #[test]
    fn a_backlog_ends_the_rests_of_the_compaction_that_it_waits_for() {
        let mut written = Written::default();
        let mut first = begin(&mut written);
        written.add(BACKLOG_BYTES - 1);
        let mut second = begin(&mut written);
        assert_eq!(first.rest(TOOK), TOOK * REST_FACTOR);
        written.add(1);
        assert_eq!((first.rest(TOOK), second.rest(TOOK)), (Duration::ZERO, TOOK * REST_FACTOR));
        (1..BACKLOG_TABLES).for_each(|_| written.add_table());
        assert_eq!(second.rest(TOOK), TOOK * REST_FACTOR);
        written.add_table();
        assert_eq!(second.rest(TOOK), Duration::ZERO);
    }

    #[test]
    fn a_snapshot_that_finds_level_zero_crowded_ends_the_rests() {
        let dir = tempfile::tempdir().unwrap();
        let mut memory = SharedMemory::new(1 << 20, 4 << 20);
        let data = RocksData::open(&dir.path().join("db"), &memory, &TablesPlace::default()).unwrap();
        // So nothing is merged.
        data.set_loading(true);
        let mut gentle = begin(&mut memory.written);
        for files in 1..=BACKLOG_LEVEL_ZERO {
            let mut batch = WriteBatch::default();
            batch.put(b"key".to_vec(), vec![7]);
            data.write(batch).unwrap();
            data.checkpoint(&dir.path().join(files.to_string())).unwrap();
            assert_eq!(gentle.rest(TOOK).is_zero(), files == BACKLOG_LEVEL_ZERO, "with {files} files");
        }
    }
}
