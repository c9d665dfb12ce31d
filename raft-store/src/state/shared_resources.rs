//! The memory budgets and the compaction lock that a node's data databases share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{Cache, WriteBufferManager};

use super::tuning;
use crate::open_files::OpenFiles;
use crate::rocks_counters::RocksCounters;

/// The resources shared by all data databases of a node. Clones refer to the same resources.
#[derive(Clone)]
pub(crate) struct SharedResources {
    block_cache: Cache,
    write_buffer_manager: WriteBufferManager,
    pub counters: Arc<RocksCounters>,
    /// The total budget of all write caches.
    write_cache_bytes: usize,
    /// The size of one memtable.
    memtable_bytes: usize,
    /// The budget of open files, which the log database shares too.
    pub open_files: OpenFiles,
    /// The number of open data databases, which divide the write cache budget equally.
    pub(super) open_databases: Arc<AtomicUsize>,
    /// Held during a manual compaction. The databases share a disk, so only one runs such a compaction at a
    /// time.
    pub compaction_lock: Arc<Mutex<()>>,
}

/// The write caches get the write buffer budget divided by this. The memtables get the remainder.
const WRITE_CACHE_DIVISOR: usize = 4;
/// The bounds of one database's write cache limit.
pub(super) const WRITE_CACHE_BYTES_RANGE: std::ops::RangeInclusive<usize> = 256 * 1024..=16 * 1024 * 1024;

impl SharedResources {
    pub fn new(cache_bytes: usize, buffer_bytes: usize) -> Self {
        let write_cache_bytes = buffer_bytes / WRITE_CACHE_DIVISOR;
        let block_cache = Cache::new_lru_cache(cache_bytes);
        // Never stall a writer on this budget. RocksDB flushes a memtable when it is exceeded.
        let write_buffer_manager =
            WriteBufferManager::new_write_buffer_manager(buffer_bytes - write_cache_bytes, false);
        let (open_databases, compaction_lock) = Default::default();
        let memtable_bytes = tuning::WRITE_BUFFER_BYTES.min(buffer_bytes / 2);
        let open_files = OpenFiles::new(u32::MAX);
        Self {
            counters: Arc::default(),
            block_cache,
            write_buffer_manager,
            write_cache_bytes,
            memtable_bytes,
            open_files,
            open_databases,
            compaction_lock,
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

    pub(super) fn options(&self) -> rocksdb::Options {
        let mut options = tuning::options(&self.block_cache, &self.write_buffer_manager);
        options.set_write_buffer_size(self.memtable_bytes);
        options
    }

    /// Returns one database's share of the write cache budget: the size at which it starts a write-back.
    pub(super) fn write_cache_bytes_max(&self) -> usize {
        let share = self.write_cache_bytes / self.open_databases.load(Ordering::Relaxed).max(1);
        share.clamp(*WRITE_CACHE_BYTES_RANGE.start(), *WRITE_CACHE_BYTES_RANGE.end())
    }
}
