//! The operations that commands use on a [`Collection`]. [`Tree`](crate::tree::Tree) describes them.
//!
//! Each fails with [`Stop::Missing`] if it needs a page that is not loaded, and the command then runs again.
//! A command that works on many keys should therefore call [`Collection::prefetch`] first.

use std::ops::Range;

use bytes::Bytes;

use super::working_memory::DECODED_ELEMENT_BYTES;
use super::{Collection, Stop};
use crate::resp::value::Value;
pub(crate) use crate::tree::Entry;

/// Returns the failure of a command that cannot decode an entry.
pub(crate) fn corrupt() -> Stop {
    let message = "ERR a collection is corrupt, and nothing was written: delete it, or restore a backup";
    Stop::Abort(Value::error(message))
}

/// Collects the results of independent reads. It goes on after [`Stop::Missing`], so that they share a load.
pub(crate) fn gather<T>(reads: impl Iterator<Item = Result<T, Stop>>) -> Result<Vec<T>, Stop> {
    let mut results = Vec::new();
    let mut is_complete = true;
    for read in reads {
        match read {
            Ok(result) => results.push(result),
            Err(Stop::Missing) => is_complete = false,
            Err(Stop::Reply(_)) if !is_complete => break,
            Err(stop) => return Err(stop),
        }
    }
    if is_complete { Ok(results) } else { Err(Stop::Missing) }
}

impl Collection<'_> {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.tree().len()
    }

    pub fn is_empty(&self) -> bool {
        self.tree().is_empty()
    }

    pub fn header(&self) -> Bytes {
        self.tree().header.clone()
    }

    pub fn set_header(&mut self, header: Bytes) -> Result<(), Stop> {
        self.write(|tree, _| {
            tree.header = header;
            Ok(())
        })
    }

    pub fn prefetch<K: AsRef<[u8]>>(&mut self, keys: impl IntoIterator<Item = K>) -> Result<(), Stop> {
        self.read(|tree, pages| tree.prefetch(pages, keys))
    }

    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.read(|tree, pages| tree.get(pages, key))
    }

    pub fn rank(&mut self, key: &[u8]) -> Result<usize, Stop> {
        self.read(|tree, pages| tree.rank(pages, key))
    }

    pub fn entry(&mut self, rank: usize) -> Result<Option<Entry>, Stop> {
        Ok(self.entries_at(&[rank])?.pop())
    }

    pub fn entries(&mut self, ranks: Range<usize>) -> Result<Vec<Entry>, Stop> {
        let count = ranks.end.min(self.len()).saturating_sub(ranks.start);
        self.charge_entries(count)?;
        self.read(|tree, pages| tree.entries(pages, ranks))
    }

    pub fn entries_at(&mut self, ranks: &[usize]) -> Result<Vec<Entry>, Stop> {
        self.charge_entries(ranks.len())?;
        self.read(|tree, pages| tree.entries_at(pages, ranks))
    }

    fn charge_entries(&mut self, count: usize) -> Result<(), Stop> {
        let average_bytes = self.tree().average_bytes();
        // The entries may be far smaller than the average, and a run cannot load more anyway.
        self.charge(
            count * DECODED_ELEMENT_BYTES + count.saturating_mul(average_bytes).min(self.loaded_bytes_max()),
        )
    }

    pub fn insert(&mut self, key: Bytes, value: Bytes) -> Result<Option<Bytes>, Stop> {
        self.write(|tree, pages| tree.insert(pages, key, value))
    }

    pub fn insert_at(&mut self, rank: usize, value: Bytes) -> Result<(), Stop> {
        self.write(|tree, pages| tree.insert_at(pages, rank, value))
    }

    pub fn set_at(&mut self, rank: usize, value: Bytes) -> Result<(), Stop> {
        self.write(|tree, pages| tree.set_at(pages, rank, value))
    }

    /// Removes `key`, and returns its value. It is not a write if the key is absent.
    pub fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        let Some((rank, value)) = self.read(|tree, pages| tree.find(pages, key))? else { return Ok(None) };
        self.remove_range(rank..rank + 1)?;
        Ok(Some(value))
    }

    /// Removes the entries with `ranks`. It is not a write if there are none.
    pub fn remove_range(&mut self, ranks: Range<usize>) -> Result<(), Stop> {
        if ranks.start >= ranks.end.min(self.len()) {
            return Ok(());
        }
        self.write(|tree, pages| tree.remove_range(pages, ranks))
    }

    /// Removes the entries with `ranks`, which must ascend.
    pub fn remove_ranks(&mut self, ranks: &[usize]) -> Result<(), Stop> {
        let runs = ranks.chunk_by(|rank, next| rank + 1 == *next);
        runs.rev().try_for_each(|run| self.remove_range(run[0]..run[0] + run.len()))
    }
}
