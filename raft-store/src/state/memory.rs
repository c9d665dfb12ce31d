//! What the data databases of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{Cache, WriteBufferManager};

use super::tuning;

/// Memory that all the data databases of a node share.
#[derive(Clone)]
pub(crate) struct SharedMemory {
    cache: Cache,
    buffers: WriteBufferManager,
    /// For rows on their way to RocksDB, in bytes.
    write_cache_bytes: usize,
    /// How many databases share it.
    pub(super) open: Arc<AtomicUsize>,
    /// Held by the one that gives back space: beside memory they share a disk.
    pub reclaiming: Arc<Mutex<()>>,
}

/// Of the memory for write buffers so much may be taken by rows that are on their way there.
const WRITE_CACHE_PART: usize = 4;
/// How much of it one database may take, in bytes.
pub(super) const WRITE_CACHE_BYTES: std::ops::RangeInclusive<usize> = 256 * 1024..=16 * 1024 * 1024;

impl SharedMemory {
    pub fn new(cache_bytes: usize, buffer_bytes: usize) -> Self {
        let write_cache_bytes = buffer_bytes / WRITE_CACHE_PART;
        let cache = Cache::new_lru_cache(cache_bytes);
        // Never stall a writer for memory: past the bound the largest buffer is flushed.
        let buffers = WriteBufferManager::new_write_buffer_manager(buffer_bytes - write_cache_bytes, false);
        let (open, reclaiming) = Default::default();
        Self { cache, buffers, write_cache_bytes, open, reclaiming }
    }

    pub(super) fn options(&self) -> rocksdb::Options {
        tuning::options(&self.cache, &self.buffers)
    }

    /// How many bytes of rows one database may keep before they go on.
    pub(super) fn write_cache_bytes_max(&self) -> usize {
        let share = self.write_cache_bytes / self.open.load(Ordering::Relaxed).max(1);
        share.clamp(*WRITE_CACHE_BYTES.start(), *WRITE_CACHE_BYTES.end())
    }
}
