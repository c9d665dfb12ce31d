//! A write-back cache in front of RocksDB's memtable.
//!
//! ```text
//!   write --> active (a hash map) --when full, or before a scan--> immutable --one batch--> RocksDB
//!   get   --> active, then immutable or flushed, then RocksDB
//! ```
//!
//! Most client writes replace keys that were written a moment ago, such as a session. In the memtable every
//! version costs a skip-list insert, which was more than half of a busy node's CPU time. Through this cache,
//! a key that is written a hundred times reaches RocksDB once.
//!
//! A data database has no WAL and promises only that a crash leaves some earlier state. Writes may therefore
//! wait here, as long as each generation is written back atomically and in order.
//!
//! The generation that was written back last stays readable until the next rotation. A write reads the keys
//! it replaces, and would otherwise miss on all of them after every snapshot.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::{EngineError, WriteBatch, WriteOp};
use foldhash::fast::RandomState;

use super::view::Failure;

/// What a row costs besides its bytes, about.
const ROW_OVERHEAD: usize = 96;
/// A map that grows moves all its rows while the whole group waits: 80 ms were seen. One of so many goes on instead...
const GROWN_ROWS: usize = 4096;
/// ... when it has room for less than so many more: about a piece of a moving shard. A larger write may still make it grow.
const SPARE_ROWS: usize = 1024;

/// Writes that RocksDB does not have yet, and the generation that it received last.
#[derive(Default)]
pub(super) struct WriteCache {
    /// Takes new writes.
    pub active: RowMap,
    /// Older than `active`, and being written back.
    pub immutable: Option<Arc<RowMap>>,
    /// The generation that was written back last. A write that bypasses the cache must clear it.
    pub flushed: Option<Arc<RowMap>>,
    /// Why a write-back failed. After that the database accepts no writes.
    pub failure: Option<Failure>,
}

impl WriteCache {
    /// Makes the active generation immutable; the previous immutable one must have been written back.
    /// Returns the outdated flushed generation, so that the caller can free it after releasing the lock.
    pub fn rotate(&mut self) -> Option<Arc<RowMap>> {
        assert!(self.immutable.is_none(), "rotating would drop a generation that is not written back");
        if self.active.is_empty() {
            return None;
        }
        self.immutable = Some(Arc::new(self.active.take()));
        self.flushed.take()
    }

    /// Returns the cached state of `key`. The inner `None` means that the key was deleted.
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        let older = || self.immutable.as_ref().or(self.flushed.as_ref()).and_then(|older| older.get(key));
        self.active.get(key).or_else(older)
    }

    pub fn sound(&self) -> Result<(), EngineError> {
        self.failure.as_ref().map_or(Ok(()), |failure| Err(failure.error("write rows")))
    }
}

/// How much memory a row takes, about, in bytes.
fn row_bytes(key: &[u8], row: Option<&Bytes>) -> usize {
    key.len() + row.map_or(0, Bytes::len) + ROW_OVERHEAD
}

/// Rows by key; none: deleted. Clients choose the keys, so each process hashes them in its own way.
#[derive(Default)]
pub(crate) struct RowMap {
    rows: HashMap<Key, Option<Bytes>, RandomState>,
    bytes: usize,
}

/// A short key lies in the map itself. Finding a row is mostly waiting for memory, and a key elsewhere is one more thing to wait for.
enum Key {
    Short { len: u8, bytes: [u8; SHORT_BYTES] },
    Long(Box<[u8]>),
}

/// Enough for a session's key, and for a client's of 16 bytes; more would make every entry of the map larger.
const SHORT_BYTES: usize = 30;
const _: () = assert!(size_of::<Key>() == size_of::<Bytes>());

impl RowMap {
    /// How much memory this takes, about, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// How much it would take with `batch`, at most.
    pub fn bytes_with(&self, batch: &WriteBatch) -> usize {
        let bytes = |op: &WriteOp| match op {
            WriteOp::Put { key, value } => row_bytes(key, Some(value)),
            WriteOp::Delete { key } => row_bytes(key, None),
            WriteOp::DeleteRange { .. } => 0,
        };
        self.bytes + batch.ops.iter().map(bytes).sum::<usize>()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The row, if it was written here: none inside if it was deleted.
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.rows.get(key)
    }

