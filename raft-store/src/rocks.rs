//! RocksDB options and helpers shared by the log database and the data databases.

use std::io;

use flotilla_types::{EngineError, WriteBatch, WriteOp};
use rocksdb::{DB, Env, Options};

use crate::metrics::DatabaseStats;

/// Converts a RocksDB error to an `io::Error`. Corruption maps to `InvalidData`, and a lack of space to
/// `StorageFull`.
pub(crate) fn rocks_error_to_io(error: rocksdb::Error) -> io::Error {
    let kind = match error.kind() {
        rocksdb::ErrorKind::Corruption => io::ErrorKind::InvalidData,
        _ if crate::error::is_out_of_space(error.as_ref()) => io::ErrorKind::StorageFull,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

/// Opens a database, retrying for up to 3 seconds while a previous instance in this process is still closing
/// and holds the lock.
pub(crate) fn open_with_retry<T>(
    mut open: impl FnMut() -> Result<T, rocksdb::Error>,
) -> Result<T, rocksdb::Error> {
    for _ in 0..OPEN_ATTEMPTS {
        match open() {
            Err(error) if error.to_string().contains("lock hold by current process") => {
                std::thread::sleep(OPEN_RETRY_DELAY);
            }
            opened => return opened,
        }
    }
    open()
}

const OPEN_ATTEMPTS: usize = 300;
const OPEN_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(10);

pub(crate) fn rocks_error_context(what: &str) -> impl Fn(rocksdb::Error) -> EngineError + '_ {
    move |error| EngineError::new(what, rocks_error_to_io(error))
}

pub(crate) fn to_rocks_batch(batch: &WriteBatch) -> rocksdb::WriteBatch {
    let size = |op: &WriteOp| match op {
        WriteOp::Put { key, value } => key.len() + value.len() + OP_OVERHEAD_BYTES,
        WriteOp::Delete { key } => key.len() + OP_OVERHEAD_BYTES,
        WriteOp::DeleteRange { start, end } => start.len() + end.len() + OP_OVERHEAD_BYTES,
    };
    // Preallocate, to avoid copying the batch each time it grows.
    let mut rocks_batch = rocksdb::WriteBatch::with_capacity_bytes(batch.ops.iter().map(size).sum());
    for op in &batch.ops {
        match op {
            WriteOp::Put { key, value } => rocks_batch.put(key, value),
            WriteOp::Delete { key } => rocks_batch.delete(key),
            WriteOp::DeleteRange { start, end } => rocks_batch.delete_range(start, end),
        }
    }
    rocks_batch
}

/// Upper bound of a write batch's encoding overhead per operation.
const OP_OVERHEAD_BYTES: usize = 16;

/// Interval of incremental SST syncs. Syncing a whole SST at once delayed the log's fsyncs by about 200 ms.
const BYTES_PER_SYNC: u64 = 1024 * 1024;
/// Size of each write by a flush or compaction. This and the readahead below are smaller than RocksDB's
/// defaults, because a kernel may not preempt a thread while it allocates page cache for the request. In a
/// VM, that took 5 ms for 1 MiB.
const FILE_BUFFER_BYTES: u64 = 128 * 1024;
const COMPACTION_READAHEAD_BYTES: usize = 256 * 1024;

/// RocksDB's default of 4 MiB would be nearly all the disk space of an empty database.
const MANIFEST_PREALLOCATION_BYTES: usize = 64 * 1024;
/// The size at which RocksDB starts a new `LOG` file. By default that file grows with every flush, forever.
const INFO_LOG_BYTES_MAX: usize = 1024 * 1024;

/// The budget of memtables that allows one flush or compaction at a time.
const MEMTABLE_BYTES_PER_JOB: usize = 16 * 1024 * 1024;

/// Returns the base options of every database.
pub(crate) fn common_options() -> Options {
    // Make SST writers wait for their previous range to reach the disk. Otherwise dirty pages accumulate, and
    // log fsyncs queue behind them.
    let strict = Options::default().get_options_from_string("strict_bytes_per_sync=true");
    let mut options = strict.expect("a valid RocksDB option string");
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_writable_file_max_buffer_size(FILE_BUFFER_BYTES);
    options.set_compaction_readahead_size(COMPACTION_READAHEAD_BYTES);
    // Delete obsolete SSTs in the background, not in the thread that drops the last iterator on them.
    options.set_avoid_unnecessary_blocking_io(true);
    options.create_if_missing(true);
    options.set_paranoid_checks(true);
    options.set_max_background_jobs(background_jobs());
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options
}

/// Returns the limit of concurrent flushes and compactions. All databases of the process share the same
/// thread pools.
fn background_jobs() -> i32 {
    let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    i32::try_from(cores).unwrap_or(i32::MAX).clamp(2, 8)
}

/// Runs fewer compactions at a time on a node with little memory, which `memtable_bytes` indicates. Each one
/// holds a block of every input SST, and a block is at least as large as a value.
pub(crate) fn limit_background_jobs(options: &mut Options, memtable_bytes: usize) {
    let affordable = i32::try_from(memtable_bytes / MEMTABLE_BYTES_PER_JOB).unwrap_or(i32::MAX);
    options.set_max_background_jobs(background_jobs().min(affordable.max(2)));
}

/// Enlarges the process-wide flush thread pool. On a small host RocksDB has one flush thread, which mostly
/// waits for the disk. The log's flushes would queue behind those of the data databases and stall writes for
/// all groups.
pub(crate) fn configure_flush_threads() {
    // `Env::new` returns the default environment, which all databases share.
    if let Ok(mut env) = Env::new() {
        env.set_high_priority_background_threads(FLUSH_THREADS);
    }
}

const FLUSH_THREADS: i32 = 3;

/// Returns the options of a manual compaction that also rewrites the last level. Without that, an SST that
/// overlaps no other would only be moved there, with its tombstones.
pub(crate) fn full_compaction_options() -> rocksdb::CompactOptions {
    let mut options = rocksdb::CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::ForceOptimized);
    options
}

/// Returns an integer property of the database, or 0 if it is not available.
pub(crate) fn property(db: &DB, name: &str) -> u64 {
    db.property_int_value(name).ok().flatten().unwrap_or(0)
}

/// Returns the properties of the database that the metrics export.
pub(crate) fn database_stats(db: &DB) -> DatabaseStats {
    DatabaseStats {
        sst_bytes: property(db, "rocksdb.total-sst-files-size")
            + property(db, "rocksdb.total-blob-file-size"),
        memtable_bytes: property(db, "rocksdb.cur-size-all-mem-tables"),
        pending_compaction_bytes: property(db, "rocksdb.estimate-pending-compaction-bytes"),
        level0_files: property(db, "rocksdb.num-files-at-level0"),
    }
}

/// Returns the total size of the database's SSTs and memtables.
pub(crate) fn size_bytes(db: &DB) -> u64 {
    // In the other order, both would miss a flush between them.
    property(db, "rocksdb.cur-size-all-mem-tables") + property(db, "rocksdb.total-sst-files-size")
}
