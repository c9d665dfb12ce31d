//! Divides a node's budget of open files among its RocksDB databases.
//!
//! RocksDB fixes a database's limit when it opens it, and the number of databases is not known in advance.
//! Each database therefore takes a fraction of what remains, and returns it when it closes. A database with
//! more SSTs than its share reopens them on demand, which is slower but works.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// A database takes the remaining budget divided by this.
const SHARE_DIVISOR: i64 = 32;
/// RocksDB's minimum for `max_open_files`, which a database gets even if the budget is used up. RocksDB sets
/// ten of them aside for files other than SSTs.
const SHARE_MIN: i64 = 20;
/// Enough for 256 GiB in SSTs of the default size.
const SHARE_MAX: i64 = 4096;

/// The open files that no database has taken. Clones refer to the same budget.
#[derive(Clone)]
pub(crate) struct OpenFiles(Arc<AtomicI64>);

impl OpenFiles {
    pub fn new(files: u32) -> Self {
        Self(Arc::new(AtomicI64::new(files.into())))
    }

    /// Takes one database's share.
    pub fn take(&self) -> OpenFilesShare {
        let files = (self.0.load(Ordering::Relaxed) / SHARE_DIVISOR).clamp(SHARE_MIN, SHARE_MAX);
        self.0.fetch_sub(files, Ordering::Relaxed);
        OpenFilesShare { budget: self.clone(), files }
    }
}

/// One database's share of the budget. Dropping it returns the share.
pub(crate) struct OpenFilesShare {
    budget: OpenFiles,
    files: i64,
}

impl OpenFilesShare {
    /// Limits the database that is opened with `options` to this share.
    pub fn apply(&self, options: &mut rocksdb::Options) {
        options.set_max_open_files(i32::try_from(self.files).unwrap_or(i32::MAX));
        // Each shard of the table cache rounds its capacity up, so the default of 64 shards would exceed a
        // small share several times.
        options.set_table_cache_num_shard_bits(if self.files < 256 { 0 } else { 4 });
    }
}

impl Drop for OpenFilesShare {
    fn drop(&mut self) {
        self.budget.0.fetch_add(self.files, Ordering::Relaxed);
    }
}
