//! The pool of keys that a set of workers shares.

use flotilla_types::shard_of_key;
use parking_lot::Mutex;

use crate::options::{OPS_PER_KEY_MAX, WorkloadOptions};
use flotilla_env::Rng;

/// The maximum number of keys in a transaction besides the first.
const EXTRA_TXN_KEYS_MAX: usize = 2;
/// Kept low because each expiring value doubles the work of the linearizability search.
const OPS_PER_EXPIRING_KEY: u64 = 20;
/// Kept low because each increment with an unknown outcome does the same.
const OPS_PER_COUNTER: u64 = 30;

/// The keys shared by one set of workers.
///
/// The pool has a fixed number of entries: append-only keys, then keys for the full operation mix, then one
/// key for values with a TTL, then one counter. When a key reaches its operation limit, its entry switches to
/// a fresh key. Keys are named `{prefix}{kind}{pool_index}-{generation}-{index}`.
#[derive(Debug)]
pub(crate) struct KeyPool {
    prefix: String,
    pool_index: usize,
    append_keys: usize,
    /// The number of entries, not counting the TTL entry and the counter.
    regular_keys: usize,
    ops_max: u64,
    entries: Mutex<Vec<PoolEntry>>,
}

#[derive(Clone, Debug, Default)]
struct PoolEntry {
    /// The number of keys that this entry has retired.
    generation: u64,
    /// The number of operations on the current key.
    ops: u64,
}

/// A key drawn for one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Key {
    /// The key as sent to the cluster.
    pub name: String,
    /// Whether only appends and reads may use the key.
    pub append_only: bool,
}

/// A contiguous range of keys to scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyRange {
    /// The prefix shared by exactly the keys in `names`.
    pub prefix: String,
    /// Every key that can exist in the range. Some may never have been written.
    pub names: Vec<String>,
}

impl KeyPool {
    /// Creates the pool for the set of workers numbered `pool_index`.
    pub fn new(options: &WorkloadOptions, pool_index: usize) -> Self {
        let regular_keys = (options.append_keys + options.shared_keys).max(1);
        Self {
            prefix: options.prefix.clone(),
            pool_index,
            append_keys: options.append_keys,
            regular_keys,
            ops_max: options.ops_per_key.clamp(1, OPS_PER_KEY_MAX),
            entries: Mutex::new(vec![PoolEntry::default(); regular_keys + 2]),
        }
    }

    /// Draws a key and counts one operation against its limit.
    pub fn random_key(&self, rng: &Rng) -> Key {
        let mut entries = self.entries.lock();
        let index = rng.index(self.regular_keys);
        self.take(&mut entries, index, self.ops_max)
    }

    /// Returns the key for values with a TTL and counts one operation against its limit.
    pub fn ttl_key(&self) -> Key {
        self.take(&mut self.entries.lock(), self.regular_keys, OPS_PER_EXPIRING_KEY)
    }

    /// Returns the counter and counts one operation against its limit.
    pub fn counter_key(&self) -> Key {
        self.take(&mut self.entries.lock(), self.regular_keys + 1, OPS_PER_COUNTER)
    }

    /// Draws up to [`EXTRA_TXN_KEYS_MAX`] other keys in the same shard as `key`, and counts one operation
    /// against each.
    pub fn same_shard_keys(&self, key: &Key, shards: u32, rng: &Rng) -> Vec<Key> {
        let shard = |name: &str| shard_of_key(name.as_bytes(), shards);
        let mut entries = self.entries.lock();
        let is_same_shard = |index: &usize| {
            let PoolEntry { generation, ops } = entries[*index];
            let name = self.key_name(*index, generation);
            ops < self.ops_max && name != key.name && shard(&name) == shard(&key.name)
        };
        let mut same_shard_keys: Vec<usize> = (0..self.regular_keys).filter(is_same_shard).collect();
        rng.shuffle(&mut same_shard_keys);
        same_shard_keys.truncate(EXTRA_TXN_KEYS_MAX);
        same_shard_keys.into_iter().map(|index| self.take(&mut entries, index, self.ops_max)).collect()
    }

