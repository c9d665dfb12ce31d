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
//! The generation that was written back last stays readable until the next rotation. Applying a command reads
//! the keys that it replaces, and would otherwise miss on all of them each time a scan or a checkpoint has
//! drained the cache.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::{EngineError, WriteBatch, WriteOp};
use foldhash::fast::RandomState;

use super::view::StorageFailure;

/// The approximate memory overhead of one cached pair.
const PAIR_OVERHEAD_BYTES: usize = 96;
/// The size from which a map is rotated instead of being allowed to grow. Growing rehashes every pair while
/// the whole group waits, and pauses of 80 ms were measured.
const LARGE_MAP_PAIRS: usize = 4096;
/// A large map is rotated when it has capacity for fewer than this many more pairs, which is about one chunk
/// of a shard move. A larger batch may still make it grow.
const SPARE_CAPACITY_MIN: usize = 1024;

/// Writes that RocksDB does not have yet, and the generation that it received last.
#[derive(Default)]
pub(super) struct WriteCache {
    /// Takes new writes.
    pub active: Generation,
    /// Older than `active`, and being written back.
    pub immutable: Option<Arc<Generation>>,
    /// The generation that was written back last. A write that bypasses the cache must clear it.
    pub flushed: Option<Arc<Generation>>,
    /// Why a write-back failed. After that the database accepts no writes.
    pub failure: Option<StorageFailure>,
}

impl WriteCache {
    /// Makes the active generation immutable; the previous immutable one must have been written back.
    /// Returns the outdated flushed generation, so that the caller can free it after releasing the lock.
    pub fn rotate(&mut self) -> Option<Arc<Generation>> {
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

    /// Returns the approximate memory usage of all generations, or 0 if a failure keeps them from being
    /// freed.
    pub fn bytes(&self) -> usize {
        let older = self.immutable.iter().chain(&self.flushed).map(|older| older.bytes());
        if self.failure.is_some() { 0 } else { self.active.bytes() + older.sum::<usize>() }
    }

    pub fn check_healthy(&self) -> Result<(), EngineError> {
        self.failure.as_ref().map_or(Ok(()), |failure| Err(failure.to_error("write to the data database")))
    }
}

/// Returns the approximate memory usage of one pair.
fn pair_bytes(key: &[u8], value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len) + PAIR_OVERHEAD_BYTES
}

/// One generation of cached writes. A `None` value is a deletion. Clients choose the keys, so the hasher is
/// randomly seeded against hash flooding.
#[derive(Default)]
pub(crate) struct Generation {
    pairs: HashMap<CacheKey, Option<Bytes>, RandomState>,
    bytes: usize,
}

/// A key that is stored inline in the map if it is short. Lookups are dominated by CPU cache misses, and a
/// key on the heap adds one more.
enum CacheKey {
    Inline { len: u8, bytes: [u8; INLINE_KEY_BYTES_MAX] },
    Heap(Box<[u8]>),
}

/// Fits a session key, or a client key of 16 bytes with its prefix. A higher limit would enlarge every map
/// entry.
const INLINE_KEY_BYTES_MAX: usize = 30;
const _: () = assert!(size_of::<CacheKey>() == size_of::<Bytes>());

