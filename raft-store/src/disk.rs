//! The storage abstraction of a node. Production uses RocksDB and the OS file system ([`RocksDisk`]). The
//! simulator supplies an in-memory implementation.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::EngineError;
use futures::future::BoxFuture;

use crate::files::{FileSystem, OsFileSystem};
use crate::log::engine::LogEngine;
use crate::log::rocks::RocksLog;
use crate::log::sideload::{Fsync, SideloadDir};
use crate::metrics::DiskStats;
use crate::open_files::OpenFiles;
use crate::rocks_counters::RocksCounters;
use crate::space::{log_buffer_bytes_max, sst_bytes};
use crate::state::engine::DataEngine;
use crate::state::rocks::RocksDataEngine;
use crate::state::shared_resources::SharedResources;

/// A node's storage backend: opens its databases and provides its file system.
pub trait Disk: Send + Sync + 'static {
    /// Opens or creates the node's Raft log database.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::InvalidData`] if the database is corrupt, or with the underlying I/O
    /// error.
    fn open_log(&self, dir: &Path) -> io::Result<Arc<dyn LogEngine>>;

    /// Opens or creates a replica's data database, which holds its state machine's key-value pairs.
    ///
    /// # Errors
    /// Fails if the database is corrupt, locked or inaccessible.
    fn open_data(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError>;

    /// Opens a checkpoint without modifying any of its files.
    ///
    /// # Errors
    /// Fails if the checkpoint is missing, incomplete or corrupt.
    fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError>;

    /// Like [`Disk::open_data_read_only`], but reads do not use blocks that other databases have cached.
    ///
    /// # Errors
    /// Fails if the checkpoint is missing, incomplete or corrupt.
    fn open_data_uncached(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        self.open_data_read_only(dir)
    }

    /// Optionally writes an SST, or the commands of a large entry, to disk before the entry is appended, so
    /// that the shared log writer only has to rename the file. Returns the same content; the caller must
    /// append the returned `Bytes`, which own the staged file.
    fn stage_sideloaded(&self, bytes: Bytes) -> Bytes {
        bytes
    }

    /// Returns the file system for the metadata files (`identity`, `mark`, `CURRENT`), and for copying,
    /// sending and receiving database files.
    fn files(&self) -> &dyn FileSystem {
        &OsFileSystem
    }

    /// Returns the statistics of the block cache and of write stalls, for the metrics.
    fn stats(&self) -> DiskStats {
        DiskStats::default()
    }

    /// Reports how much may be written before the disk is short of space. It limits optional compactions.
    fn set_headroom(&self, _bytes: u64) {}

    /// Identifies the oldest read that is waiting for the disk, if any. Never blocks.
    fn oldest_read(&self) -> Option<u64> {
        None
    }

    /// Returns a simulated I/O delay, to model a slow or stalled fsync. In [`crate::LogWriterMode::Task`]
    /// mode the log writer awaits it before each write and again before acknowledging the write.
    fn io_delay(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Memory budgets and durability of a node's RocksDB databases.
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// Size of the block cache that all data databases share.
    pub cache_bytes: usize,
    /// Total budget of the write caches and memtables of all data databases.
    pub write_buffer_bytes: usize,
    /// Total memtable budget of the log database.
    pub log_buffer_bytes: usize,
    /// The number of files that all databases together may keep open. Each database gets at least 20.
    pub open_files: u32,
    /// Skips the fsync of the Raft log, so a power failure can lose acknowledged writes. For tests only.
    pub unsafe_no_fsync: bool,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 256 << 20,
            write_buffer_bytes: 256 << 20,
            log_buffer_bytes: 192 << 20,
            open_files: u32::MAX,
            unsafe_no_fsync: false,
        }
    }
}

/// The production [`Disk`]: RocksDB databases on the OS file system.
pub struct RocksDisk {
    shared: SharedResources,
    log_counters: Arc<RocksCounters>,
    log_buffer_bytes: usize,
    fsync: Fsync,
    sideload_dir: SideloadDir,
}

impl RocksDisk {
    /// Creates a backend whose data databases share one block cache and one memtable budget.
    pub fn new(options: &RocksOptions) -> Self {
        crate::rocks::configure_flush_threads();
        let mut shared = SharedResources::new(options.cache_bytes, options.write_buffer_bytes);
        shared.open_files = OpenFiles::new(options.open_files);
        Self {
            log_counters: Arc::new(shared.counters.on_same_disk()),
            shared,
            log_buffer_bytes: options.log_buffer_bytes,
            fsync: if options.unsafe_no_fsync { Fsync::Never } else { Fsync::Always },
            sideload_dir: SideloadDir::default(),
        }
    }
}

impl Disk for RocksDisk {
    fn open_log(&self, dir: &Path) -> io::Result<Arc<dyn LogEngine>> {
        let counters = self.log_counters.clone();
        let open_files = self.shared.open_files.take();
        let disk_limit = log_buffer_bytes_max(self.files(), dir.parent().unwrap_or(dir));
        let buffer_bytes = self.log_buffer_bytes.min(disk_limit);
        let log = RocksLog::open(dir, self.fsync, &self.sideload_dir, counters, buffer_bytes, open_files);
        Ok(Arc::new(log?))
    }

    fn set_headroom(&self, bytes: u64) {
        *self.shared.headroom_bytes.lock() = bytes;
    }

    fn open_data(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        let total_bytes =
            self.files().space(dir.parent().unwrap_or(dir)).map_or(0, |space| space.total_bytes);
        let mut shared = self.shared.clone();
        shared.sst_bytes = sst_bytes(total_bytes);
        Ok(Arc::new(RocksDataEngine::open(dir, &shared, &self.sideload_dir)?))
    }

    fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        Ok(Arc::new(RocksDataEngine::open_read_only(dir, &self.shared)?))
    }

    fn open_data_uncached(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        Ok(Arc::new(RocksDataEngine::open_read_only(dir, &self.shared.with_own_block_cache())?))
    }

    fn stage_sideloaded(&self, bytes: Bytes) -> Bytes {
        self.sideload_dir.stage(bytes)
    }

    fn oldest_read(&self) -> Option<u64> {
        self.shared.counters.reads.oldest()
    }

    fn stats(&self) -> DiskStats {
        let (block_cache_hits, block_cache_misses) = self.shared.counters.cache_lookups();
        DiskStats {
            block_cache_bytes: self.shared.block_cache_bytes(),
            write_buffer_bytes: self.shared.write_buffer_bytes(),
            block_cache_hits,
            block_cache_misses,
            log_write_stall: self.log_counters.write_stall(),
            data_write_stall: self.shared.counters.write_stall(),
        }
    }
}
