//! What the log and the data databases share of RocksDB.

use std::io;

use flotilla_types::{EngineError, WriteBatch, WriteOp};
use rocksdb::{DB, Env, Options};

/// RocksDB's failure, as one of the bytes or one of the system.
pub(crate) fn rocks_error_to_io(error: rocksdb::Error) -> io::Error {
    let kind = match error.kind() {
        rocksdb::ErrorKind::Corruption => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

/// Opens a database again for a while if this very process has not quite closed it yet.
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
    // Growing, it would copy everything again and again.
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

/// What a batch needs for a row besides its bytes, at most.
const OP_OVERHEAD_BYTES: usize = 16;

/// Tables reach the disk as they are written. All at once, they would hold up the syncs of the log for a fifth of a second.
const BYTES_PER_SYNC: u64 = 1024 * 1024;
/// So much a flush or a compaction hands to the system at a time, and so much a compaction reads ahead. A kernel may not let go of the
/// processor while it finds pages for them, and in a virtual machine that took 5 ms for RocksDB's megabyte.
const FILE_BUFFER_BYTES: u64 = 128 * 1024;
const COMPACTION_READAHEAD_BYTES: usize = 256 * 1024;

/// What every database begins with.
pub(crate) fn common_options() -> Options {
    // Who writes a table waits until the disk has taken what came before. Otherwise syncs of the log would wait behind all of it.
    let strict = Options::default().get_options_from_string("strict_bytes_per_sync=true");
    let mut options = strict.expect("an option of RocksDB");
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_writable_file_max_buffer_size(FILE_BUFFER_BYTES);
    options.set_compaction_readahead_size(COMPACTION_READAHEAD_BYTES);
    // A reader that is the last to use some tables does not remove them itself.
    options.set_avoid_unnecessary_blocking_io(true);
    options.create_if_missing(true);
    options.set_paranoid_checks(true);
    options.set_max_background_jobs(background_jobs());
    options.set_stats_dump_period_sec(0);
    options
}

/// How many flushes and compactions may run at a time, over all databases of this process: RocksDB shares the threads.
fn background_jobs() -> i32 {
    let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    i32::try_from(cores).unwrap_or(i32::MAX).clamp(2, 8)
}

/// Lets databases of this process write out their buffers beside each other. On small machines RocksDB has one thread for that, which
/// mostly waits for the disk; the log would wait there behind every group, and be slowed down for all of them.
pub(crate) fn configure_flush_threads() {
    // It is the environment that all databases share.
    if let Ok(mut env) = Env::new() {
        env.set_high_priority_background_threads(FLUSH_THREADS);
    }
}

const FLUSH_THREADS: i32 = 3;

/// What the database takes: files, and what is still in memory.
pub(crate) fn size_bytes(db: &DB) -> u64 {
    let property = |name: &str| db.property_int_value(name).ok().flatten().unwrap_or(0);
    property("rocksdb.total-sst-files-size") + property("rocksdb.cur-size-all-mem-tables")
}
