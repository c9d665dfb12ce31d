//! The newest entries of one replica's log, kept in memory for apply and for up-to-date followers.

use std::collections::VecDeque;

use crate::raft_types::{Entry, Payload};

/// So many tables stay in memory: those under way, and one that is being applied. Whoever wants an older one reads its file.
const TABLES_MAX: usize = 3;

/// Consecutive entries up to the log's last one.
#[derive(Default)]
pub(crate) struct EntryCache {
    entries: VecDeque<Kept>,
    bytes: usize,
    /// The indexes of the entries whose tables are in memory.
    tables: VecDeque<u64>,
    /// Entries before this index still count, but are not read here: some have lost their tables.
    whole_from: u64,
}

struct Kept {
    entry: Entry,
    bytes: usize,
    /// The operation that wrote it: may be forgotten only once that is on disk.
    op: u64,
}

impl EntryCache {
    /// The index of the first entry that can be read here.
    pub fn first(&self) -> Option<u64> {
        let first = self.entries.get(self.position(self.whole_from).unwrap_or(0))?;
        Some(first.entry.log_id.index)
    }

    /// Where an entry stands, or will; none: before all that are kept.
    fn position(&self, index: u64) -> Option<usize> {
        let behind = index.checked_sub(self.entries.front()?.entry.log_id.index)?;
        Some(usize::try_from(behind).unwrap_or(usize::MAX))
    }

    /// The operation that writes an entry; none: it is not kept, so nothing of it waits for the disk.
    pub fn op(&self, index: u64) -> Option<u64> {
        Some(self.entries.get(self.position(index)?)?.op)
    }

    pub fn push(&mut self, entry: Entry, bytes: usize, op: u64) {
        debug_assert!(
            self.entries.back().is_none_or(|last| last.op <= op),
            "eviction relies on entries becoming durable in log order"
        );
        if matches!(&entry.payload, Payload::Normal(commands) if !commands.table.is_empty()) {
            self.tables.push_back(entry.log_id.index);
        }
        self.bytes += bytes;
        self.entries.push_back(Kept { entry, bytes, op });
    }

    /// The kept entries with `start <= index < end`, until `bytes_max` is reached; at least one if there is one.
    pub fn range(&self, start: u64, end: u64, bytes_max: usize) -> Vec<Entry> {
        let skip = self.position(start.max(self.whole_from)).unwrap_or(0);
        let mut bytes = 0;
        self.entries
            .iter()
            .skip(skip)
            .take_while(|kept| {
                let within = bytes == 0 || bytes + kept.bytes <= bytes_max;
                bytes += kept.bytes;
                within && kept.entry.log_id.index < end
            })
            .map(|kept| kept.entry.clone())
            .collect()
    }

    /// Forgets the entries from `index` on.
    pub fn truncate(&mut self, index: u64) {
        self.tables.retain(|table| *table < index);
        self.whole_from = self.whole_from.min(index);
        while self.entries.back().is_some_and(|kept| kept.entry.log_id.index >= index) {
            self.bytes -= self.entries.pop_back().map_or(0, |kept| kept.bytes);
        }
    }

    /// Forgets the entries up to `index`.
    pub fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|kept| kept.entry.log_id.index <= index) {
            self.bytes -= self.entries.pop_front().map_or(0, |kept| kept.bytes);
        }
    }

    /// Forgets the oldest entries that are on disk until at most `bytes_max` remain, and the oldest tables.
    pub fn evict(&mut self, bytes_max: usize, durable: u64) {
        while self.bytes > bytes_max && self.entries.front().is_some_and(|kept| kept.op <= durable) {
            self.bytes -= self.entries.pop_front().map_or(0, |kept| kept.bytes);
        }
        while self.tables.len() > TABLES_MAX {
            let index = self.tables[0];
            if let Some(kept) = self.position(index).and_then(|at| self.entries.get_mut(at)) {
                if kept.op > durable {
                    return;
                }
                kept.entry.payload = Payload::Blank;
                self.whole_from = index + 1;
            }
            self.tables.pop_front();
        }
    }

    /// The smallest index such that the entries from it on take at most `bytes_max`; none if all that are kept do.
    pub fn newest(&self, bytes_max: usize) -> Option<u64> {
        let mut bytes = 0;
        for kept in self.entries.iter().rev() {
            bytes += kept.bytes;
            if bytes > bytes_max {
                return Some(kept.entry.log_id.index + 1);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::raft_v1 as pb;

    use super::*;
    use crate::convert;
    use crate::raft_types::Commands;

    fn push(tail: &mut EntryCache, index: u64) {
        let payload = Payload::Normal(Commands { batch: "batch".into(), table: "table".into() });
        tail.push(Entry { log_id: convert::log_id_from(&pb::LogId { term: 1, index }), payload }, 10, index);
    }

    fn readable(tail: &EntryCache) -> Vec<u64> {
        let entries = tail.range(0, u64::MAX, usize::MAX);
        assert!(entries.iter().all(|entry| matches!(entry.payload, Payload::Normal(_))));
        assert_eq!(tail.first(), entries.first().map(|entry| entry.log_id.index));
        entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn old_tables_leave_memory_once_they_are_on_disk_and_still_count() {
        let mut tail = EntryCache::default();
        (1..=6).for_each(|index| push(&mut tail, index));
        tail.evict(usize::MAX, 1);
        assert_eq!(readable(&tail), [2, 3, 4, 5, 6]);
        tail.evict(usize::MAX, 6);
        assert_eq!((readable(&tail), tail.newest(50)), (vec![4, 5, 6], Some(2)));
        tail.truncate(3);
        assert_eq!(tail.first(), None);
        push(&mut tail, 3);
        assert_eq!(readable(&tail), [3]);
    }
}
