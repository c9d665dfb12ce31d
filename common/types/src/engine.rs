//! The ordered key-value store that holds a state machine's data: RocksDB in production, and [`MemEngine`] in
//! simulation and tests.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;

use crate::cluster_version::Unsupported;
use crate::wire::StrictError;

/// An I/O error or corruption in the storage engine. It stops the replica and is never a command's response.
#[derive(Debug, thiserror::Error)]
#[error("storage engine: {context}")]
pub struct EngineError {
    /// The operation that failed, or a description of the corruption.
    pub context: String,
    /// The underlying error, if any.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl EngineError {
    /// Returns an error caused by `source`.
    pub fn new(
        context: impl Into<String>,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { context: context.into(), source: Some(source.into()) }
    }

    /// Returns an error for stored data that is malformed or inconsistent.
    pub fn corrupt(context: impl Into<String>) -> Self {
        Self { context: context.into(), source: None }
    }

    /// Returns whether the data is intact, but only another release can use it.
    pub fn needs_upgrade(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.is::<Unsupported>())
    }
}

impl From<StrictError> for EngineError {
    fn from(error: StrictError) -> Self {
        match error {
            StrictError::Malformed(error) => error.into(),
            StrictError::Unsupported(error) => error.into(),
        }
    }
}

impl From<crate::wire::WireError> for EngineError {
    fn from(error: crate::wire::WireError) -> Self {
        Self::new("cannot decode a stored value", error)
    }
}

/// A key and its value.
pub type KvPair = (Bytes, Bytes);

/// An iterator over key-value pairs in ascending key order.
pub type KvPairs<'a> = Box<dyn Iterator<Item = Result<KvPair, EngineError>> + 'a>;

/// The callback of [`Reader::scan_with`], which takes a key and its value.
pub type PairVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A read snapshot: all reads through one reader see the same state.
pub trait Reader {
    /// Returns the value stored under `key`.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the engine cannot read.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Calls `visit` with the value stored under `key`, if there is one. `visit` must not read from the
    /// engine.
    ///
    /// This is cheaper than [`Reader::get`] if the caller does not keep the value, because the first clone of
    /// an in-memory `Bytes` allocates.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the engine cannot read.
    fn get_with(&self, key: &[u8], visit: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        self.get(key)?.iter().for_each(visit);
        Ok(())
    }

    /// Returns the pairs with `start <= key < end` in ascending order. An empty `end` means unbounded.
    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a>;

    /// Calls `visit` with the pairs that [`Reader::scan`] returns, until it breaks. `visit` must not read
    /// from the engine.
    ///
    /// This is cheaper for many short ranges, because an engine can use one iterator for all of them.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the engine cannot read.
    fn scan_with(&self, start: &[u8], end: &[u8], visit: &mut PairVisitor<'_>) -> Result<(), EngineError> {
        for pair in self.scan(start, end) {
            let (key, value) = pair?;
            if visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// An ordered key-value store. A write is atomic and visible to every later read snapshot.
///
/// Writes need not be durable: the Raft log serves as the replica's WAL.
pub trait Engine: Send + Sync + 'static {
    /// Returns a read snapshot, which later writes do not affect.
    fn snapshot(&self) -> Box<dyn Reader + '_>;

    /// Applies the operations of `batch` atomically and in order.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the engine cannot write.
    fn write(&self, batch: WriteBatch) -> Result<(), EngineError>;
}

/// One operation of a [`WriteBatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    /// Stores `value` under `key`.
    Put {
        /// The key to write.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Deletes `key`, if it exists.
    Delete {
        /// The key to delete.
        key: Bytes,
    },
    /// Deletes the keys with `start <= key < end`.
    DeleteRange {
        /// The inclusive lower bound.
        start: Bytes,
        /// The exclusive upper bound. Must not be empty.
        end: Bytes,
    },
}

/// Operations that are applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// The operations, in the order in which they are applied.
    pub ops: Vec<WriteOp>,
}

impl WriteBatch {
    /// Adds a put.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.ops.push(WriteOp::Put { key: key.into(), value: value.into() });
    }

    /// Adds a delete.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.ops.push(WriteOp::Delete { key: key.into() });
    }

    /// Adds a range delete of `start <= key < end`.
    pub fn delete_range(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        self.ops.push(WriteOp::DeleteRange { start: start.into(), end: end.into() });
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// Returns the exclusive upper bound of the keys that start with `prefix`. The result is empty, meaning
/// unbounded, if `prefix` is empty or all `0xff`.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    end
}

/// An in-memory engine for simulation and for tests of state machines. Read snapshots share a copy-on-write
/// map.
#[derive(Debug, Default)]
pub struct MemEngine {
    pairs: std::sync::RwLock<Arc<BTreeMap<Bytes, Bytes>>>,
}

/// A read snapshot of a [`MemEngine`].
#[derive(Clone, Debug)]
pub struct MemReader(Arc<BTreeMap<Bytes, Bytes>>);

impl MemEngine {
    /// Returns a read snapshot that does not borrow the engine.
    pub fn view(&self) -> MemReader {
        MemReader(self.pairs.read().expect("the lock is not poisoned").clone())
    }
}

impl Reader for MemReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        if !end.is_empty() && start >= end {
            return Box::new(std::iter::empty());
        }
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        let pairs = self.0.range::<[u8], _>((Bound::Included(start), upper));
        Box::new(pairs.map(|(key, value)| Ok((key.clone(), value.clone()))))
    }
}

impl Engine for MemEngine {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        Box::new(self.view())
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        let mut guard = self.pairs.write().expect("the lock is not poisoned");
        let pairs = Arc::make_mut(&mut *guard);
        for op in batch.ops {
            match op {
                WriteOp::Put { key, value } => {
                    pairs.insert(key, value);
                }
                WriteOp::Delete { key } => {
                    pairs.remove(&key);
                }
                WriteOp::DeleteRange { start, end } => {
                    let keys = pairs.range(start..end).map(|(key, _)| key.clone()).collect::<Vec<_>>();
                    keys.iter().for_each(|key| drop(pairs.remove(key)));
                }
            }
        }
        Ok(())
    }
}
