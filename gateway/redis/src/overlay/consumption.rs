//! Decides which commits a full disk lets through although they write more than they remove from a key.
//!
//! A queue's consumer must record that it has a job before it can delete the job. Such a commit *consumes*
//! data. The group's leader limits how much space those take.

use bytes::Bytes;
use flotilla_proto::kv_v1::Txn;
use flotilla_proto::kv_v1::op::Kind;

use super::{Content, Overlay, Write};

/// A batch consumes data if it removes an element from a collection, or acts as a consumer of a stream.
#[derive(Default)]
pub(super) struct Consumption {
    /// Whether the current batch has done that.
    pub by_batch: bool,
    /// Whether a batch of the run has written without doing that.
    pub has_other_writer: bool,
}

impl Overlay {
    /// Marks the puts of `txn`, the run's commit, if all batches that write consume data, or if the values
    /// together do not grow.
    pub fn mark_consuming_puts(&self, txn: &mut Txn) {
        let loaded = || self.writes.keys().map(|key| self.loaded_size(key)).sum::<usize>();
        let written = || self.writes.iter().map(|(key, write)| self.written_size(key, write)).sum::<usize>();
        if self.consumption.has_other_writer && written() > loaded() {
            return;
        }
        for op in &mut txn.then_ops {
            if let Some(Kind::Put(put)) = &mut op.kind {
                put.consumes = !put.frees_space;
            }
        }
    }

    /// Returns the size of a key's value before the run, or 0 if that is unknown. Every value counts one byte
    /// more, so that new keys with empty values are growth.
    fn loaded_size(&self, key: &Bytes) -> usize {
        let Some(loaded) = self.loaded.get(key) else { return 0 };
        let size = loaded.root.as_ref().map(|root| root.tree.total_bytes());
        size.or(loaded.metadata.map(|metadata| metadata.length)).map_or(0, |size| size + 1)
    }

    fn written_size(&self, key: &Bytes, write: &Write) -> usize {
        match write {
            Write::Put(Content::String(value), _) => value.len() + 1,
            Write::Put(Content::Collection(root), _) => root.tree.total_bytes() + 1,
            Write::Expire(_) => self.loaded_size(key),
            Write::Delete | Write::PutAndDelete => 0,
        }
    }
}
