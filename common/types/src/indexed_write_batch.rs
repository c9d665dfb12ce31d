//! The write buffer of an apply batch.
//!
//! `apply` writes to an in-memory overlay, and its reads see the overlay on top of a read snapshot, as with
//! RocksDB's `WriteBatchWithIndex`. At the end of the apply batch the overlay becomes one atomic
//! [`WriteBatch`].

use std::cell::Cell;
use std::iter::Peekable;

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;

use crate::engine::{EngineError, KvPair, KvPairs, Reader, WriteBatch};

/// The pending writes of one apply batch, on top of a read snapshot. Reads see pending point writes, but not
/// pending range deletes.
pub struct IndexedWriteBatch<'a> {
    base: &'a dyn Reader,
    /// The pending point writes in insertion order; `None` is a delete. The hash is used only for lookups, so
    /// its random seed cannot make replicas diverge.
    writes: IndexMap<Bytes, Option<Bytes>, RandomState>,
    range_deletes: Vec<(Bytes, Bytes)>,
    sideload: SideloadState,
    /// The work of the current log entry. Replicas group entries into apply batches differently, so a limit
    /// that changes what a command does may depend on its entry, but never on its batch.
    entry_bytes: Cell<usize>,
    entry_has_cleaned_up: bool,
}

/// Whether the command being applied came with a sideloaded SST (see [`crate::state_machine::Sideloaded`]).
#[derive(Clone, PartialEq, Eq)]
enum SideloadState {
    None,
    Offered,
    /// The command accepted the SST. Holds the common prefix of its keys.
    Accepted(Bytes),
}

impl<'a> IndexedWriteBatch<'a> {
    /// Returns an empty overlay on top of `base`.
    pub fn new(base: &'a dyn Reader) -> Self {
        Self {
            base,
            writes: IndexMap::default(),
            range_deletes: Vec::new(),
            sideload: SideloadState::None,
            entry_bytes: Cell::new(0),
            entry_has_cleaned_up: false,
        }
    }

    /// Declares that the next command is the first of a log entry.
    pub fn begin_entry(&mut self) {
        self.entry_bytes = Cell::new(0);
        self.entry_has_cleaned_up = false;
    }

    /// Adds `bytes` to the work of the current log entry. The amount must be the same on every replica.
    pub fn charge(&self, bytes: usize) {
        self.entry_bytes.set(self.entry_bytes.get().saturating_add(bytes));
    }

    /// Returns the work that the commands of the current log entry have [charged](IndexedWriteBatch::charge)
    /// so far.
    pub fn entry_bytes(&self) -> usize {
        self.entry_bytes.get()
    }

    /// Returns true once per log entry. It paces optional cleanup that every command could do.
    pub fn claim_cleanup(&mut self) -> bool {
        !std::mem::replace(&mut self.entry_has_cleaned_up, true)
    }

    /// Declares that the next command comes with a sideloaded SST. That command must be the last of the
    /// batch.
    pub fn offer_sideloaded(&mut self) {
        self.sideload = SideloadState::Offered;
    }

    /// Accepts the current command's sideloaded SST, whose keys all start with `prefix`. The replica ingests
    /// the SST later, so reads through this overlay do not see its pairs.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the command came without an SST, or has already accepted it.
    pub fn accept_sideloaded(&mut self, prefix: impl Into<Bytes>) -> Result<(), EngineError> {
        if self.sideload != SideloadState::Offered {
            return Err(EngineError::corrupt("the command's sideloaded SST is missing"));
        }
        self.sideload = SideloadState::Accepted(prefix.into());
        Ok(())
    }

    /// Returns the key prefix of the sideloaded SST, if the command accepted it.
    pub fn accepted_sideload_prefix(&self) -> Option<&Bytes> {
        if let SideloadState::Accepted(prefix) = &self.sideload { Some(prefix) } else { None }
    }

    /// Waits until the SSTs that earlier batches accepted under `prefix` are ingested.
    ///
    /// An engine may defer ingestion until one of the keys is read. Call this to take that delay now if it
    /// would hurt more later, for example during a handoff.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the ingestion or the read fails.
    pub fn wait_for_ingest(&self, prefix: &[u8]) -> Result<(), EngineError> {
        self.base.get_with(prefix, &mut |_| {})
    }

    /// Reserves capacity for `writes` more point writes, to avoid repeated reallocation.
    pub fn reserve(&mut self, writes: usize) {
        self.writes.reserve(writes);
    }

