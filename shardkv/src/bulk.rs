//! Commands that bring many rows, parted from them ([`Bulk`]): pieces of a moving shard, and of a dump that is restored.
//!
//! Only whole runs of new data rows travel so. Their keys cannot be in use: in a copy they lie past its cursor, and of a dump's keys each
//! comes once. What else must change with them (counts, the index of expiries) the command says, and applying it writes that as ever.

use bytes::Bytes;
use flotilla_types::engine::Row as StoredRow;
use flotilla_types::state_machine::Bulk;
use flotilla_types::{ConfigNum, ShardId};

use crate::api::command::Kind;
use crate::api::restore::RestoreRows;
use crate::api::{BulkRows, Chunk, Command, Expiring, Row, TransferPhase};
use crate::kv::ShardKv;
use crate::rows::{ShardPrefix, Table};
use crate::state::Phase;
use crate::transfer::size;
use crate::values::DataRow;

/// A new row of a client: its key, what it says, and its stored bytes.
pub(crate) type NewRow = (Bytes, DataRow, Bytes);

impl ShardKv {
    pub(crate) fn parted(&self, command: &Command, bytes_min: usize) -> Option<Bulk<Command>> {
        let (kind, rows) = match command.kind.as_ref()? {
            Kind::InsertShards(chunk) => self.part_chunk(chunk, bytes_min)?,
            Kind::RestoreRows(piece) => self.part_piece(piece, bytes_min)?,
            _ => return None,
        };
        Some(Bulk { command: Command { kind: Some(kind) }, rows })
    }

    pub(crate) fn is_bulk(command: &Command) -> bool {
        match &command.kind {
            Some(Kind::InsertShards(chunk)) => chunk.bulk.is_some(),
            Some(Kind::RestoreRows(piece)) => piece.bulk.is_some(),
            _ => false,
        }
    }

    fn part_chunk(&self, chunk: &Chunk, bytes_min: usize) -> Option<(Kind, Vec<StoredRow>)> {
        let (shard, config) = (ShardId(chunk.shard), ConfigNum(chunk.config));
        let is_base = chunk.next.as_ref().is_some_and(|next| next.phase() == TransferPhase::Rows);
        if chunk.last.is_some() || !is_base || size_of(&chunk.rows) < bytes_min {
            return None;
        }
        // The piece before it may still be on its way.
        let state = self.shards.get(shard).filter(|state| state.acquired == config.get())?;
        if !matches!(state.phase, Some(Phase::Pulling(_))) {
            return None;
        }
        let new = crate::install::all_new(chunk, self.options.shards)?;
        let (bulk, rows) = gather(ShardPrefix { shard, acquired: config }, new)?;
        let parted = Chunk {
            shard: chunk.shard,
            config: chunk.config,
            cursor: chunk.cursor.clone(),
            next: chunk.next.clone(),
            rows: Vec::new(),
            last: None,
            remaining_bytes: chunk.remaining_bytes,
            bulk: Some(bulk),
        };
        Some((Kind::InsertShards(parted), rows))
    }

    fn part_piece(&self, piece: &RestoreRows, bytes_min: usize) -> Option<(Kind, Vec<StoredRow>)> {
        let shard = ShardId(piece.shard);
        let state = self.shards.get(shard).filter(|state| state.serves() && self.is_restoring())?;
        if size_of(&piece.rows) < bytes_min {
            return None;
        }
        let new = crate::restore::all_new(piece, self.options.shards)?;
        let (bulk, rows) = gather(state.prefix(shard), new)?;
        let parted = RestoreRows {
            restore: piece.restore,
            shard: piece.shard,
            file: piece.file,
            piece: piece.piece,
            last: piece.last,
            rows: Vec::new(),
            counter: piece.counter,
            time_ms: piece.time_ms,
            floor_ms: piece.floor_ms,
            bulk: Some(bulk),
        };
        Some((Kind::RestoreRows(parted), rows))
    }
}

fn size_of(rows: &[Row]) -> usize {
    rows.iter().map(|row| size(&row.key, row.value.as_ref())).sum()
}

/// The rows as they are stored, and what their shard must know of them; none: they do not ascend.
fn gather(prefix: ShardPrefix, new: Vec<NewRow>) -> Option<(BulkRows, Vec<StoredRow>)> {
    if !new.is_sorted_by(|(one, ..), (next, ..)| one < next) {
        return None;
    }
    let mut bulk = BulkRows { acquired: prefix.acquired.get(), ..BulkRows::default() };
    let mut rows = Vec::with_capacity(new.len());
    for (key, row, stored) in new {
        bulk.keys += 1;
        bulk.bytes += (key.len() + row.value.len()) as u64;
        bulk.chunk_bytes += size(&key, Some(&stored)) as u64;
        rows.push((prefix.key(Table::Data, &[&key]).into(), stored));
        if row.expires_at_ms != 0 {
            bulk.expiring.push(Expiring { key, at_ms: row.expires_at_ms });
        }
    }
    Some((bulk, rows))
}
