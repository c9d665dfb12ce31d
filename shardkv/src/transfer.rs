//! The source group's side of a move: builds the chunks that the target requests.
//!
//! A move has three phases. The base copy sends the data rows and then the session rows, in key order. The
//! delta phase sends the rows named in the change log, in rounds, until little enough remains to seal the
//! shard.
//!
//! The source keeps no state per request, so any replica that has applied the move's configuration may build
//! the next chunk from its own rows. A lagging replica is safe: every row that changes during the move has a
//! change-log entry, and the copy ends only when a replica that has applied the seal finds no entry beyond
//! the cursor. If a lagging replica sends an old value, the row's latest entry is still ahead of the cursor.
//! A replica refuses only a cursor that is ahead of its own change log, because it would report that nothing
//! remains and cause a premature seal.

use bytes::Bytes;
use flotilla_types::engine::Rows;
use flotilla_types::limits::VALUE_BYTES_MAX;
use flotilla_types::mutants::{self, Bug};
use flotilla_types::{ConfigNum, EngineError, Reader, ShardId};

use crate::api::{Chunk, Last, ROUNDS_SEALED, Row, RowKind, TransferAnswer, TransferCursor, TransferPhase};
use crate::kv::ShardKv;
use crate::moves::Stand;
use crate::rows::{RowKey, ShardPrefix, TABLE_PREFIX_BYTES, Table};
use crate::state::{BePulling, ShardState};
use crate::values::{ChangeRow, DataRow, SessionRow, sound};

/// The encoding overhead of one row in a chunk.
const ROW_OVERHEAD_BYTES: usize = 12;
/// Installing a larger chunk row by row takes longer than committing one more chunk.
const LARGE_CHUNK_BYTES: usize = 64 * 1024;
/// The maximum size of the chunk that ends the data rows. The target sized its request for an SST, but it
/// applies this chunk row by row, while the other shards of its group wait.
const MIXED_CHUNK_BYTES: usize = 256 * 1024;
/// A target that is more than this many changes behind is far from the end, even if its last round was small.
/// Each write makes two changes: one of its key and one of its session.
const CHANGES_FAR: u64 = 2048;
/// Up to this many changes are fetched by point reads. A scan first writes the engine's write cache back to
/// RocksDB, which takes as long as a commit and would lengthen the cutover.
const CHANGES_CLOSE: u64 = 1024;
/// A target that asks for the seal while this many changes behind has stalled since it found that little
/// remains.
const CHANGES_STALE: u64 = 8 * CHANGES_FAR;

/// `Query::Transfer`.
pub(crate) struct Ask {
    pub(crate) shard: ShardId,
    pub(crate) config: ConfigNum,
    pub(crate) cursor: Option<TransferCursor>,
    pub(crate) seal: bool,
    pub(crate) bytes_max: usize,
}

impl ShardKv {
    pub(crate) fn transfer(&self, rows: &dyn Reader, ask: Ask) -> Result<TransferAnswer, EngineError> {
        let moving = match self.stand(ask.shard, ask.config) {
            Stand::Before => return Ok(TransferAnswer::NotReady),
            Stand::After => return Ok(TransferAnswer::OutDated),
            Stand::Leaving(moving) => moving,
        };
        let cursor = ask.cursor.unwrap_or_default();
        if cursor.phase() == TransferPhase::Delta {
            if cursor.counter > moving.changes {
                return Ok(TransferAnswer::NotReady);
            }
            // A seal would make writers wait for the whole backlog. The target gets an ordinary chunk
            // instead.
            let is_stale = moving.changes - cursor.counter > CHANGES_STALE
                && cursor.rounds < self.options.limits.delta_rounds_max;
            if ask.seal && !moving.sealed && !is_stale {
                return Ok(TransferAnswer::SealFirst);
            }
        }
        let state = self.state(ask.shard);
        let builder = ChunkBuilder {
            rows,
            prefix: state.prefix(ask.shard),
            state,
            moving,
            chunk_rows: Vec::new(),
            bytes: 0,
            bytes_max: ask.bytes_max.min(VALUE_BYTES_MAX),
            seal_when_bytes: self.options.limits.seal_when_bytes,
        };
        let chunk = Chunk { shard: ask.shard.get(), config: ask.config.get(), ..builder.build(cursor)? };
        Ok(TransferAnswer::Chunk(chunk))
    }

    /// Returns whether the chunk at `cursor` needs only a few point reads of recently written rows.
    pub(crate) fn is_close_behind(&self, shard: ShardId, config: ConfigNum, cursor: &TransferCursor) -> bool {
        cursor.counter >= cursor.round_until
            && matches!(self.stand(shard, config), Stand::Leaving(moving) if is_close(&moving, cursor))
    }
}

fn is_close(moving: &BePulling, cursor: &TransferCursor) -> bool {
    cursor.phase() == TransferPhase::Delta && moving.changes.saturating_sub(cursor.counter) <= CHANGES_CLOSE
}

