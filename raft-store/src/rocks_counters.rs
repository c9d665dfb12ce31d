//! Counts block cache lookups and write stalls with RocksDB's thread-local perf context.
//!
//! RocksDB maintains that context anyway. Its `Statistics` object would count the same, but makes a cached
//! point read 5 % slower, and would mix the misses of compactions and scans with those of clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use crate::disk_reads::DiskReads;

thread_local! {
    static PERF_CONTEXT: PerfContext = PerfContext::default();
}

/// The counters of one or more databases.
#[derive(Default)]
pub(crate) struct RocksCounters {
    cache_hits: AtomicU64,
    cache_misses: AtomicU64,
    stall_nanos: AtomicU64,
    /// The reads that may be waiting for the disk.
    pub reads: Arc<DiskReads>,
}

impl RocksCounters {
    /// Returns new counters for another database on the same disk.
    pub fn on_same_disk(&self) -> Self {
        Self { reads: self.reads.clone(), ..Self::default() }
    }

    /// Runs a read, and counts its lookups in the block cache.
    pub fn count_read<T>(&self, read: impl FnOnce() -> T) -> T {
        let read = || count(PerfMetric::BlockReadCount, &self.cache_misses, read);
        count(PerfMetric::BlockCacheHitCount, &self.cache_hits, read)
    }

    /// Like [`Self::count_read`], for a read that may wait for the disk.
    pub fn count_disk_read<T>(&self, read: impl FnOnce() -> T) -> T {
        self.reads.tracker().run(|| self.count_read(read))
    }

    /// Runs a write, and counts the time for which RocksDB delays it.
    pub fn count_write<T>(&self, write: impl FnOnce() -> T) -> T {
        set_perf_stats(PerfStatsLevel::EnableTimeExceptForMutex);
        let result = count(PerfMetric::WriteDelayTime, &self.stall_nanos, write);
        set_perf_stats(PerfStatsLevel::EnableCount);
        result
    }

    /// Counts time that a writer has waited outside RocksDB for a write stall to end.
    pub fn add_stall(&self, waited: Duration) {
        self.stall_nanos.fetch_add(u64::try_from(waited.as_nanos()).unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the hits and the misses of the block cache.
    pub fn cache_lookups(&self) -> (u64, u64) {
        (self.cache_hits.load(Ordering::Relaxed), self.cache_misses.load(Ordering::Relaxed))
    }

    /// Returns the total delay of writes.
    pub fn write_stall(&self) -> Duration {
        Duration::from_nanos(self.stall_nanos.load(Ordering::Relaxed))
    }
}

/// Adds to `counter` what `work` adds to this thread's `metric`.
fn count<T>(metric: PerfMetric, counter: &AtomicU64, work: impl FnOnce() -> T) -> T {
    // A database may be closed, and so written to, while its thread's local values are being destroyed.
    let read = || PERF_CONTEXT.try_with(|context| context.metric(metric)).unwrap_or(0);
    let before = read();
    let result = work();
    let added = read().saturating_sub(before);
    if added > 0 {
        counter.fetch_add(added, Ordering::Relaxed);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_rocksdb_delays_count_as_a_stall() {
        let dir = tempfile::tempdir().unwrap();
        let counters = RocksCounters::default();
        let mut options = crate::rocks::common_options();
        // RocksDB delays writes from every second flush until the compaction that follows it has ended.
        options.set_level_zero_file_num_compaction_trigger(2);
        options.set_level_zero_slowdown_writes_trigger(2);
        let db = rocksdb::DB::open(&options, dir.path()).unwrap();
        let write = || counters.count_write(|| db.put("key", vec![1; 256 * 1024])).unwrap();
        write();
        assert_eq!(counters.write_stall(), Duration::ZERO);
        let is_stalled = |_| {
            db.flush().unwrap();
            write();
            !counters.write_stall().is_zero()
        };
        assert!((0..1000).any(is_stalled));
    }
}
