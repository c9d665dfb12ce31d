//! Compactions that we ask for give way to writers: they only tidy up, and all replicas of a group begin the same one at the same moment.
//! At full speed no majority is quick for as long as it takes to rewrite a shard.
//!
//! RocksDB's rate limiter would slow down the compactions and flushes that writers depend on, too. A filter is told which kind it serves:
//! ours keeps every row, and rests now and then. It does not rest while nobody writes, nor once other compactions may need its thread.

use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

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
/// ... and so many in level zero, where those stay that overlap others.
const BACKLOG_LEVEL_ZERO: u64 = 32;
const NAME: &CStr = c"flotilla-gentle";

/// How many bytes the data databases of a node were given; wraps around. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Written(Arc<AtomicUsize>);

impl Written {
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// A database has taken a table over, and has so many files in level zero now.
    pub fn add_table(&self, level_zero: u64) {
        self.add(if level_zero < BACKLOG_LEVEL_ZERO {
            BACKLOG_BYTES / BACKLOG_TABLES
        } else {
            BACKLOG_BYTES
        });
    }

    fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl CompactionFilterFactory for Written {
    type Filter = Gentle;

    fn create(&mut self, context: CompactionFilterContext) -> Gentle {
        let (written, now) = (self.clone(), self.bytes());
        let may_rest = context.is_manual_compaction;
        Gentle {
            written,
            may_rest,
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
    may_rest: bool,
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
        if !self.may_rest || self.silence >= QUIET || now.wrapping_sub(self.at_start) >= BACKLOG_BYTES {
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
    use super::*;

    const TOOK: Duration = Duration::from_millis(2);

    fn begin(written: &mut Written, is_manual_compaction: bool) -> Gentle {
        written.create(CompactionFilterContext { is_full_compaction: false, is_manual_compaction })
    }

    #[test]
    fn only_what_was_asked_for_rests_and_only_for_writers() {
        let mut written = Written::default();
        let (mut asked, mut needed) = (begin(&mut written, true), begin(&mut written, false));
        assert_eq!(asked.rest(TOOK), Duration::ZERO);
        written.add(100);
        assert_eq!((asked.rest(TOOK), needed.rest(TOOK)), (TOOK * REST_FACTOR, Duration::ZERO));
        assert_eq!(asked.rest(TOOK), TOOK * REST_FACTOR, "they may be waiting for the disk");
        assert_eq!(asked.rest(QUIET), Duration::ZERO, "the writers have gone");
        written.add(100);
        assert_eq!(asked.rest(Duration::from_secs(60)), REST_MAX);
    }

    #[test]
    fn a_backlog_ends_the_rests_of_the_compaction_that_it_waits_for() {
        let mut written = Written::default();
        let mut first = begin(&mut written, true);
        written.add(BACKLOG_BYTES - 1);
        let mut second = begin(&mut written, true);
        assert_eq!(first.rest(TOOK), TOOK * REST_FACTOR);
        written.add(1);
        assert_eq!((first.rest(TOOK), second.rest(TOOK)), (Duration::ZERO, TOOK * REST_FACTOR));
        written.add_table(BACKLOG_LEVEL_ZERO - 1);
        assert_eq!(second.rest(TOOK), TOOK * REST_FACTOR);
        written.add_table(BACKLOG_LEVEL_ZERO);
        assert_eq!(second.rest(TOOK), Duration::ZERO);
    }
}
