//! Splits one dump file into batches for the shards that inherit its keys.
//!
//! The batch boundaries depend only on the file and the number of shards. Every attempt therefore cuts the
//! same batches, and can skip those that a shard has already imported.

use std::collections::BTreeMap;

use flotilla_dump::{Block, ManifestFile, RowKind, ShardFacts};
use flotilla_objstore::Chunk;
use flotilla_proto::kv_v1::Row;
use flotilla_shardkv::api::RowKind as KvRowKind;
use flotilla_shardkv::api::restore::RestoreRows;
use flotilla_shardkv::export::ExportRow;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use prost::Message;

use super::importer::Importer;
use super::{Pieces, RestoreError};

/// Grows whenever pieces are cut otherwise. Shards count pieces, so no software may go on with a restore that other cuts began.
pub(super) const CUTS: u8 = 3;
/// About how many bytes of rows go to a shard in one command.
const PIECE_BYTES: usize = 3 << 20;
/// How many bytes of rows of one file wait at most, over all the shards they go to.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// Room for the row that fills a piece, as a rule, and for the rest of its command.
const SPARE_BYTES: usize = 32 << 10;

/// What goes to one shard here: which piece is being filled.
struct Head {
    gid: GroupId,
    /// Pieces below this one are there.
    taken: u64,
    piece: u64,
    /// Its rows, encoded: they keep no block of the file in memory. Messages one after the other are read as one.
    encoded: Vec<u8>,
    bytes: usize,
}

/// One file on its way.
pub(super) struct Repartitioner<'r> {
    importer: &'r Importer,
    index: u32,
    shards: u32,
    heads: BTreeMap<ShardId, Head>,
    waiting: usize,
    facts: ShardFacts,
    /// All keys of clients were read.
    at_sessions: bool,
}

impl<'r> Repartitioner<'r> {
    /// None: every shard has all of the file.
    pub async fn begin(
        importer: &'r Importer,
        index: u32,
        file: &ManifestFile,
    ) -> Result<Option<Self>, RestoreError> {
        let mut heads = BTreeMap::new();
        for shard in importer.heirs(file) {
            let gid = importer.config.owner(shard);
            let place = importer.place(gid, index, shard).await?;
            let taken = if place.whole || place.published { u64::MAX } else { place.pieces };
            heads.insert(shard, Head { gid, taken, piece: 0, encoded: Vec::new(), bytes: 0 });
        }
        if heads.values().all(|head| head.taken == u64::MAX) {
            return Ok(None);
        }
        Ok(Some(Self {
            importer,
            index,
            shards: importer.shards(),
            heads,
            waiting: 0,
            facts: ShardFacts::default(),
            at_sessions: false,
        }))
    }

    /// The group that takes the file's rows; of several, that of the shard in the middle.
    pub fn group(&self) -> Option<GroupId> {
        self.heads.values().nth(self.heads.len() / 2).map(|head| head.gid)
    }

    /// Sends everything.
    pub async fn take(mut self, mut pieces: impl Pieces) -> Result<(), RestoreError> {
        while let Some(piece) = pieces.next().await? {
            match piece {
                Chunk::Header(header) => self.facts = header.facts,
                Chunk::Rows(block) => self.rows(block).await?,
                // Only now it is known that the file is whole.
                Chunk::End(_) => self.send_all(true).await?,
            }
        }
        Ok(())
    }

    async fn rows(&mut self, block: Block) -> Result<(), RestoreError> {
        for row in block.rows {
            // Sessions come last, and in pieces of their own: a piece with one of them could not travel as a table.
            if row.kind == RowKind::Session && !std::mem::replace(&mut self.at_sessions, true) {
                self.send_all(false).await?;
            }
            let (kind, shards): (_, Vec<ShardId>) = match row.kind {
                RowKind::Data => (KvRowKind::Data, vec![shard_of_key(&row.key, self.shards)]),
                RowKind::Session => (KvRowKind::Session, self.heads.keys().copied().collect()),
            };
            let (key, version, expires_at_ms) = (row.key, row.version, row.expires_at_ms);
            let stored = ExportRow { kind, key, version, expires_at_ms, value: row.value }.into_stored();
            for shard in shards {
                self.add(shard, stored.clone()).await?;
            }
        }
        Ok(())
    }

    // What is there already is counted like the rest, so that the cuts fall where they fell before.
    async fn add(&mut self, shard: ShardId, row: Row) -> Result<(), RestoreError> {
        // The fullest of many has about twice its share.
        let room = (PIECE_BYTES + SPARE_BYTES).min(2 * WAITING_BYTES_MAX / self.heads.len());
        let Some(head) = self.heads.get_mut(&shard) else { return Ok(()) };
        let bytes = row.key.len() + row.value.as_ref().map_or(0, bytes::Bytes::len) + 16;
        head.bytes += bytes;
        self.waiting += bytes;
        if head.piece >= head.taken {
            if head.encoded.is_empty() && !self.at_sessions {
                head.encoded.reserve(room);
            }
            RestoreRows { rows: vec![row], ..RestoreRows::default() }.encode_raw(&mut head.encoded);
        }
        if head.bytes >= PIECE_BYTES {
            self.send(shard, false).await
        } else if self.waiting >= WAITING_BYTES_MAX {
            let fullest = self.heads.iter().max_by_key(|(_, head)| head.bytes);
            let fullest = fullest.map_or(shard, |(shard, _)| *shard);
            self.send(fullest, false).await
        } else {
            Ok(())
        }
    }

    async fn send_all(&mut self, last: bool) -> Result<(), RestoreError> {
        let due = self.heads.iter().filter(|(_, head)| last || head.bytes > 0);
        for shard in due.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            self.send(shard, last).await?;
        }
        Ok(())
    }

    async fn send(&mut self, shard: ShardId, last: bool) -> Result<(), RestoreError> {
        let Some(head) = self.heads.get_mut(&shard) else { return Ok(()) };
        let (mut encoded, piece, gid) = (std::mem::take(&mut head.encoded), head.piece, head.gid);
        self.waiting -= head.bytes;
        (head.bytes, head.piece) = (0, piece + 1);
        if piece < head.taken {
            return Ok(());
        }
        let command = RestoreRows {
            restore: self.importer.id,
            shard: shard.get(),
            file: self.index,
            piece,
            last,
            counter: self.facts.counter,
            time_ms: self.facts.time_ms,
            floor_ms: self.facts.floor_ms,
            ..RestoreRows::default()
        };
        command.encode_raw(&mut encoded);
        self.importer.rows(gid, encoded.into()).await
    }
}
