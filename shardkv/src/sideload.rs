//! Splits the rows off large `InsertShards` and `RestoreRows` commands, so that replicas ingest them as an
//! SST (see [`Sideloaded`]).
//!
//! A command qualifies only if all its rows are data rows in ascending order whose keys cannot exist yet:
//! they are at or past the cursor of a move's base phase, or they come from a dump, where keys are unique.
//! The command keeps a summary of the rows, from which apply updates the counts and the expiry index.

use bytes::Bytes;
use flotilla_types::engine::KvPair;
use flotilla_types::state_machine::Sideloaded;
use flotilla_types::{ConfigNum, ShardId};

use crate::api::command::Kind;
use crate::api::restore::RestoreRows;
use crate::api::{Chunk, Command, ExpiringKey, Row, SideloadedRows, TransferPhase};
use crate::databases::Databases;
use crate::rows::{KeySpace, ShardPrefix};
use crate::state::Phase;
use crate::state_machine::ShardKv;
use crate::transfer::row_size;
use crate::values::DataRow;

/// A data row with a new key: the client's key, the decoded row and the encoded row.
pub(crate) type NewRow = (Bytes, DataRow, Bytes);

impl ShardKv {
    pub(crate) fn split_sideloaded_rows(
        &self,
        command: &Command,
        bytes_min: usize,
    ) -> Option<Sideloaded<Command>> {
        let (kind, pairs) = match command.kind.as_ref()? {
            Kind::InsertShards(chunk) => self.split_chunk(chunk, bytes_min)?,
            Kind::RestoreRows(batch) => self.split_restore_batch(batch, bytes_min)?,
            _ => return None,
        };
        Some(Sideloaded { command: Command { kind: Some(kind) }, pairs })
    }

    pub(crate) fn has_sideloaded_rows(command: &Command) -> bool {
        match &command.kind {
            Some(Kind::InsertShards(chunk)) => chunk.sideloaded.is_some(),
            Some(Kind::RestoreRows(batch)) => batch.sideloaded.is_some(),
            _ => false,
        }
    }

    fn split_chunk(&self, chunk: &Chunk, bytes_min: usize) -> Option<(Kind, Vec<KvPair>)> {
        let shard = ShardId(chunk.shard);
        let config = ConfigNum(chunk.config);
        let is_base = chunk.next.as_ref().is_some_and(|next| next.phase() == TransferPhase::Rows);
        if chunk.last.is_some() || !chunk.events.is_empty() || !is_base || total_size(&chunk.rows) < bytes_min
        {
            return None;
        }
        // The cursor is not checked here, because the previous chunk may still be in flight.
        let state = self.shards.get(shard).filter(|state| state.acquired_config == config.get())?;
        if !matches!(state.phase, Some(Phase::Pulling(_))) {
            return None;
        }
        let new = crate::install::new_data_rows(chunk, self.options.shards)?;
        let (sideloaded, rows) = encode_sideloaded_rows(ShardPrefix { shard, acquired_config: config }, new)?;
        let stripped = Chunk {
            shard: chunk.shard,
            config: chunk.config,
            cursor: chunk.cursor.clone(),
            next: chunk.next.clone(),
            rows: Vec::new(),
            events: Vec::new(),
            last: None,
            remaining_bytes: chunk.remaining_bytes,
            sideloaded: Some(sideloaded),
        };
        Some((Kind::InsertShards(stripped), rows))
    }

    fn split_restore_batch(&self, batch: &RestoreRows, bytes_min: usize) -> Option<(Kind, Vec<KvPair>)> {
        let shard = ShardId(batch.shard);
        let state = self.shards.get(shard).filter(|state| state.is_serving() && self.is_restoring())?;
        if total_size(&batch.rows) < bytes_min {
            return None;
        }
        let new = crate::restore::new_data_rows(batch, self.options.shards)?;
        let (sideloaded, rows) = encode_sideloaded_rows(state.prefix(shard), new)?;
        let stripped = RestoreRows {
            restore: batch.restore,
            shard: batch.shard,
            file: batch.file,
            batch: batch.batch,
            last: batch.last,
            rows: Vec::new(),
            counter: batch.counter,
            time_ms: batch.time_ms,
            floor_ms: batch.floor_ms,
            clock: batch.clock.clone(),
            sideloaded: Some(sideloaded),
        };
        Some((Kind::RestoreRows(stripped), rows))
    }
}

fn total_size(rows: &[Row]) -> usize {
    rows.iter().map(|row| row_size(&row.key, row.value.as_ref())).sum()
}

/// Returns the summary of the rows and their engine key-value pairs, or `None` if the keys are not strictly
/// ascending.
fn encode_sideloaded_rows(prefix: ShardPrefix, new: Vec<NewRow>) -> Option<(SideloadedRows, Vec<KvPair>)> {
    if !new.is_sorted_by(|(previous, ..), (next, ..)| previous < next) {
        return None;
    }
    let mut sideloaded =
        SideloadedRows { acquired_config: prefix.acquired_config.get(), ..SideloadedRows::default() };
    let mut rows = Vec::with_capacity(new.len());
    let mut databases = Databases::default();
    for (key, row, stored) in new {
        sideloaded.keys += 1;
        databases.count_key(&key, row.expires_at_ms);
        sideloaded.bytes += (key.len() + row.value.len()) as u64;
        sideloaded.chunk_bytes += row_size(&key, Some(&stored)) as u64;
        rows.push((prefix.key(KeySpace::Data, &[&key]).into(), stored));
        if row.expires_at_ms != 0 {
            sideloaded.expiring.push(ExpiringKey { key, at_ms: row.expires_at_ms });
        }
    }
    sideloaded.databases = databases.counts().collect();
    Some((sideloaded, rows))
}
