//! Splits one dump file into batches for the shards that inherit its keys.
//!
//! The batch boundaries depend only on the file and the number of shards. Every attempt therefore cuts the
//! same batches, and can skip those that a shard has already imported.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use flotilla_dump::{Block, RowKind, ShardMetadata};
use flotilla_proto::kv_v1::Row;
use flotilla_shardkv::api::RowKind as KvRowKind;
use flotilla_shardkv::api::restore::RestoreRows;
use flotilla_shardkv::export::ExportRow;
use flotilla_types::{ShardId, shard_of_key};
use prost::Message;

use super::empty_batch;

/// The approximate size of the rows in one batch.
const BATCH_BYTES: usize = 3 << 20;
/// Extra buffer capacity for the command's other fields and for a typical row that overshoots
/// [`BATCH_BYTES`].
const BATCH_HEADROOM_BYTES: usize = 32 << 10;

/// The batch that is being filled for one target shard.
#[derive(Default)]
struct ShardBuffer {
    /// The number of batches that the shard has already imported.
    imported_batches: u64,
    batch_index: u64,
    /// The batch's rows, encoded at once so that they keep no block of the file in memory. Each row is a
    /// `RestoreRows` message; protobuf decodes concatenated messages as one.
    encoded: Vec<u8>,
    bytes: usize,
}

/// Whether a batch is the last one that a file has for a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchPosition {
    Intermediate,
    Last,
}

/// Turns the blocks of one file into batches. After each input, call [`Self::next_batch`] until it returns
/// `None`.
pub struct FileBatcher {
    /// The metadata of the dumped shard, from the file's header.
    pub source: ShardMetadata,
    restore: u64,
    file: u32,
    shard_count: u32,
    buffers: BTreeMap<ShardId, ShardBuffer>,
    buffered_bytes: usize,
    /// Whether all data rows have been read. Only session rows follow them.
    in_sessions: bool,
    /// The rows of the current block that are in no buffer yet, once for each of their shards.
    pending: Box<dyn Iterator<Item = (ShardId, Row)> + Send + Sync>,
    closed: VecDeque<(ShardId, Bytes)>,
}

impl FileBatcher {
    /// The version of the rules that determine batch boundaries. Increment it whenever they change: shards
    /// track their progress by batch index, so a restore must not be resumed with different boundaries.
    pub const VERSION: u8 = 3;
    /// The maximum size of the buffered rows of one file, summed over its target shards.
    pub const BUFFERED_BYTES_MAX: usize = 8 << 20;

    /// Starts file number `file` of `restore`, in a cluster of `shard_count` shards. `imported_batches` lists
    /// the target shards, which must not be empty, and how many batches to skip for each.
    pub fn new(restore: u64, file: u32, shard_count: u32, imported_batches: &[(ShardId, u64)]) -> Self {
        let buffer =
            |&(shard, imported_batches)| (shard, ShardBuffer { imported_batches, ..ShardBuffer::default() });
        Self {
            source: ShardMetadata::default(),
            restore,
            file,
            shard_count,
            buffers: imported_batches.iter().map(buffer).collect(),
            buffered_bytes: 0,
            in_sessions: false,
            pending: Box::new(std::iter::empty()),
            closed: VecDeque::new(),
        }
    }

    /// Takes the next block of the file.
    pub fn add_block(&mut self, block: Block) {
        assert!(self.pending.next().is_none(), "the previous input must be in the batches");
        let shard_count = self.shard_count;
        let targets: Vec<ShardId> = self.buffers.keys().copied().collect();
        self.pending = Box::new(block.rows.into_iter().flat_map(move |row| {
            let flotilla_dump::Row { kind, key, version, expires_at_ms, value_type, value } = row;
            let (kind, shards) = match kind {
                RowKind::Data => (KvRowKind::Data, vec![shard_of_key(&key, shard_count)]),
                RowKind::Session => (KvRowKind::Session, targets.clone()),
            };
            let stored = ExportRow { kind, key, version, expires_at_ms, value_type, value }.into_stored();
            shards.into_iter().map(move |shard| (shard, stored.clone()))
        }));
    }

    /// Closes the last batch of every shard. Call it only when the whole file has been verified.
    pub fn finish(&mut self) {
        assert!(self.pending.next().is_none(), "the previous input must be in the batches");
        self.close_all(BatchPosition::Last);
    }