    /// Whether it will soon have to grow, and that would take long.
    pub fn is_crowded(&self) -> bool {
        self.rows.len() >= GROWN_ROWS && self.rows.capacity() - self.rows.len() < SPARE_ROWS
    }

    /// Takes all rows out. Leaves twice the room if it was crowded, and half if little of it was used.
    pub fn take(&mut self) -> Self {
        let room = match self.rows.capacity() {
            room if self.is_crowded() => 2 * room,
            room if self.rows.len() < room / 4 => room / 2,
            room => room,
        };
        let rows = HashMap::with_capacity_and_hasher(room, RandomState::default());
        std::mem::replace(self, Self { rows, bytes: 0 })
    }

    /// Applies a batch of point writes. Range deletes must bypass the cache.
    pub fn extend(&mut self, batch: WriteBatch) {
        for op in batch.ops {
            match op {
                WriteOp::Put { key, value } => self.insert(key, Some(value)),
                WriteOp::Delete { key } => self.insert(key, None),
                WriteOp::DeleteRange { .. } => unreachable!("a range delete reached the write cache"),
            }
        }
    }

    fn insert(&mut self, key: Bytes, row: Option<Bytes>) {
        let len = |row: &Option<Bytes>| row.as_ref().map_or(0, Bytes::len);
        let key_len = key.len();
        self.bytes += key_len + len(&row) + ROW_OVERHEAD;
        if let Some(old) = self.rows.insert(key.into(), row) {
            self.bytes -= key_len + len(&old) + ROW_OVERHEAD;
        }
    }

    /// All of it, in the order of keys: so it goes into a sorted list at the least cost.
    pub fn batch(&self) -> rocksdb::WriteBatch {
        let mut rows: Vec<_> = self.rows.iter().map(|(key, row)| (key.as_slice(), row)).collect();
        rows.sort_unstable_by_key(|(key, _)| *key);
        // Growing, it would copy everything again and again.
        let mut batch = rocksdb::WriteBatch::with_capacity_bytes(self.bytes);
        for (key, row) in rows {
            match row {
                Some(row) => batch.put(key, row),
                None => batch.delete(key),
            }
        }
        batch
    }
}

impl Key {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Short { len, bytes } => &bytes[..usize::from(*len)],
            Self::Long(bytes) => bytes,
        }
    }
}

impl From<Bytes> for Key {
    fn from(key: Bytes) -> Self {
        let mut bytes = [0u8; SHORT_BYTES];
        match bytes.get_mut(..key.len()) {
            Some(place) => {
                place.copy_from_slice(&key);
                Self::Short { len: key.len() as u8, bytes }
            }
            None => Self::Long(Vec::from(key).into_boxed_slice()),
        }
    }
}

// Rows are looked for by bytes, so a key is equal and hashed as they are.
impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_slice().hash(state);
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Key {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_found_by_keys_of_any_length() {
        let key = |len: usize| Bytes::from(vec![7; len]);
        let mut rows = RowMap::default();
        for version in [1u8, 2] {
            let mut batch = WriteBatch::default();
            (0..100).for_each(|len| batch.put(key(len), vec![version]));
            rows.extend(batch);
        }
        let taken = rows.take();
        assert!(rows.is_empty() && rows.bytes() == 0);
        assert_eq!(taken.batch().len(), 100);
        for len in 0..100 {
            assert_eq!(taken.get(&key(len)), Some(&Some(Bytes::from(vec![2]))), "{len}");
        }
        assert_eq!(taken.get(&key(100)), None);
    }

    #[test]
    fn a_large_map_is_replaced_before_it_grows_and_unused_room_is_given_back() {
        let (mut map, mut taken) = (RowMap::default(), 0);
        for key in 0..100_000u32 {
            let room = map.rows.capacity();
            map.insert(key.to_be_bytes().to_vec().into(), None);
            assert!(room < GROWN_ROWS || map.rows.capacity() == room, "it has moved {room} rows");
            if map.is_crowded() {
                map.take();
                taken += 1;
            }
        }
        assert!(taken <= 4, "the room doubles, so not {taken} times");
        (0..10).for_each(|_| drop(map.take()));
        assert!(map.rows.capacity() < SPARE_ROWS);
    }
}
