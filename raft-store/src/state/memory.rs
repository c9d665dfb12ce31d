//! What the data databases of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{Cache, WriteBufferManager};

use super::tuning;

/// Memory that all the data databases of a node share.
#[derive(Clone)]
pub(crate) struct SharedResources {
    block_cache: Cache,
    write_buffer_manager: WriteBufferManager,
    /// For rows on their way to RocksDB, in bytes.
    write_cache_bytes: usize,
    /// How many databases share it.
    pub(super) open_databases: Arc<AtomicUsize>,
    /// Held by the one that gives back space: beside memory they share a disk.
    pub compaction_lock: Arc<Mutex<()>>,
}

/// Of the memory for write buffers so much may be taken by rows that are on their way there.
const WRITE_CACHE_DIVISOR: usize = 4;
/// How much of it one database may take, in bytes.
pub(super) const WRITE_CACHE_BYTES_RANGE: std::ops::RangeInclusive<usize> = 256 * 1024..=16 * 1024 * 1024;

impl SharedResources {
    pub fn new(cache_bytes: usize, buffer_bytes: usize) -> Self {
        let write_cache_bytes = buffer_bytes / WRITE_CACHE_DIVISOR;
        let block_cache = Cache::new_lru_cache(cache_bytes);
        // Never stall a writer for memory: past the bound the largest buffer is flushed.
        let write_buffer_manager =
            WriteBufferManager::new_write_buffer_manager(buffer_bytes - write_cache_bytes, false);
        let (open_databases, compaction_lock) = Default::default();
        Self { block_cache, write_buffer_manager, write_cache_bytes, open_databases, compaction_lock }
    }

    pub(super) fn options(&self) -> rocksdb::Options {
        tuning::options(&self.block_cache, &self.write_buffer_manager)
    }

    /// How many bytes of rows one database may keep before they go on.
    pub(super) fn write_cache_bytes_max(&self) -> usize {
        let share = self.write_cache_bytes / self.open_databases.load(Ordering::Relaxed).max(1);
        share.clamp(*WRITE_CACHE_BYTES_RANGE.start(), *WRITE_CACHE_BYTES_RANGE.end())
    }
}
