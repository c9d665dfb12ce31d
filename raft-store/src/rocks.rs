//! What the log and the data databases share of RocksDB.

use std::io;

use flotilla_types::{EngineError, WriteBatch, WriteOp};
use rocksdb::{DB, Env, Options};

/// RocksDB's failure, as one of the bytes or one of the system.
pub(crate) fn rocks_io(error: rocksdb::Error) -> io::Error {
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
                std::thread::sleep(OPEN_PAUSE);
            }
            opened => return opened,
        }
    }
    open()
}

const OPEN_ATTEMPTS: usize = 300;
const OPEN_PAUSE: std::time::Duration = std::time::Duration::from_millis(10);

pub(crate) fn rocks_engine(what: &str) -> impl Fn(rocksdb::Error) -> EngineError + '_ {
    move |error| EngineError::new(what, rocks_io(error))
}

pub(crate) fn rocks_batch(batch: &WriteBatch) -> rocksdb::WriteBatch {
    let size = |op: &WriteOp| match op {
        WriteOp::Put { key, value } => key.len() + value.len() + ROW_OVERHEAD,
        WriteOp::Delete { key } => key.len() + ROW_OVERHEAD,
        WriteOp::DeleteRange { start, end } => start.len() + end.len() + ROW_OVERHEAD,
    };
    // Growing, it would copy everything again and again.
    let mut rows = rocksdb::WriteBatch::with_capacity_bytes(batch.ops.iter().map(size).sum());
    for op in &batch.ops {
        match op {
            WriteOp::Put { key, value } => rows.put(key, value),
            WriteOp::Delete { key } => rows.delete(key),
            WriteOp::DeleteRange { start, end } => rows.delete_range(start, end),
        }
    }
    rows
}

/// What a batch needs for a row besides its bytes, at most.
const ROW_OVERHEAD: usize = 16;

/// Tables reach the disk as they are written. All at once, they would hold up the syncs of the log for a fifth of a second.
const BYTES_PER_SYNC: u64 = 1024 * 1024;
/// So much a flush or a compaction hands to the system at a time, and so much a compaction reads ahead. A kernel may not let go of the
/// processor while it finds pages for them, and in a virtual machine that took 5 ms for RocksDB's megabyte.
const WRITE_BYTES: u64 = 128 * 1024;
const READ_AHEAD_BYTES: usize = 256 * 1024;

/// What every database begins with.
pub(crate) fn common_options() -> Options {
    // Who writes a table waits until the disk has taken what came before. Otherwise syncs of the log would wait behind all of it.
    let strict = Options::default().get_options_from_string("strict_bytes_per_sync=true");
    let mut options = strict.expect("an option of RocksDB");
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_writable_file_max_buffer_size(WRITE_BYTES);
    options.set_compaction_readahead_size(READ_AHEAD_BYTES);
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
pub(crate) fn allow_flushes() {
    // It is the environment that all databases share.
    if let Ok(mut env) = Env::new() {
        env.set_high_priority_background_threads(FLUSHES);
    }
}

const FLUSHES: i32 = 3;

/// What the database takes: files, and what is still in memory.
pub(crate) fn size_bytes(db: &DB) -> u64 {
    let property = |name: &str| db.property_int_value(name).ok().flatten().unwrap_or(0);
    property("rocksdb.total-sst-files-size") + property("rocksdb.cur-size-all-mem-tables")
}
