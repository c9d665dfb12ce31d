//! Copies of rows that a command is about to replace, read before it was proposed.
//!
//! RocksDB takes tens of microseconds to find a row even in its cache. A piece of a moving shard replaces a thousand, and all shards of the
//! group wait while it is applied.
//!
//! A copy is what the database holds now: whatever changes a row takes its copy away. So they go when their command is applied.
//! Only garbage, which nobody reads, is discarded past them. Copies may go at any time: that costs time and nothing else.

use std::collections::HashMap;

use bytes::Bytes;
use flotilla_types::{WriteBatch, WriteOp};
use foldhash::fast::RandomState;

use super::recent::row_bytes;

/// Rows beyond so many bytes are not kept. Large ones are few, and it is the number that takes time.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// Rows by key; none: there is no such row.
#[derive(Default)]
pub(super) struct Prefetched {
    rows: HashMap<Box<[u8]>, Option<Bytes>, RandomState>,
    bytes: usize,
    generation: u64,
    /// Whether a row came since the last [`Prefetched::age`].
    is_in_use: bool,
}

impl Prefetched {
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.rows.get(key)
    }

    /// Changes whenever a row may have changed and the recent rows no longer show it. To be asked before a row is read.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Keeps a row that was read in that generation, and is neither here nor among the recent rows now.
    pub fn keep(&mut self, key: &[u8], row: Option<Bytes>, generation: u64) {
        let bytes = self.bytes + row_bytes(key, row.as_ref());
        if generation == self.generation && bytes <= BYTES_MAX {
            self.rows.insert(key.into(), row);
            (self.bytes, self.is_in_use) = (bytes, true);
        }
    }

    /// These single rows are written.
    pub fn forget(&mut self, batch: &WriteBatch) {
        if self.rows.is_empty() {
            return;
        }
        for op in &batch.ops {
            if let WriteOp::Put { key, .. } | WriteOp::Delete { key } = op
                && let Some(row) = self.rows.remove(&key[..])
            {
                self.bytes -= row_bytes(key, row.as_ref());
            }
        }
    }

    /// Any row that begins so may have changed.
    pub fn forget_prefix(&mut self, prefix: &[u8]) {
        self.generation += 1;
        for (key, row) in self.rows.extract_if(|key, _| key.starts_with(prefix)) {
            self.bytes -= row_bytes(&key, row.as_ref());
        }
    }

    /// The recent rows go on. If no copy came since they last did, the rest are for commands that came to nothing.
    pub fn age(&mut self) {
        self.generation += 1;
        if !std::mem::take(&mut self.is_in_use) {
            *self = Self { generation: self.generation, ..Self::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_bounded_and_do_not_stay() {
        let mut copies = Prefetched::default();
        let fill = |copies: &mut Prefetched| {
            let row = Bytes::from(vec![0; BYTES_MAX / 4]);
            (0..9).for_each(|key| copies.keep(&[key], Some(row.clone()), copies.generation()));
            assert_eq!(copies.rows.len(), 3);
        };
        fill(&mut copies);
        copies.forget(&WriteBatch { ops: vec![WriteOp::Delete { key: vec![1].into() }] });
        copies.forget_prefix(b"");
        fill(&mut copies);
        copies.age();
        assert_eq!(copies.rows.len(), 3, "their command may still come");
        copies.age();
        assert_eq!((copies.rows.len(), copies.bytes), (0, 0));
    }
}