    /// Draws a current key and returns the range of keys with the same kind and generation.
    pub fn random_range(&self, rng: &Rng) -> KeyRange {
        let entries = self.entries.lock();
        let index = rng.index(self.regular_keys + 1);
        let kind = self.kind(index);
        let generation = entries[index].generation;
        let same_kind = (0..entries.len()).filter(|index| self.kind(*index) == kind);
        KeyRange {
            prefix: self.range_prefix(kind, generation),
            names: same_kind.map(|index| self.key_name(index, generation)).collect(),
        }
    }

    /// Returns every key drawn so far, including retired ones.
    pub fn used_keys(&self) -> Vec<String> {
        let entries = self.entries.lock();
        let used = entries.iter().enumerate().filter(|(_, entry)| entry.ops > 0);
        used.flat_map(|(index, entry)| (0..=entry.generation).map(move |past| self.key_name(index, past)))
            .collect()
    }

    fn take(&self, entries: &mut [PoolEntry], index: usize, ops_max: u64) -> Key {
        let entry = &mut entries[index];
        if entry.ops == ops_max {
            *entry = PoolEntry { generation: entry.generation + 1, ops: 0 };
        }
        entry.ops += 1;
        Key { name: self.key_name(index, entry.generation), append_only: index < self.append_keys }
    }

    fn kind(&self, index: usize) -> char {
        match index {
            index if index < self.append_keys => 'a',
            index if index < self.regular_keys => 's',
            index if index == self.regular_keys => 'x',
            _ => 'c',
        }
    }

    fn range_prefix(&self, kind: char, generation: u64) -> String {
        format!("{}{kind}{}-{generation}-", self.prefix, self.pool_index)
    }

    fn key_name(&self, index: usize, generation: u64) -> String {
        format!("{}{index}", self.range_prefix(self.kind(index), generation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn ops_per_key_are_bounded_and_all_keys_are_listed() {
        let options =
            WorkloadOptions { append_keys: 1, shared_keys: 2, ops_per_key: 7, ..WorkloadOptions::default() };
        let keys = KeyPool::new(&options, 3);
        assert!(keys.used_keys().is_empty());
        let rng = Rng::new(5);
        let mut op_counts = BTreeMap::<String, u64>::new();
        for _ in 0..1000 {
            let key = keys.random_key(&rng);
            assert_eq!(key.append_only, key.name.starts_with('a'));
            *op_counts.entry(key.name).or_default() += 1;
        }
        assert!(op_counts.values().all(|ops| *ops <= 7), "{op_counts:?}");
        let mut used = keys.used_keys();
        used.sort();
        assert_eq!(used, op_counts.into_keys().collect::<Vec<_>>());
    }

    #[test]
    fn txn_keys_count_toward_op_limit() {
        let options =
            WorkloadOptions { append_keys: 4, shared_keys: 4, ops_per_key: 5, ..WorkloadOptions::default() };
        let keys = KeyPool::new(&options, 0);
        let rng = Rng::new(3);
        let mut op_counts = BTreeMap::<String, u64>::new();
        let mut found = 0;
        for _ in 0..200 {
            let key = keys.random_key(&rng);
            let same_shard_keys = keys.same_shard_keys(&key, 2, &rng);
            assert!(same_shard_keys.len() <= EXTRA_TXN_KEYS_MAX && !same_shard_keys.contains(&key));
            found += same_shard_keys.len();
            for key in same_shard_keys.into_iter().chain([key]) {
                *op_counts.entry(key.name).or_default() += 1;
            }
        }
        assert!(found > 100, "{found}");
        assert!(op_counts.values().all(|ops| *ops <= 5), "{op_counts:?}");
    }

    #[test]
    fn range_holds_all_keys_with_its_prefix() {
        let options = WorkloadOptions { append_keys: 2, shared_keys: 3, ..WorkloadOptions::default() };
        let keys = KeyPool::new(&options, 7);
        let ranges: BTreeMap<String, Vec<String>> = (0..50)
            .map(|seed| keys.random_range(&Rng::new(seed)))
            .map(|range| (range.prefix, range.names))
            .collect();
        let named = |start: &str, ends: std::ops::Range<u64>| {
            (start.to_owned(), ends.map(|index| format!("{start}{index}")).collect::<Vec<_>>())
        };
        let expected = [named("a7-0-", 0..2), named("s7-0-", 2..5), named("x7-0-", 5..6)];
        assert_eq!(ranges, BTreeMap::from(expected));
        assert_eq!(keys.ttl_key().name, "x7-0-5");
    }
}
