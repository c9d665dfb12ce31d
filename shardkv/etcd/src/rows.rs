//! The interface to a shard: the rows that the rules read, and the changes that they return.

use bytes::Bytes;
use flotilla_types::EngineError;

/// The data rows of a shard. Keys are those of [`flotilla_types::keys`]. Rows whose deadline has passed must
/// be returned like any other.
pub trait Rows {
    /// Returns the row `key`.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the engine cannot read.
    fn get(&self, key: &[u8]) -> Result<Option<Row>, EngineError>;

    /// Returns the keys and values of the rows in `start..end`, in ascending order. `start` is below `end`.
    /// The caller may use [`Rows::get`] while it iterates.
    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Scan<'a>;
}

/// The result of [`Rows::scan`].
pub type Scan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), EngineError>> + 'a>;

/// A stored row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// The value.
    pub value: Bytes,
    /// The version that a native `KeepAlive` must name.
    pub version: u64,
    /// The shard's time at which the row is due, or 0 if it never is.
    pub expires_at_ms: u64,
}

/// A change of one row under a keyspace's generation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The row's key.
    pub key: Bytes,
    /// The new value, or `None` to delete the row.
    pub value: Option<Bytes>,
    /// The shard's time at which the row is due, or 0 if it never is.
    pub expires_at_ms: u64,
    /// What the change replaces.
    pub stored: Stored,
}

/// What the rules know of the row that a [`Change`] replaces. It saves the shard a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stored {
    /// The row may exist.
    Unknown,
    /// The row does not exist.
    Absent,
    /// The row exists without a deadline, and its value has this many bytes.
    Bytes(usize),
}

/// What the shard must store, all of it or nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// The key of the header row and its new value, or `None` to delete it. A value starts with its
    /// generation. If that differs from the stored one, the shard must delete the rows of the old one.
    pub header: Option<(Bytes, Option<Bytes>)>,
    /// The other rows, each at most once.
    pub rows: Vec<Change>,
}

/// What a write needs to know of its shard.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The shard's replicated time.
    pub time_ms: u64,
    /// The same time as Unix time, which is earlier after a clock reset. 0 if it is unknown.
    pub unix_time_ms: u64,
    /// The revision of a new keyspace: 1, unless a restore or a recovery has raised the shard's counter.
    pub first_revision: u64,
}

/// What [`expire`](crate::expire) may still do. It may exceed this for one lease, whose keys must go
/// in one revision.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The number of rows to delete.
    pub rows: usize,
    /// The bytes of values to read.
    pub bytes: usize,
}

impl Budget {
    pub(crate) fn is_spent(&self) -> bool {
        self.rows == 0 || self.bytes == 0
    }

    pub(crate) fn spend(&mut self, rows: usize, bytes: usize) {
        self.rows = self.rows.saturating_sub(rows);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}
