//! Estimates the busiest keys of each shard from a sample of the node's recent operations.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use flotilla_proto::kv_v1::BusyKey;
use flotilla_types::ShardId;
use flotilla_types::keys::{keyspace_name, split_database};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The most operations in the sample.
const ENTRIES_MAX: usize = 1024;
/// How long an operation stays in the sample.
const WINDOW: Duration = Duration::from_secs(15);
/// At most one in this many operations is sampled. A busy node samples fewer, so that they span the window.
const INTERVAL_MIN: u32 = 8;
/// The length to which a key is truncated.
const NAME_BYTES_MAX: usize = 128;
/// The most keys that are reported for a shard.
const KEYS_MAX: usize = 5;
/// A key is reported only if it was sampled this often, and has [`PERCENT_MIN`] of its shard's operations.
const HITS_MIN: u32 = 5;
const PERCENT_MIN: u32 = 5;
/// 2^32 divided by the golden ratio. Its multiples are evenly spread, also if only every nth is taken, so a
/// client that repeats a sequence of keys is sampled fairly.
const GOLDEN_RATIO: u32 = 0x9e37_79b9;

/// The sample. It deliberately has no `Debug`, because keys must stay out of logs.
pub(super) struct KeySample {
    /// One in this many operations is sampled.
    interval: AtomicU32,
    entries: Mutex<VecDeque<Entry>>,
}

struct Entry {
    at: Instant,
    shard: ShardId,
    /// Tells apart the keys that have the same truncated name.
    hash: u64,
    database: u8,
    /// One byte more than [`NAME_BYTES_MAX`] means that the name is truncated.
    name: Box<[u8]>,
    /// The number of operations that this one stands for.
    weight: u32,
}

impl Default for KeySample {
    fn default() -> Self {
        Self { interval: AtomicU32::new(INTERVAL_MIN), entries: Mutex::default() }
    }
}

impl KeySample {
    /// Adapts the sampling to the node's operations per second.
    pub fn set_rate(&self, ops_per_second: f64) {
        let interval = (ops_per_second * WINDOW.as_secs_f64() / ENTRIES_MAX as f64) as u32;
        self.interval.store(interval.max(INTERVAL_MIN), Ordering::Relaxed);
    }

    /// Samples some of the operations. `number` counts those of the shard.
    pub fn offer(&self, shard: ShardId, key: &[u8], number: u64) {
        let interval = self.interval.load(Ordering::Relaxed);
        let position = (number as u32).wrapping_add(1).wrapping_mul(GOLDEN_RATIO);
        if position.checked_mul(interval).is_some() {
            self.insert(shard, key, interval);
        }
    }

    #[cold]
    fn insert(&self, shard: ShardId, key: &[u8], weight: u32) {
        // A page of a Redis collection is left out. Each command also uses the collection's own key.
        let keyspace = keyspace_name(key).map(|name| [b"etcd keyspace ", name].concat());
        let Some((database, name)) = split_database(keyspace.as_deref().unwrap_or(key)) else { return };
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let name = name[..name.len().min(NAME_BYTES_MAX + 1)].into();
        let entry = Entry { at: Instant::now(), shard, hash: hasher.finish(), database, name, weight };
        let mut entries = self.entries.lock();
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back(entry);
    }

    /// Returns the keys that stand out in their shards, by shard and with the busiest first.
    pub fn busiest(&self) -> Vec<BusyKey> {
        let now = Instant::now();
        let entries = self.entries.lock();
        let mut shards = BTreeMap::<ShardId, BTreeMap<u64, Tally<'_>>>::new();
        for entry in entries.iter().filter(|entry| now - entry.at < WINDOW) {
            let keys = shards.entry(entry.shard).or_default();
            let tally = keys.entry(entry.hash).or_insert(Tally { entry, hits: 0, ops: 0 });
            tally.hits += 1;
            tally.ops += u64::from(entry.weight);
        }
        shards.into_values().flat_map(|keys| busiest_of_shard(keys.into_values().collect())).collect()
    }
}

/// The entries of one key.
struct Tally<'a> {
    entry: &'a Entry,
    hits: u32,
    ops: u64,
}

fn busiest_of_shard(mut keys: Vec<Tally<'_>>) -> Vec<BusyKey> {
    let total: u64 = keys.iter().map(|key| key.ops).sum();
    keys.retain(|key| key.hits >= HITS_MIN);
    keys.sort_by_key(|key| Reverse(key.ops));
    let describe = |Tally { entry, ops, .. }: &Tally<'_>| {
        let (shown, rest) = entry.name.split_at(entry.name.len().min(NAME_BYTES_MAX));
        BusyKey {
            shard: entry.shard.get(),
            key: format!("{}{}", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." }),
            database: entry.database.into(),
            percent: ((100 * ops + total / 2) / total) as u32,
        }
    };
    keys.iter().take(KEYS_MAX).map(describe).filter(|key| key.percent >= PERCENT_MIN).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys::{database_key, keyspace_key, page_key};
    use flotilla_types::slot_of_key;

    use super::*;

    /// Offers 8000 operations of shard 1, and returns the database, name and percentage of the busiest keys.
    fn run(sample: &KeySample, key: impl Fn(u64) -> Vec<u8>) -> Vec<(u32, String, u32)> {
        (0..8000).for_each(|number| sample.offer(ShardId(1), &key(number), number));
        assert!(sample.entries.lock().len() <= ENTRIES_MAX);
        sample.busiest().into_iter().map(|it| (it.database, it.key, it.percent)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn keys_of_a_repeated_sequence_have_their_shares_and_printable_names() {
        let sample = KeySample::default();
        let found = run(&sample, |number| match number % 8 {
            0..4 => page_key(slot_of_key(b"list"), 1, 1).into(),
            4 | 5 => database_key(3, &"list".into()).into(),
            6 => b"a\n\xff\"".to_vec(),
            _ => number.to_string().into(),
        });
        let [(3, list, 48..=52), (0, escaped, 23..=27)] = &found[..] else { panic!("{found:?}") };
        assert_eq!([list, escaped], ["list", r#"a\n\xff\""#]);
        tokio::time::advance(WINDOW).await;
        assert_eq!(sample.busiest(), []);
    }

    #[test]
    fn keyspace_is_named() {
        let found = run(&KeySample::default(), |_| keyspace_key(b"shop").into());
        assert_eq!(found, [(0, "etcd keyspace shop".to_owned(), 100)]);
    }

    #[test]
    fn long_keys_are_truncated_but_not_confused() {
        let sample = KeySample::default();
        let prefix = "x".repeat(NAME_BYTES_MAX);
        assert_eq!(run(&sample, |number| format!("{prefix}/{number}").into()), []);
        let found = run(&sample, |_| format!("{prefix}/").into());
        let [(0, name, 95..)] = &found[..] else { panic!("{found:?}") };
        assert_eq!(*name, format!("{prefix}..."));
    }
}