impl Generation {
    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an upper bound on [`Generation::bytes`] after applying `batch`.
    pub fn bytes_with(&self, batch: &WriteBatch) -> usize {
        let bytes = |op: &WriteOp| match op {
            WriteOp::Put { key, value } => pair_bytes(key, Some(value)),
            WriteOp::Delete { key } => pair_bytes(key, None),
            WriteOp::DeleteRange { .. } => 0,
        };
        self.bytes + batch.ops.iter().map(bytes).sum::<usize>()
    }

    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Returns the value of `key` if this generation wrote it. The inner `None` means that the key was
    /// deleted.
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.pairs.get(key)
    }

    /// Returns whether the map is large and almost full, so that a slow rehash is imminent.
    pub fn is_near_rehash(&self) -> bool {
        self.pairs.len() >= LARGE_MAP_PAIRS && self.pairs.capacity() - self.pairs.len() < SPARE_CAPACITY_MIN
    }

    /// Returns the contents and leaves an empty map. Its capacity is doubled if the old map was near a
    /// rehash, and halved if less than a quarter was used.
    pub fn take(&mut self) -> Self {
        let capacity = match self.pairs.capacity() {
            capacity if self.is_near_rehash() => 2 * capacity,
            capacity if self.pairs.len() < capacity / 4 => capacity / 2,
            capacity => capacity,
        };
        let pairs = HashMap::with_capacity_and_hasher(capacity, RandomState::default());
        std::mem::replace(self, Self { pairs, bytes: 0 })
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

    fn insert(&mut self, key: Bytes, value: Option<Bytes>) {
        let len = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        let key_len = key.len();
        self.bytes += key_len + len(&value) + PAIR_OVERHEAD_BYTES;
        if let Some(old) = self.pairs.insert(key.into(), value) {
            self.bytes -= key_len + len(&old) + PAIR_OVERHEAD_BYTES;
        }
    }

    /// Returns all writes as one batch in key order, which is the cheapest order for inserts into the
    /// memtable's skip list.
    pub fn to_sorted_batch(&self) -> rocksdb::WriteBatch {
        let mut pairs: Vec<_> = self.pairs.iter().map(|(key, value)| (key.as_slice(), value)).collect();
        pairs.sort_unstable_by_key(|(key, _)| *key);
        // Preallocate, to avoid repeated copying as the batch grows.
        let mut batch = rocksdb::WriteBatch::with_capacity_bytes(self.bytes);
        for (key, value) in pairs {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        batch
    }
}

impl CacheKey {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Self::Heap(bytes) => bytes,
        }
    }
}

impl From<Bytes> for CacheKey {
    fn from(key: Bytes) -> Self {
        let mut bytes = [0u8; INLINE_KEY_BYTES_MAX];
        match bytes.get_mut(..key.len()) {
            Some(prefix) => {
                prefix.copy_from_slice(&key);
                Self::Inline { len: key.len() as u8, bytes }
            }
            None => Self::Heap(Vec::from(key).into_boxed_slice()),
        }
    }
}

// Lookups use `&[u8]`, so `Hash` and `Eq` must agree with those of the byte slice.
impl Borrow<[u8]> for CacheKey {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl Hash for CacheKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_slice().hash(state);
    }
}

impl PartialEq for CacheKey {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for CacheKey {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_any_length_are_found() {
        let key = |len: usize| Bytes::from(vec![7; len]);
        let mut generation = Generation::default();
        for version in [1u8, 2] {
            let mut batch = WriteBatch::default();
            (0..100).for_each(|len| batch.put(key(len), vec![version]));
            generation.extend(batch);
        }
        let taken = generation.take();
        assert!(generation.is_empty() && generation.bytes() == 0);
        assert_eq!(taken.to_sorted_batch().len(), 100);
        for len in 0..100 {
            assert_eq!(taken.get(&key(len)), Some(&Some(Bytes::from(vec![2]))), "{len}");
        }
        assert_eq!(taken.get(&key(100)), None);
    }

    #[test]
    fn large_map_rotates_before_rehash_and_shrinks_when_idle() {
        let mut map = Generation::default();
        let mut taken = 0;
        for key in 0..100_000u32 {
            let capacity = map.pairs.capacity();
            map.insert(key.to_be_bytes().to_vec().into(), None);
            assert!(
                capacity < LARGE_MAP_PAIRS || map.pairs.capacity() == capacity,
                "a map with capacity {capacity} was rehashed"
            );
            if map.is_near_rehash() {
                map.take();
                taken += 1;
            }
        }
        assert!(taken <= 4, "{taken} rotations, although each should double the capacity");
        (0..10).for_each(|_| drop(map.take()));
        assert!(map.pairs.capacity() < SPARE_CAPACITY_MIN);
    }
}
