//! Splits one dump file into batches for the shards that inherit its keys.
//!
//! The batch boundaries depend only on the file and the number of shards. Every attempt therefore cuts the
//! same batches, and can skip those that a shard has already imported.

use std::collections::BTreeMap;

use flotilla_dump::{Block, ManifestFile, RowKind, ShardFacts};
use flotilla_objstore::DumpItem;
use flotilla_proto::kv_v1::Row;
use flotilla_shardkv::api::RowKind as KvRowKind;
use flotilla_shardkv::api::restore::RestoreRows;
use flotilla_shardkv::export::ExportRow;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use prost::Message;

use super::importer::Importer;
use super::{ChunkSource, RestoreError};

/// Grows whenever pieces are cut otherwise. Shards count pieces, so no software may go on with a restore that other cuts began.
pub(super) const BATCHING_VERSION: u8 = 3;
/// About how many bytes of rows go to a shard in one command.
const BATCH_BYTES: usize = 3 << 20;
/// How many bytes of rows of one file wait at most, over all the shards they go to.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// Room for the row that fills a piece, as a rule, and for the rest of its command.
const BATCH_HEADROOM_BYTES: usize = 32 << 10;

/// What goes to one shard here: which piece is being filled.
struct ShardBuffer {
    gid: GroupId,
    /// Pieces below this one are there.
    imported_batches: u64,
    batch_index: u64,
    /// Its rows, encoded: they keep no block of the file in memory. Messages one after the other are read as one.
    encoded: Vec<u8>,
    bytes: usize,
}

/// One file on its way.
pub(super) struct Repartitioner<'r> {
    importer: &'r Importer,
    index: u32,
    shards: u32,
    buffers: BTreeMap<ShardId, ShardBuffer>,
    buffered_bytes: usize,
    facts: ShardFacts,
    /// All keys of clients were read.
    in_sessions: bool,
}

impl<'r> Repartitioner<'r> {
    /// None: every shard has all of the file.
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
            facts: ShardFacts::default(),
            in_sessions: false,
        }))
    }

    /// The group that takes the file's rows; of several, that of the shard in the middle.
    pub fn main_group(&self) -> Option<GroupId> {
        self.buffers.values().nth(self.buffers.len() / 2).map(|buffer| buffer.gid)
    }

    /// Sends everything.
    pub async fn import(mut self, mut chunks: impl ChunkSource) -> Result<(), RestoreError> {
        while let Some(chunk) = chunks.next().await? {
            match chunk {
                DumpItem::Header(header) => self.facts = header.facts,
                DumpItem::Rows(block) => self.add_block(block).await?,
                // Only now it is known that the file is whole.
                DumpItem::End(_) => self.send_all(true).await?,
            }
        }
        Ok(())
    }

    async fn add_block(&mut self, block: Block) -> Result<(), RestoreError> {
        for row in block.rows {
            // Sessions come last, and in pieces of their own: a piece with one of them could not travel as a table.
            if row.kind == RowKind::Session && !std::mem::replace(&mut self.in_sessions, true) {
                self.send_all(false).await?;
            }
            let (kind, shards): (_, Vec<ShardId>) = match row.kind {
                RowKind::Data => (KvRowKind::Data, vec![shard_of_key(&row.key, self.shards)]),
                RowKind::Session => (KvRowKind::Session, self.buffers.keys().copied().collect()),
            };
            let (key, version, expires_at_ms) = (row.key, row.version, row.expires_at_ms);
            let stored = ExportRow { kind, key, version, expires_at_ms, value: row.value }.into_stored();
            for shard in shards {
                self.add_row(shard, stored.clone()).await?;
            }
        }
        Ok(())
    }

    // What is there already is counted like the rest, so that the cuts fall where they fell before.
    async fn add_row(&mut self, shard: ShardId, row: Row) -> Result<(), RestoreError> {
        // The fullest of many has about twice its share.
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
            self.send(shard, false).await
        } else if self.buffered_bytes >= BUFFERED_BYTES_MAX {
            let fullest = self.buffers.iter().max_by_key(|(_, buffer)| buffer.bytes);
            let fullest = fullest.map_or(shard, |(shard, _)| *shard);
            self.send(fullest, false).await
        } else {
            Ok(())
        }
    }

    async fn send_all(&mut self, is_last: bool) -> Result<(), RestoreError> {
        let due = self.buffers.iter().filter(|(_, buffer)| is_last || buffer.bytes > 0);
        for shard in due.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            self.send(shard, is_last).await?;
        }
        Ok(())
    }

    async fn send(&mut self, shard: ShardId, is_last: bool) -> Result<(), RestoreError> {
        let Some(buffer) = self.buffers.get_mut(&shard) else { return Ok(()) };
        let (mut encoded, batch_index, gid) =
            (std::mem::take(&mut buffer.encoded), buffer.batch_index, buffer.gid);
        self.buffered_bytes -= buffer.bytes;
        (buffer.bytes, buffer.batch_index) = (0, batch_index + 1);
        if batch_index < buffer.imported_batches {
            return Ok(());
        }
        let command = RestoreRows {
            restore: self.importer.id,
            shard: shard.get(),
            file: self.index,
            batch: batch_index,
            last: is_last,
            counter: self.facts.counter,
            time_ms: self.facts.time_ms,
            floor_ms: self.facts.floor_ms,
            ..RestoreRows::default()
        };
        command.encode_raw(&mut encoded);
        self.importer.commit_batch(gid, encoded.into()).await
    }
}
