//! The memory budgets and the compaction lock that a node's data databases share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::Cache;

use super::tuning;
use super::write_buffers::WriteBuffers;
use crate::open_files::OpenFiles;
use crate::rocks_counters::RocksCounters;
use crate::space::SST_BYTES_RANGE;

/// The resources shared by all data databases of a node. Clones refer to the same resources.
#[derive(Clone)]
pub(crate) struct SharedResources {
    block_cache: Cache,
    pub(super) write_buffers: Arc<WriteBuffers>,
    pub counters: Arc<RocksCounters>,
    /// The budget of open files, which the log database shares too.
    pub open_files: OpenFiles,
    /// The number of open data databases, which divide the write cache budget equally.
    pub(super) open_databases: Arc<AtomicUsize>,
    /// Held during a manual compaction. The databases share a disk, so only one runs such a compaction at a
    /// time.
    pub compaction_lock: Arc<Mutex<()>>,
    /// The free disk space above the high watermark, or 0 if it has not been measured.
    pub headroom_bytes: Arc<Mutex<u64>>,
    /// The size of the SSTs that compactions write. See [`crate::space::sst_bytes`].
    pub sst_bytes: u64,
}

/// The bounds of one database's write cache limit.
pub(super) const WRITE_CACHE_BYTES_RANGE: std::ops::RangeInclusive<usize> = 256 * 1024..=16 * 1024 * 1024;

impl SharedResources {
    pub fn new(cache_bytes: usize, buffer_bytes: usize) -> Self {
        Self {
            block_cache: Cache::new_lru_cache(cache_bytes),
            write_buffers: WriteBuffers::new(buffer_bytes),
            counters: Arc::default(),
            open_files: OpenFiles::new(u32::MAX),
            open_databases: Arc::default(),
            compaction_lock: Arc::default(),
            headroom_bytes: Arc::default(),
            sst_bytes: *SST_BYTES_RANGE.end(),
        }
    }

    /// Returns the same resources with a new block cache, which is just large enough for a few index blocks.
    pub fn with_own_block_cache(&self) -> Self {
        Self { block_cache: Cache::new_lru_cache(4 * 1024 * 1024), ..self.clone() }
    }

    /// Returns the memory that the block cache uses.
    pub fn block_cache_bytes(&self) -> u64 {
        self.block_cache.get_usage() as u64
    }

    /// Returns the memory that all write caches and memtables use.
    pub fn write_buffer_bytes(&self) -> u64 {
        self.write_buffers.used_bytes() as u64
    }

    /// Returns the options for one more database.
    pub(super) fn options(&self) -> rocksdb::Options {
        let memtable_bytes = tuning::WRITE_BUFFER_BYTES.min(self.write_buffers.memtable_bytes_max());
        let databases = self.open_databases.load(Ordering::Relaxed) + 1;
        let mut options =
            tuning::options(&self.block_cache, self.write_buffers.memtables(), memtable_bytes, databases);
        if self.sst_bytes < *SST_BYTES_RANGE.end() {
            tuning::shrink_compactions(&mut options, memtable_bytes, self.sst_bytes);
        }
        crate::rocks::limit_background_jobs(&mut options, self.write_buffers.memtable_bytes_max());
        options
    }

    /// Returns one database's share of the write cache budget: the size at which it starts a write-back.
    pub(super) fn write_cache_bytes_max(&self) -> usize {
        // A cache holds two generations.
        let share =
            self.write_buffers.cache_bytes_max() / 2 / self.open_databases.load(Ordering::Relaxed).max(1);
        share.clamp(*WRITE_CACHE_BYTES_RANGE.start(), *WRITE_CACHE_BYTES_RANGE.end())
    }
}
