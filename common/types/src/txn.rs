//! The overlay through which `apply` works: writes gather in memory, reads see them over the view below, and
//! the whole round becomes one atomic batch.

use std::iter::Peekable;

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;

use crate::engine::{EngineError, KvPair, KvPairs, Reader, WriteBatch};

/// One round of applies over one view. Point writes only: range deletes go to [`Txn::defer_delete_range`].
pub struct Txn<'a> {
    base: &'a dyn Reader,
    /// In the order in which the keys came. The hash finds them and decides nothing, so it may differ between replicas.
    writes: IndexMap<Bytes, Option<Bytes>, RandomState>,
    range_deletes: Vec<(Bytes, Bytes)>,
    sideload: SideloadState,
}

/// Whether rows came beside the command that is being applied ([`crate::state_machine::SideloadState`]).
#[derive(Clone, PartialEq, Eq, Default)]
enum SideloadState {
    #[default]
    None,
    Offered,
    /// With what all their keys begin with.
    Accepted(Bytes),
}

impl<'a> Txn<'a> {
    /// An empty overlay over `base`.
    pub fn new(base: &'a dyn Reader) -> Self {
        Self { base, writes: IndexMap::default(), range_deletes: Vec::new(), sideload: SideloadState::None }
    }

    /// Rows come beside the next command, the last of this overlay.
    pub fn offer_sideloaded(&mut self) {
        self.sideload = SideloadState::Offered;
    }

    /// Takes the rows that came beside this command, whose keys all begin with `prefix`. This overlay never shows them.
    pub fn accept_sideloaded(&mut self, prefix: impl Into<Bytes>) -> Result<(), EngineError> {
        if self.sideload != SideloadState::Offered {
            return Err(EngineError::corrupt("the rows that belong to a command did not come with it"));
        }
        self.sideload = SideloadState::Accepted(prefix.into());
        Ok(())
    }

    /// Their prefix, if they were taken.
    pub fn accepted_sideload_prefix(&self) -> Option<&Bytes> {
        if let SideloadState::Accepted(prefix) = &self.sideload { Some(prefix) } else { None }
    }

    /// Waits for rows that earlier rounds took with `prefix`. An engine may put work on them off until one is read: this is for whoever
    /// knows that then would be a worse moment.
    pub fn wait_for_ingest(&self, prefix: &[u8]) -> Result<(), EngineError> {
        self.base.get_with(prefix, &mut |_| {})
    }

    /// Makes room for so many more point writes: growing step by step moves all that are there.
    pub fn reserve(&mut self, writes: usize) {
        self.writes.reserve(writes);
    }

    /// Stores `value` under `key`.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.insert(key.into(), Some(value.into()));
    }

    /// Removes `key`.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.writes.insert(key.into(), None);
    }

    /// Removes the rows with `start <= key < end` when the round is written, before the round's own puts.
    /// Until then this overlay still shows them: only for rows that no later command of the round reads.
    pub fn defer_delete_range(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        self.range_deletes.push((start.into(), end.into()));
    }

    /// Removes the rows with `start <= key < end`, this round's own included. The overlay may still show what is below:
    /// only for rows that no later command of the round reads or writes.
    pub fn discard_and_delete_range(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        let (start, end) = (start.into(), end.into());
        self.writes.retain(|key, _| *key < start || *key >= end);
        self.defer_delete_range(start, end);
    }

    /// How many point writes are waiting.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Whether nothing is waiting.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.range_deletes.is_empty()
    }

    /// The round as one batch: the ranges, then each key once, in the order in which they came.
    pub fn into_batch(self) -> WriteBatch {
        // With room for the row that the replica adds.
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

// The overlay is itself a view, so that reads written once serve `apply` and `query` alike.
impl Reader for Txn<'_> {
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
        // Sorted only here: most rounds read single rows.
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
        engine.write(first).expect("memory");
        let view = engine.view();
        let mut txn = Txn::new(&view);
        txn.put("b", "new");
        txn.put("c", "new");
        txn.delete("e");
        txn.put("f", "new");
        let rows: Vec<_> = txn.scan(b"a", b"").map(|row| row.expect("memory").0).collect();
        assert_eq!(rows, ["a", "b", "c", "f"]);
        assert_eq!(txn.get(b"c").expect("memory").expect("present"), "new");
        assert_eq!(txn.get(b"e").expect("memory"), None);
        engine.write(txn.into_batch()).expect("memory");
        assert_eq!(engine.view().scan(b"", b"").count(), 4);
    }

    #[test]
    fn batch_has_each_key_once_in_insertion_order() {
        let view = MemEngine::default().view();
        let mut txn = Txn::new(&view);
        let keys: Vec<Bytes> = (0..100u8).rev().map(|key| Bytes::from(vec![key])).collect();
        keys.iter().chain(&keys).for_each(|key| txn.put(key.clone(), "value"));
        let put = |key: &Bytes| WriteOp::Put { key: key.clone(), value: "value".into() };
        assert_eq!(txn.into_batch().ops, keys.iter().map(put).collect::<Vec<_>>());
    }
}
