//! The small ordered store a machine keeps its data in: RocksDB in production, memory in simulation.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

/// The storage below a machine failed. Never a response: it stops the replica (design, section 4).
#[derive(Debug, thiserror::Error)]
#[error("storage engine: {context}")]
pub struct EngineError {
    /// What was being done.
    pub context: String,
    /// What went wrong below.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl EngineError {
    /// A failure with its cause.
    pub fn new(
        context: impl Into<String>,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { context: context.into(), source: Some(source.into()) }
    }

    /// Stored bytes that break the store's own format.
    pub fn corrupt(context: impl Into<String>) -> Self {
        Self { context: context.into(), source: None }
    }
}

impl From<crate::wire::WireError> for EngineError {
    fn from(error: crate::wire::WireError) -> Self {
        Self::new("a stored row does not decode", error)
    }
}

/// One step of [`Reader::scan`]: a row, or the end.
pub type KvPair = (Bytes, Bytes);

/// Rows in ascending key order.
pub type KvPairs<'a> = Box<dyn Iterator<Item = Result<KvPair, EngineError>> + 'a>;

/// One consistent view of the rows. Reads through one view see one moment.
pub trait Reader {
    /// The value stored under `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Shows the value stored under `key`, if there is one, to `visit`, which must read no rows itself. For whoever keeps nothing of it that
    /// is cheaper than [`Reader::get`]: the first handle to a value in memory is an allocation.
    fn get_with(&self, key: &[u8], visit: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        self.get(key)?.iter().for_each(visit);
        Ok(())
    }

    /// The rows with `start <= key < end`, ascending. `end` empty means: to the end.
    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a>;
}

/// An ordered store. `write` is atomic; what it wrote is visible to every later `snapshot`.
///
/// Durability is not the engine's business: in a replica the Raft log is the write-ahead log.
pub trait Engine: Send + Sync + 'static {
    /// A view of this moment, independent of later writes.
    fn snapshot(&self) -> Box<dyn Reader + '_>;

    /// Applies the operations in order, all or none.
    fn write(&self, batch: WriteBatch) -> Result<(), EngineError>;
}

/// One operation of a [`WriteBatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    /// Stores `value` under `key`.
    Put {
        /// Where.
        key: Bytes,
        /// What.
        value: Bytes,
    },
    /// Removes `key`, if it is there.
    Delete {
        /// Which.
        key: Bytes,
    },
    /// Removes the rows with `start <= key < end`.
    DeleteRange {
        /// The first key that goes.
        start: Bytes,
        /// The first key that stays; never empty.
        end: Bytes,
    },
}

/// Operations applied together, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// The operations.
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

    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// The first key after every key that starts with `prefix`; empty (no bound) if there is none.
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

/// An engine in memory, for simulation and for the tests of pure machines. A snapshot is a cheap clone of
/// a shared map that is copied on the next write.
#[derive(Debug, Default)]
pub struct MemEngine {
    pairs: std::sync::RwLock<Arc<BTreeMap<Bytes, Bytes>>>,
}

/// A view of a [`MemEngine`].
#[derive(Clone, Debug)]
pub struct MemReader(Arc<BTreeMap<Bytes, Bytes>>);

impl MemEngine {
    /// A view of this moment.
    pub fn view(&self) -> MemReader {
        MemReader(self.pairs.read().expect("no panic holds this lock").clone())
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
        let mut guard = self.pairs.write().expect("no panic holds this lock");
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