    /// Returns the next encoded `RestoreRows` and its shard, or `None` if more input is needed.
    pub fn next_batch(&mut self) -> Option<(ShardId, Bytes)> {
        while self.closed.is_empty() {
            let (shard, row) = self.pending.next()?;
            self.add_row(shard, row);
        }
        self.closed.pop_front()
    }

    // Rows that are already imported still count toward the sizes, so that batch boundaries are the same in
    // every attempt.
    fn add_row(&mut self, shard: ShardId, row: Row) {
        // Session rows get their own batches, because a batch that contains one cannot be replicated as an
        // SST.
        if row.kind() == KvRowKind::Session && !std::mem::replace(&mut self.in_sessions, true) {
            self.close_all(BatchPosition::Intermediate);
        }
        // With many target shards, the fullest buffer is sent at about twice the average size.
        let capacity =
            (BATCH_BYTES + BATCH_HEADROOM_BYTES).min(2 * Self::BUFFERED_BYTES_MAX / self.buffers.len());
        let Some(buffer) = self.buffers.get_mut(&shard) else { return };
        let bytes = row.key.len() + row.value.as_ref().map_or(0, Bytes::len) + 16;
        buffer.bytes += bytes;
        self.buffered_bytes += bytes;
        if buffer.batch_index >= buffer.imported_batches {
            if buffer.encoded.is_empty() && !self.in_sessions {
                buffer.encoded.reserve(capacity);
            }
            RestoreRows { rows: vec![row], ..RestoreRows::default() }.encode_raw(&mut buffer.encoded);
        }
        if buffer.bytes >= BATCH_BYTES {
            self.close(shard, BatchPosition::Intermediate);
        } else if self.buffered_bytes >= Self::BUFFERED_BYTES_MAX {
            let fullest = self.buffers.iter().max_by_key(|(_, buffer)| buffer.bytes);
            let fullest = fullest.map_or(shard, |(shard, _)| *shard);
            self.close(fullest, BatchPosition::Intermediate);
        }
    }

    fn close_all(&mut self, position: BatchPosition) {
        let due =
            self.buffers.iter().filter(|(_, buffer)| position == BatchPosition::Last || buffer.bytes > 0);
        for shard in due.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            self.close(shard, position);
        }
    }

    fn close(&mut self, shard: ShardId, position: BatchPosition) {
        let Some(buffer) = self.buffers.get_mut(&shard) else { return };
        let mut encoded = std::mem::take(&mut buffer.encoded);
        let batch = buffer.batch_index;
        self.buffered_bytes -= buffer.bytes;
        buffer.bytes = 0;
        buffer.batch_index += 1;
        if batch < buffer.imported_batches {
            return;
        }
        let last = position == BatchPosition::Last;
        RestoreRows {
            restore: self.restore,
            file: self.file,
            batch,
            last,
            ..empty_batch(shard, &self.source)
        }
        .encode_raw(&mut encoded);
        self.closed.push_back((shard, encoded.into()));
    }
}

#[cfg(test)]
mod tests {
    use flotilla_dump::ValueType;

    use super::*;

    /// Returns the number, the rows and the `last` flag of each batch of a file with four keys of 1 MiB and a
    /// session.
    fn batches(imported_batches: u64) -> Vec<(u64, usize, bool)> {
        let row = |kind| flotilla_dump::Row {
            kind,
            key: "key".into(),
            version: 1,
            expires_at_ms: 0,
            value_type: ValueType::String,
            value: vec![0; 1 << 20].into(),
        };
        let mut rows = vec![row(RowKind::Data); 4];
        rows.push(row(RowKind::Session));
        let mut batcher = FileBatcher::new(1, 0, 1, &[(ShardId(0), imported_batches)]);
        batcher.add_block(Block { rows });
        let mut encoded: Vec<_> = std::iter::from_fn(|| batcher.next_batch()).collect();
        batcher.finish();
        encoded.extend(std::iter::from_fn(|| batcher.next_batch()));
        let decoded = encoded.into_iter().map(|(_, bytes)| RestoreRows::decode(bytes).unwrap());
        decoded.map(|batch| (batch.batch, batch.rows.len(), batch.last)).collect()
    }

    #[test]
    fn resumed_import_cuts_the_same_batches_and_sessions_get_their_own() {
        assert_eq!(batches(0), [(0, 3, false), (1, 1, false), (2, 1, true)]);
        assert_eq!(batches(1), [(1, 1, false), (2, 1, true)]);
    }
}
