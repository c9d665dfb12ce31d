//! Splits one dump file into batches for the shards that inherit its keys.
//!
//! The batch boundaries depend only on the file and the number of shards. Every attempt therefore cuts the
//! same batches, and can skip those that a shard has already imported.

use std::collections::BTreeMap;

use flotilla_dump::{Block, ManifestFile, RowKind, ShardMetadata};
use flotilla_env::memory::Share;
use flotilla_objstore::{DumpItem, DumpStream};
use flotilla_proto::kv_v1::{Row, ShardClock};
use flotilla_shardkv::api::RowKind as KvRowKind;
use flotilla_shardkv::api::restore::RestoreRows;
use flotilla_shardkv::export::ExportRow;
use flotilla_types::shares::UNMETERED;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use prost::Message;

use super::RestoreError;
use super::importer::Importer;

/// The version of the rules that determine batch boundaries. Increment it whenever they change: shards track
/// their progress by batch index, so a restore must not be resumed with different boundaries.
pub(super) const BATCHING_VERSION: u8 = 3;
/// The approximate size of the rows in one batch.
const BATCH_BYTES: usize = 3 << 20;
/// The maximum size of the buffered rows of one file, summed over its target shards.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// Extra buffer capacity for the command's other fields and for a typical row that overshoots
/// [`BATCH_BYTES`].
const BATCH_HEADROOM_BYTES: usize = 32 << 10;

/// The batch that is being filled for one target shard.
struct ShardBuffer {
    gid: GroupId,
    /// The number of batches that the shard has already imported, or `u64::MAX` if it has the whole file.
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

/// The state of one file's import.
pub(super) struct Repartitioner<'r> {
    importer: &'r Importer,
    index: u32,
    shards: u32,
    buffers: BTreeMap<ShardId, ShardBuffer>,
    buffered_bytes: usize,
    /// The memory of the import: its buffers, and as much again for the blocks that are being read.
    memory_bytes: usize,
    facts: ShardMetadata,
    /// Whether all data rows have been read. Only session rows follow them.
    in_sessions: bool,
}

impl<'r> Repartitioner<'r> {
    /// Queries each target shard for its progress on `file`. Returns `None` if all have imported the whole
    /// file.
    ///
    /// # Errors
    /// Fails if a group is unreachable, or the restore is not open there.
    pub async fn begin(
        importer: &'r Importer,
        index: u32,
        file: &ManifestFile,
    ) -> Result<Option<Self>, RestoreError> {
        let mut buffers = BTreeMap::new();
        for shard in importer.target_shards(file) {
            let gid = importer.config.owner(shard);
            let position = importer.import_position(gid, index, shard).await?;
            let imported_batches =
                if position.complete || position.published { u64::MAX } else { position.batches };
            buffers.insert(
                shard,
                ShardBuffer { gid, imported_batches, batch_index: 0, encoded: Vec::new(), bytes: 0 },
            );
        }
        if buffers.values().all(|buffer| buffer.imported_batches == u64::MAX) {
            return Ok(None);
        }
        Ok(Some(Self {
            importer,
            index,
            shards: importer.shard_count(),
            buffers,
            buffered_bytes: 0,
            memory_bytes: 2 * file.raw_bytes.min(BUFFERED_BYTES_MAX as u64) as usize,
            facts: ShardMetadata::default(),
            in_sessions: false,
        }))
    }

    /// Returns the group that receives the file's rows. If there are several, returns the owner of the middle
    /// target shard.
    pub fn main_group(&self) -> Option<GroupId> {
        self.buffers.values().nth(self.buffers.len() / 2).map(|buffer| buffer.gid)
    }

    /// Waits for memory, opens the file, and commits every batch that the shards have not imported yet.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt, or a group is unreachable or refuses a batch.
    pub async fn import(mut self, open: impl FnOnce() -> DumpStream) -> Result<(), RestoreError> {
        let pool = self.importer.context.env.memory.pool(Share::Backups);
        let _memory = pool.acquire(UNMETERED, self.memory_bytes).await;
        let mut items = open();
        while let Some(item) = items.next().await? {
            match item {
                DumpItem::Header(header) => self.facts = header.facts,
                DumpItem::Rows(block) => self.add_block(block).await?,
                // The file is verified only at its end, so only now can the last batches be marked as such.
                DumpItem::End(_) => self.send_all(BatchPosition::Last).await?,
            }
        }
        Ok(())
    }