/// Builds one chunk.
struct ChunkBuilder<'r> {
    rows: &'r dyn Reader,
    prefix: ShardPrefix,
    state: &'r ShardState,
    moving: BePulling,
    chunk_rows: Vec<Row>,
    bytes: usize,
    bytes_max: usize,
    /// The target asks for the seal once no more than this remains.
    seal_when_bytes: u64,
}

impl<'r> ChunkBuilder<'r> {
    // Adds rows, phase after phase, until the chunk is full or nothing remains.
    fn build(mut self, cursor: TransferCursor) -> Result<Chunk, EngineError> {
        let mut next = cursor.clone();
        for (phase, table, kind) in [
            (TransferPhase::Rows, Table::Data, RowKind::Data),
            (TransferPhase::Sessions, Table::Session, RowKind::Session),
        ] {
            if next.phase() != phase {
                continue;
            }
            let (before, stopped) = (self.bytes, self.base(table, kind, &next.key)?);
            next.counter = next.counter.saturating_add((self.bytes - before) as u64);
            if let Some(key) = stopped {
                next.key = key;
                let remaining = self.estimate(next.counter);
                return Ok(self.finish(cursor, next, remaining, false));
            }
            let begun = TransferCursor::default();
            next = if phase == TransferPhase::Rows {
                self.bytes_max = self.bytes_max.min(MIXED_CHUNK_BYTES);
                TransferCursor { phase: TransferPhase::Sessions.into(), counter: next.counter, ..begun }
            } else {
                let (phase, counter) = (TransferPhase::Delta.into(), self.moving.first);
                TransferCursor { phase, counter, rounds: 1, ..begun }
            };
        }
        self.begin_round(&mut next);
        let remaining = self.delta(&mut next)?;
        // `ROUNDS_SEALED` tells the target that the shard is sealed. From then on it asks for the final
        // chunk, however much remains, and no longer redirects clients to the source.
        if self.moving.sealed {
            next.rounds = ROUNDS_SEALED;
        }
        let last = self.moving.sealed && remaining == 0;
        let remaining = remaining.max(self.expected_backlog());
        Ok(self.finish(cursor, next, remaining, last))
    }

    // Estimates what writers will change while this chunk is installed, so that the seal follows a small
    // chunk. The largest row is left out: otherwise one large value that is rewritten constantly would
    // prevent the seal.
    fn expected_backlog(&self) -> u64 {
        let largest = self.chunk_rows.iter().map(|row| size(&row.key, row.value.as_ref())).max();
        let bytes = self.bytes - largest.unwrap_or(0);
        if !self.moving.sealed && bytes > LARGE_CHUNK_BYTES { bytes as u64 } else { 0 }
    }

    // Adds rows of one table from `key` on. Returns the first key that did not fit.
    fn base(&mut self, table: Table, kind: RowKind, key: &Bytes) -> Result<Option<Bytes>, EngineError> {
        let rows = self.rows;
        for row in rows.scan(&self.prefix.key(table, &[key]), &self.prefix.table_end(table)) {
            let (key, value) = row?;
            let key = key.slice(TABLE_PREFIX_BYTES..);
            if !self.fits(&key, Some(&value)) {
                return Ok(Some(key));
            }
            self.add(kind, key, Some(value));
        }
        Ok(if kind == RowKind::Data { self.defer_last_row() } else { None })
    }

    // Only a chunk that ends among the data rows can be ingested as an SST, so a large chunk leaves the
    // shard's last row to the next one. Returns that row's key.
    fn defer_last_row(&mut self) -> Option<Bytes> {
        let last = self.chunk_rows.last()?;
        let without = self.bytes - size(&last.key, last.value.as_ref());
        if without <= LARGE_CHUNK_BYTES {
            return None;
        }
        self.bytes = without;
        self.chunk_rows.pop().map(|row| row.key)
    }

    // Starts the next round if the cursor has passed every change that existed when the current one began.
    //
    // A round that was not at least a quarter smaller than its predecessor counts in `rounds`: the copy is
    // not catching up with the writers. The first round has no predecessor. A round that would fit into the
    // cutover need not shrink, unless it is small only because chunks are, or because writers have replaced
    // its entries.
    fn begin_round(&self, next: &mut TransferCursor) {
        if next.counter < next.round_until {
            return;
        }
        let (sent, before) = (next.round_bytes, next.bytes_before);
        let is_little = sent <= self.seal_when_bytes && !self.is_far_from_the_end(next);
        let fits_pause = is_little && self.bytes_max as u64 > self.seal_when_bytes;
        let counts = before > 0 && !fits_pause && sent >= before - before / 4;
        next.rounds = next.rounds.saturating_add(u32::from(counts));
        next.round_until = self.moving.changes;
        (next.round_bytes, next.bytes_before) = (0, sent);
    }

