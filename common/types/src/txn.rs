//! The overlay through which `apply` works: writes gather in memory, reads see them over the view below, and
//! the whole round becomes one atomic batch.

use std::iter::Peekable;

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;

use crate::engine::{EngineError, Reader, Row, Rows, WriteBatch};

/// One round of applies over one view. Point writes only: range deletes go to [`Txn::delete_range_later`].
pub struct Txn<'a> {
    below: &'a dyn Reader,
    /// In the order in which the keys came. The hash finds them and decides nothing, so it may differ between replicas.
    writes: IndexMap<Bytes, Option<Bytes>, RandomState>,
    ranges: Vec<(Bytes, Bytes)>,
    bulk: Bulk,
}

/// Whether rows came beside the command that is being applied ([`crate::state_machine::Bulk`]).
#[derive(Clone, PartialEq, Eq, Default)]
enum Bulk {
    #[default]
    None,
    Offered,
    /// With what all their keys begin with.
    Taken(Bytes),
}

impl<'a> Txn<'a> {
    /// An empty overlay over `below`.
    pub fn new(below: &'a dyn Reader) -> Self {
        Self { below, writes: IndexMap::default(), ranges: Vec::new(), bulk: Bulk::None }
    }

    /// Rows come beside the next command, the last of this overlay.
    pub fn offer_bulk(&mut self) {
        self.bulk = Bulk::Offered;
    }

    /// Takes the rows that came beside this command, whose keys all begin with `prefix`. This overlay never shows them.
    pub fn take_bulk(&mut self, prefix: impl Into<Bytes>) -> Result<(), EngineError> {
        if self.bulk != Bulk::Offered {
            return Err(EngineError::corrupt("the rows that belong to a command did not come with it"));
        }
        self.bulk = Bulk::Taken(prefix.into());
        Ok(())
    }

    /// Their prefix, if they were taken.
    pub fn taken_bulk(&self) -> Option<&Bytes> {
        if let Bulk::Taken(prefix) = &self.bulk { Some(prefix) } else { None }
    }

    /// Waits for rows that earlier rounds took with `prefix`. An engine may put work on them off until one is read: this is for whoever
    /// knows that then would be a worse moment.
    pub fn await_bulk(&self, prefix: &[u8]) -> Result<(), EngineError> {
        self.below.look(prefix, &mut |_| {})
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
    pub fn delete_range_later(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        self.ranges.push((start.into(), end.into()));
    }

    /// Removes the rows with `start <= key < end`, this round's own included. The overlay may still show what is below:
    /// only for rows that no later command of the round reads or writes.
    pub fn forget_range_later(&mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        let (start, end) = (start.into(), end.into());
        self.writes.retain(|key, _| *key < start || *key >= end);
        self.delete_range_later(start, end);
    }

    /// How many point writes are waiting.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Whether nothing is waiting.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.ranges.is_empty()
    }

    /// The round as one batch: the ranges, then each key once, in the order in which they came.
    pub fn into_batch(self) -> WriteBatch {
        // With room for the row that the replica adds.
        let ops = Vec::with_capacity(self.ranges.len() + self.writes.len() + 1);
        let mut batch = WriteBatch { ops };
        for (start, end) in self.ranges {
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
            None => self.below.get(key),
        }
    }

    fn look(&self, key: &[u8], see: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        let Some(written) = self.writes.get(key) else { return self.below.look(key, see) };
        written.iter().for_each(see);
        Ok(())
    }

    fn scan<'b>(&'b self, start: &[u8], end: &[u8]) -> Rows<'b> {
        if !end.is_empty() && start >= end {
            return Box::new(std::iter::empty());
        }
        // Sorted only here: most rounds read single rows.
        let within = |key: &[u8]| key >= start && (end.is_empty() || key < end);
        let mut over: Vec<_> = self.writes.iter().filter(|(key, _)| within(key)).collect();
        over.sort_unstable_by_key(|(key, _)| *key);
        Box::new(Merge { over: over.into_iter().peekable(), below: self.below.scan(start, end).peekable() })
    }
}

struct Merge<'b> {
    over: Peekable<std::vec::IntoIter<(&'b Bytes, &'b Option<Bytes>)>>,
    below: Peekable<Rows<'b>>,
}

impl Iterator for Merge<'_> {
    type Item = Result<Row, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let below_key = match self.below.peek() {
                Some(Err(_)) => return self.below.next(),
                Some(Ok((key, _))) => Some(key),
                None => None,
            };
            let Some((over_key, _)) = self.over.peek() else { return self.below.next() };
            match below_key {
                Some(key) if key < *over_key => return self.below.next(),
                Some(key) if key == *over_key => drop(self.below.next()),
                _ => {}
            }
            if let Some((key, Some(value))) = self.over.next() {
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
    fn a_scan_merges_the_overlay_over_the_view() {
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
    fn a_batch_has_each_key_once_in_the_order_in_which_they_came() {
        let view = MemEngine::default().view();
        let mut txn = Txn::new(&view);
        let keys: Vec<Bytes> = (0..100u8).rev().map(|key| Bytes::from(vec![key])).collect();
        keys.iter().chain(&keys).for_each(|key| txn.put(key.clone(), "value"));
        let put = |key: &Bytes| WriteOp::Put { key: key.clone(), value: "value".into() };
        assert_eq!(txn.into_batch().ops, keys.iter().map(put).collect::<Vec<_>>());
    }
}