    async fn add_block(&mut self, block: Block) -> Result<(), RestoreError> {
        for row in block.rows {
            // Session rows come last and get their own batches, because a batch that contains one cannot be
            // replicated as an SST.
            if row.kind == RowKind::Session && !std::mem::replace(&mut self.in_sessions, true) {
                self.send_all(BatchPosition::Intermediate).await?;
            }
            let (kind, shards): (_, Vec<ShardId>) = match row.kind {
                RowKind::Data => (KvRowKind::Data, vec![shard_of_key(&row.key, self.shards)]),
                RowKind::Session => (KvRowKind::Session, self.buffers.keys().copied().collect()),
            };
            let flotilla_dump::Row { key, version, expires_at_ms, value_type, value, .. } = row;
            let stored = ExportRow { kind, key, version, expires_at_ms, value_type, value }.into_stored();
            for shard in shards {
                self.add_row(shard, stored.clone()).await?;
            }
        }
        Ok(())
    }

    // Rows that are already imported still count toward the sizes, so that batch boundaries are the same in
    // every attempt.
    async fn add_row(&mut self, shard: ShardId, row: Row) -> Result<(), RestoreError> {
        // With many target shards, the fullest buffer is sent at about twice the average size.
        let capacity = (BATCH_BYTES + BATCH_HEADROOM_BYTES).min(2 * BUFFERED_BYTES_MAX / self.buffers.len());
        let Some(buffer) = self.buffers.get_mut(&shard) else { return Ok(()) };
        let bytes = row.key.len() + row.value.as_ref().map_or(0, bytes::Bytes::len) + 16;
        buffer.bytes += bytes;
        self.buffered_bytes += bytes;
        if buffer.batch_index >= buffer.imported_batches {
            if buffer.encoded.is_empty() && !self.in_sessions {
                buffer.encoded.reserve(capacity);
            }
            RestoreRows { rows: vec![row], ..RestoreRows::default() }.encode_raw(&mut buffer.encoded);
        }
        if buffer.bytes >= BATCH_BYTES {
            self.send(shard, BatchPosition::Intermediate).await
        } else if self.buffered_bytes >= BUFFERED_BYTES_MAX {
            let fullest = self.buffers.iter().max_by_key(|(_, buffer)| buffer.bytes);
            let fullest = fullest.map_or(shard, |(shard, _)| *shard);
            self.send(fullest, BatchPosition::Intermediate).await
        } else {
            Ok(())
        }
    }

    async fn send_all(&mut self, position: BatchPosition) -> Result<(), RestoreError> {
        let due =
            self.buffers.iter().filter(|(_, buffer)| position == BatchPosition::Last || buffer.bytes > 0);
        for shard in due.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            self.send(shard, position).await?;
        }
        Ok(())
    }

    async fn send(&mut self, shard: ShardId, position: BatchPosition) -> Result<(), RestoreError> {
        let Some(buffer) = self.buffers.get_mut(&shard) else { return Ok(()) };
        let mut encoded = std::mem::take(&mut buffer.encoded);
        let batch_index = buffer.batch_index;
        let gid = buffer.gid;
        self.buffered_bytes -= buffer.bytes;
        buffer.bytes = 0;
        buffer.batch_index = batch_index + 1;
        if batch_index < buffer.imported_batches {
            return Ok(());
        }
        let command = RestoreRows {
            restore: self.importer.id,
            file: self.index,
            batch: batch_index,
            last: position == BatchPosition::Last,
            ..empty_batch(shard, &self.facts)
        };
        command.encode_raw(&mut encoded);
        self.importer.commit_batch(gid, encoded.into()).await
    }
}

/// Returns a batch for `shard` that has only the metadata of a source shard.
pub(super) fn empty_batch(shard: ShardId, source: &ShardMetadata) -> RestoreRows {
    RestoreRows {
        shard: shard.get(),
        counter: source.counter,
        time_ms: source.time_ms,
        floor_ms: source.floor_ms,
        clock: Some(ShardClock {
            used: source.used_ids_ms.iter().copied().map(Into::into).collect(),
            expired: source.expired_ids_ms.iter().copied().map(Into::into).collect(),
            ..ShardClock::default()
        }),
        ..RestoreRows::default()
    }
}
