//! The interface of the key-value store that holds the Raft log: RocksDB in production, a model in the
//! simulator.

use std::io;

use bytes::Bytes;
use flotilla_types::WriteBatch;

/// A callback that receives each key and value of a scan. Returning `false` ends the scan.
pub type ScanVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<bool>;

/// An ordered key-value store with synchronous, durable writes. One thread writes while many read.
pub trait LogEngine: Send + Sync + 'static {
    /// Returns the value stored under `key`, if any.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::InvalidData`] if the stored data is corrupt, or with another I/O error if
    /// it cannot be read.
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>>;

    /// Calls `visit` for each pair with `start <= key < end`, in ascending key order.
    ///
    /// # Errors
    /// Fails like [`LogEngine::get`], or with the first error that `visit` returns.
    fn scan(&self, start: &[u8], end: &[u8], visit: ScanVisitor<'_>) -> io::Result<()>;

    /// Applies the batch's operations in order and atomically. Returns once they would survive a power loss.
    ///
    /// # Errors
    /// Fails if the write or the fsync fails. The batch may or may not be durable then, and the caller must
    /// not write to the engine again, except after [`LogEngine::reopen`].
    fn write(&self, batch: WriteBatch) -> io::Result<()>;

    /// Returns whether the engine implements [`LogEngine::reopen`].
    fn can_reopen(&self) -> bool {
        false
    }

    /// Recovers from the files as a restart would, after a write has failed with
    /// [`io::ErrorKind::StorageFull`]. Blocks on the disk.
    ///
    /// # Errors
    /// After `StorageFull`, the engine can be read, and the call may be repeated. Other errors are final.
    fn reopen(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the state of the database, for the metrics. May block on the disk.
    fn stats(&self) -> crate::DatabaseStats {
        crate::DatabaseStats::default()
    }

    /// Gives back the space of deleted keys: with `force` always, and otherwise if it is worthwhile.
    /// `can_write` returns whether that many more bytes may be written. Blocks on the disk, and must not run
    /// concurrently with itself.
    ///
    /// # Errors
    /// Fails if the disk fails or has no space.
    fn compact(&self, _force: bool, _can_write: &dyn Fn(u64) -> bool) -> io::Result<()> {
        Ok(())
    }
}