    /// Stores `value` under `key`.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.insert(key.into(), Some(value.into()));
    }

    /// Deletes `key`.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.writes.insert(key.into(), None);
    }

    /// Discards the pending point writes with `start <= key < end`, and deletes that range when the batch is
    /// written.
    ///
    /// Reads through this overlay still see the stored keys, so no later command of the batch may read or
    /// write keys in the range.
    pub fn discard_and_delete_range(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        let start = start.into();
        let end = end.into();
        self.writes.retain(|key, _| *key < start || *key >= end);
        self.range_deletes.push((start, end));
    }

    /// Returns the pending writes as one batch: first the range deletes, then each key once, in insertion
    /// order.
    pub fn into_batch(self) -> WriteBatch {
        // The extra capacity is for the applied index and membership, which the replica adds to the batch.
        let ops = Vec::with_capacity(self.range_deletes.len() + self.writes.len() + 1);
        let mut batch = WriteBatch { ops };
        for (start, end) in self.range_deletes {
            batch.delete_range(start, end);
        }
        for (key, value) in self.writes {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        batch
    }
}

// An `IndexedWriteBatch` is a `Reader`, so `apply` and `query` can share their read code.
impl Reader for IndexedWriteBatch<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.writes.get(key) {
            Some(written) => Ok(written.clone()),
            None => self.base.get(key),
        }
    }

    fn get_with(&self, key: &[u8], visit: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        let Some(written) = self.writes.get(key) else { return self.base.get_with(key, visit) };
        written.iter().for_each(visit);
        Ok(())
    }

    fn scan<'b>(&'b self, start: &[u8], end: &[u8]) -> KvPairs<'b> {
        if !end.is_empty() && start >= end {
            return Box::new(std::iter::empty());
        }
        // The overlay is sorted on demand, because most apply batches do only point reads.
        let within = |key: &[u8]| key >= start && (end.is_empty() || key < end);
        let mut overlay: Vec<_> = self.writes.iter().filter(|(key, _)| within(key)).collect();
        overlay.sort_unstable_by_key(|(key, _)| *key);
        Box::new(MergeIterator {
            overlay: overlay.into_iter().peekable(),
            base: self.base.scan(start, end).peekable(),
        })
    }
}

struct MergeIterator<'b> {
    overlay: Peekable<std::vec::IntoIter<(&'b Bytes, &'b Option<Bytes>)>>,
    base: Peekable<KvPairs<'b>>,
}

impl Iterator for MergeIterator<'_> {
    type Item = Result<KvPair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let base_key = match self.base.peek() {
                Some(Err(_)) => return self.base.next(),
                Some(Ok((key, _))) => Some(key),
                None => None,
            };
            let Some((overlay_key, _)) = self.overlay.peek() else { return self.base.next() };
            match base_key {
                Some(key) if key < *overlay_key => return self.base.next(),
                Some(key) if key == *overlay_key => drop(self.base.next()),
                _ => {}
            }
            if let Some((key, Some(value))) = self.overlay.next() {
                return Some(Ok((key.clone(), value.clone())));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Engine, MemEngine, WriteOp};

    #[test]
    fn scan_merges_pending_writes_over_base() {
        let engine = MemEngine::default();
        let mut first = WriteBatch::default();
        for key in ["a", "c", "e"] {
            first.put(key, "old");
        }
        engine.write(first).expect("MemEngine cannot fail");
        let view = engine.view();
        let mut rows = IndexedWriteBatch::new(&view);
        rows.put("b", "new");
        rows.put("c", "new");
        rows.delete("e");
        rows.put("f", "new");
        let values: Vec<_> = rows.scan(b"a", b"").map(|row| row.expect("MemEngine cannot fail").0).collect();
        assert_eq!(values, ["a", "b", "c", "f"]);
        assert_eq!(rows.get(b"c").expect("MemEngine cannot fail").expect("present"), "new");
        assert_eq!(rows.get(b"e").expect("MemEngine cannot fail"), None);
        engine.write(rows.into_batch()).expect("MemEngine cannot fail");
        assert_eq!(engine.view().scan(b"", b"").count(), 4);
    }

    #[test]
    fn batch_has_each_key_once_in_insertion_order() {
        let view = MemEngine::default().view();
        let mut rows = IndexedWriteBatch::new(&view);
        let keys: Vec<Bytes> = (0..100u8).rev().map(|key| Bytes::from(vec![key])).collect();
        keys.iter().chain(&keys).for_each(|key| rows.put(key.clone(), "value"));
        let put = |key: &Bytes| WriteOp::Put { key: key.clone(), value: "value".into() };
        assert_eq!(rows.into_batch().ops, keys.iter().map(put).collect::<Vec<_>>());
    }
}