    // Adds the current values of the rows that changed after the cursor, and moves the cursor exactly past
    // them. Returns the number of bytes that remain.
    fn delta(&mut self, next: &mut TransferCursor) -> Result<u64, EngineError> {
        let mut changes = self.changes(next);
        while let Some(row) = changes.next() {
            let (number, change) = decode_change(row?)?;
            let value = self.current_value(&change)?;
            if !self.fits(&change.key, value.as_ref()) {
                return self.remaining(number, &change, changes);
            }
            // Changes beyond the end of the round do not count towards its size.
            if number <= next.round_until {
                next.round_bytes = next.round_bytes.saturating_add(size(&change.key, value.as_ref()) as u64);
            }
            self.add(change.kind, change.key, value);
            next.counter = number;
        }
        Ok(0)
    }

    // The change rows after the cursor, in order.
    fn changes(&self, cursor: &TransferCursor) -> Rows<'r> {
        let (rows, prefix) = (self.rows, self.prefix);
        let key_after =
            move |number: u64| RowKey::Change { prefix, number: number.saturating_add(1) }.encode();
        if !is_close(&self.moving, cursor) {
            return rows.scan(&key_after(cursor.counter), &prefix.table_end(Table::Change));
        }
        Box::new((cursor.counter..self.moving.changes).map(key_after).filter_map(move |key| {
            rows.get(&key).map(|found| found.map(|value| (key.into(), value))).transpose()
        }))
    }

    // Estimates the bytes of this change and all later ones. It is exact up to the seal threshold, and
    // extrapolated beyond it.
    fn remaining(&self, first: u64, change: &ChangeRow, more: Rows<'_>) -> Result<u64, EngineError> {
        let (mut seen, mut bytes) = (first, u64::from(change.bytes).max(1));
        for row in more {
            if bytes > self.seal_when_bytes {
                let all = u128::from(bytes) * u128::from(self.moving.changes.saturating_sub(first) + 1);
                return Ok(u64::try_from(all / u128::from(seen - first + 1)).unwrap_or(u64::MAX).max(bytes));
            }
            let (number, change) = decode_change(row?)?;
            (seen, bytes) = (number, bytes.saturating_add(u64::from(change.bytes)));
        }
        Ok(bytes)
    }

    fn is_far_from_the_end(&self, cursor: &TransferCursor) -> bool {
        !self.moving.sealed && self.moving.changes.saturating_sub(cursor.counter) > CHANGES_FAR
    }

    fn current_value(&self, change: &ChangeRow) -> Result<Option<Bytes>, EngineError> {
        let table = match change.kind {
            RowKind::Data => Table::Data,
            RowKind::Session => Table::Session,
        };
        self.rows.get(&self.prefix.key(table, &[&change.key]))
    }

    // The first row always fits, however large it is.
    fn fits(&self, key: &Bytes, value: Option<&Bytes>) -> bool {
        self.chunk_rows.is_empty() || self.bytes + size(key, value) <= self.bytes_max
    }

    fn add(&mut self, kind: RowKind, key: Bytes, value: Option<Bytes>) {
        if kind == RowKind::Session && mutants::is(Bug::SessionsNotMoved)
            || value.is_none() && mutants::is(Bug::TombstonesNotMoved)
        {
            return;
        }
        self.bytes += size(&key, value.as_ref());
        self.chunk_rows.push(Row { kind: kind.into(), key, value });
    }

    // Estimates what the base copy has left after `sent` bytes. Never 0, which would mean that the copy has
    // caught up.
    fn estimate(&self, sent: u64) -> u64 {
        let per_key = (ROW_OVERHEAD_BYTES + DataRow::HEADER_BYTES) as u64;
        let per_session = (ROW_OVERHEAD_BYTES + SessionRow::TYPICAL_BYTES) as u64;
        let rows = self.state.bytes + self.state.keys * per_key;
        (rows + self.state.sessions * per_session).saturating_sub(sent).max(1)
    }

    fn finish(self, cursor: TransferCursor, next: TransferCursor, remaining_bytes: u64, last: bool) -> Chunk {
        let closing =
            Last { counter: self.state.counter, time_ms: self.state.time_ms, floor_ms: self.state.floor_ms };
        Chunk {
            cursor: Some(cursor),
            next: Some(next),
            rows: self.chunk_rows,
            last: last.then_some(closing),
            remaining_bytes,
            ..Chunk::default()
        }
    }
}

/// Returns the size of a row in a chunk.
pub(crate) fn size(key: &Bytes, value: Option<&Bytes>) -> usize {
    ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

fn decode_change((key, value): (Bytes, Bytes)) -> Result<(u64, ChangeRow), EngineError> {
    let Some(RowKey::Change { number, .. }) = RowKey::decode(&key) else {
        return Err(EngineError::corrupt("a change row's key does not decode"));
    };
    Ok((number, sound(ChangeRow::decode(&value), "change")?))
}
