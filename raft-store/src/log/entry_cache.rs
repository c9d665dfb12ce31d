//! The newest entries of one replica's log, kept in memory for apply and for up-to-date followers.

use std::collections::VecDeque;

use crate::raft_types::{Entry, Payload};

/// The number of sideloaded SSTs kept in memory: enough for those being replicated, plus one being applied.
/// Older SSTs are read from their files.
const CACHED_SSTS_MAX: usize = 3;

/// A contiguous suffix of the log. An entry is evicted only after it is durable.
#[derive(Default)]
pub(crate) struct EntryCache {
    entries: VecDeque<CachedEntry>,
    bytes: usize,
    /// The indexes of the entries whose SSTs are still in memory, ascending.
    sst_indexes: VecDeque<u64>,
    /// The first index that the cache may serve. Earlier entries still count toward `bytes`, but some of them
    /// have had their SSTs evicted.
    readable_from: u64,
    /// The index after the last entry that was evicted for lack of space.
    evicted_end: Option<u64>,
}

/// The approximate memory that a cached entry takes besides its payload.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = size_of::<CachedEntry>() + 64;

struct CachedEntry {
    entry: Entry,
    bytes: usize,
    /// The sequence number of the log operation that writes the entry.
    op_sequence: u64,
}

impl EntryCache {
    /// Returns the size of the cached entries.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the index of the first entry that the cache can serve.
    pub fn first_index(&self) -> Option<u64> {
        let first = self.entries.get(self.position(self.readable_from).unwrap_or(0))?;
        Some(first.entry.log_id.index)
    }

    /// Returns the offset of `index` in `entries`, which may be past the end. Returns `None` if the cache is
    /// empty or starts after `index`.
    fn position(&self, index: u64) -> Option<usize> {
        let offset = index.checked_sub(self.entries.front()?.entry.log_id.index)?;
        Some(usize::try_from(offset).unwrap_or(usize::MAX))
    }

    /// Returns the sequence number of the operation that writes the entry at `index`. Returns `None` if the
    /// entry is not cached, which means that no write of it is pending.
    pub fn op_sequence(&self, index: u64) -> Option<u64> {
        Some(self.entries.get(self.position(index)?)?.op_sequence)
    }

    pub fn push(&mut self, entry: Entry, bytes: usize, op_sequence: u64) {
        assert!(
            self.entries.back().is_none_or(|last| last.op_sequence <= op_sequence),
            "eviction relies on entries becoming durable in log order"
        );
        if matches!(&entry.payload, Payload::Normal(commands) if !commands.sst.is_empty()) {
            self.sst_indexes.push_back(entry.log_id.index);
        }
        self.bytes += bytes;
        self.entries.push_back(CachedEntry { entry, bytes, op_sequence });
    }

    /// Returns the cached entries with `start <= index < end`, up to `bytes_max` in total. The first entry is
    /// returned even if it exceeds that limit.
    pub fn range(&self, start: u64, end: u64, bytes_max: usize) -> Vec<Entry> {
        let skip = self.position(start.max(self.readable_from)).unwrap_or(0);
        let mut bytes = 0;
        self.entries
            .iter()
            .skip(skip)
            .take_while(|cached| {
                let fits = bytes == 0 || bytes + cached.bytes <= bytes_max;
                bytes += cached.bytes;
                fits && cached.entry.log_id.index < end
            })
            .map(|cached| cached.entry.clone())
            .collect()
    }

    /// Removes the entries at and after `index`.
    pub fn truncate(&mut self, index: u64) {
        self.sst_indexes.retain(|sst_index| *sst_index < index);
        self.readable_from = self.readable_from.min(index);
        self.evicted_end = self.evicted_end.min(Some(index));
        while self.entries.back().is_some_and(|cached| cached.entry.log_id.index >= index) {
            self.bytes -= self.entries.pop_back().map_or(0, |cached| cached.bytes);
        }
    }

    /// Removes the entries up to and including `index`.
    pub fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|cached| cached.entry.log_id.index <= index) {
            self.bytes -= self.entries.pop_front().map_or(0, |cached| cached.bytes);
        }
    }

    /// Evicts the oldest entries until at most `bytes_max` remain, and the oldest SSTs until at most
    /// [`CACHED_SSTS_MAX`] remain. Stops early at an entry that is not durable yet.
    pub fn evict(&mut self, bytes_max: usize, durable_sequence: u64) {
        while self.bytes > bytes_max
            && let Some(cached) = self.entries.pop_front_if(|cached| cached.op_sequence <= durable_sequence)
        {
            self.bytes -= cached.bytes;
            self.evicted_end = Some(cached.entry.log_id.index + 1);
        }
        if self.entries.capacity() > 4 * self.entries.len().max(64) {
            self.entries.shrink_to(2 * self.entries.len());
        }
        while self.sst_indexes.len() > CACHED_SSTS_MAX {
            let index = self.sst_indexes[0];
            if let Some(cached) = self.position(index).and_then(|at| self.entries.get_mut(at)) {
                if cached.op_sequence > durable_sequence {
                    return;
                }
                cached.entry.payload = Payload::Blank;
                self.readable_from = index + 1;
            }
            self.sst_indexes.pop_front();
        }
    }

    /// Returns the first index of the longest suffix of the log that fits in `bytes_max`, which must not
    /// exceed the cache's limit. Returns `None` if all entries that were ever cached fit.
    pub fn suffix_start(&self, bytes_max: usize) -> Option<u64> {
        let mut bytes = 0;
        for cached in self.entries.iter().rev() {
            bytes += cached.bytes;
            if bytes > bytes_max {
                return Some(cached.entry.log_id.index + 1);
            }
        }
        self.evicted_end
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::raft_v1 as pb;

    use super::*;
    use crate::convert;
    use crate::raft_types::Commands;

    fn push(cache: &mut EntryCache, index: u64) {
        let payload = Payload::Normal(Commands { batch: "batch".into(), sst: "sst".into() });
        cache.push(
            Entry { log_id: convert::log_id_from_pb(&pb::LogId { term: 1, index }), payload },
            10,
            index,
        );
    }

    fn readable(cache: &EntryCache) -> Vec<u64> {
        let entries = cache.range(0, u64::MAX, usize::MAX);
        assert!(entries.iter().all(|entry| matches!(entry.payload, Payload::Normal(_))));
        assert_eq!(cache.first_index(), entries.first().map(|entry| entry.log_id.index));
        entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn evicted_entries_are_not_part_of_a_suffix_that_fits() {
        let mut cache = EntryCache::default();
        (1..=2).for_each(|index| push(&mut cache, index));
        assert_eq!(cache.suffix_start(20), None);
        cache.evict(5, 2);
        assert_eq!((cache.first_index(), cache.suffix_start(5)), (None, Some(3)));
    }

    #[test]
    fn durable_old_ssts_are_evicted_but_still_counted() {
        let mut cache = EntryCache::default();
        (1..=6).for_each(|index| push(&mut cache, index));
        cache.evict(usize::MAX, 1);
        assert_eq!(readable(&cache), [2, 3, 4, 5, 6]);
        cache.evict(usize::MAX, 6);
        assert_eq!((readable(&cache), cache.suffix_start(50)), (vec![4, 5, 6], Some(2)));
        cache.truncate(3);
        assert_eq!(cache.first_index(), None);
        push(&mut cache, 3);
        assert_eq!(readable(&cache), [3]);
    }
}
