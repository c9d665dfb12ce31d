//! The measurements of Raft and RocksDB that a node exports. They cover all of its groups together.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use flotilla_resources::histogram::Histogram;

use crate::log::latency::RecentWrites;

/// The latencies and counters of a node's Raft groups. Each is updated once per batch, not per command.
#[derive(Default)]
pub struct StoreMetrics {
    /// The time to write one batch to the Raft log and fsync it.
    pub fsync: Histogram,
    /// On a leader, the time from proposing an entry until it is committed and applied.
    pub commit: Histogram,
    /// The time to apply one batch of committed entries.
    pub apply: Histogram,
    /// The proposed entries that timed out or whose leader was deposed.
    pub proposals_failed: AtomicU64,
    /// The size of all writes to the Raft log.
    pub log_written_bytes: AtomicU64,
    pub(crate) recent_writes: RecentWrites,
}

impl StoreMetrics {
    /// Runs and measures a write to the Raft log. Returns its result and its duration.
    pub(crate) fn time_log_write<T>(&self, write: impl FnOnce() -> T) -> (T, Duration) {
        self.recent_writes.begin();
        let result = write();
        let elapsed = self.recent_writes.end();
        self.fsync.observe(elapsed);
        (result, elapsed)
    }
}

/// The current state of one database. An engine other than RocksDB reports zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DatabaseStats {
    /// The size of the SSTs.
    pub sst_bytes: u64,
    /// The size of the memtables.
    pub memtable_bytes: u64,
    /// RocksDB's estimate of the bytes that compactions must rewrite.
    pub pending_compaction_bytes: u64,
    /// The number of SSTs in L0.
    pub level0_files: u64,
}

/// The statistics of a node's storage backend, which outlive its databases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskStats {
    /// The memory that the block cache uses.
    pub block_cache_bytes: u64,
    /// The memory that the write caches and memtables of all data databases use.
    pub write_buffer_bytes: u64,
    /// The lookups of point reads that found their block in the cache.
    pub block_cache_hits: u64,
    /// The lookups that had to read their block from an SST.
    pub block_cache_misses: u64,
    /// The total time for which write stalls have delayed the Raft log.
    pub log_write_stall: Duration,
    /// The total time for which write stalls have delayed the data databases.
    pub data_write_stall: Duration,
}
