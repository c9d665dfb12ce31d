//! The old owner's side of a copy: pieces cut from a view of the rows. Stateless: any replica that has applied the
//! adoption may cut the next piece, from its own moment.
//!
//! Why a lagging replica may answer: every row that changes after the adoption has a change row, and the copy ends only
//! where a replica that has applied the seal sees no change row beyond the cursor. Whatever older row a lagging replica
//! sends, the row's latest change is still ahead of the cursor then. Only a cursor that is ahead of it does it not answer:
//! it would call "nothing remains" what it has not seen, and bring the seal too early.
//!
//! A change that came with its row is passed over: see [`watermarks`].

use bytes::Bytes;
use flotilla_types::engine::Rows;
use flotilla_types::limits::VALUE_BYTES_MAX;
use flotilla_types::mutants::{self, Bug};
use flotilla_types::{ConfigNum, EngineError, Reader, ShardId};

use crate::api::{Chunk, Last, ROUNDS_SEALED, Row, RowKind, TransferAnswer, TransferCursor, TransferPhase};
use crate::kv::ShardKv;
use crate::moves::Stand;
use crate::rows::{Home, RowKey, TABLE_PREFIX_BYTES, Table};
use crate::state::{BePulling, ShardState};
use crate::values::{ChangeRow, DataRow, SessionRow, sound};
use crate::watermarks;

/// What a row costs on the wire besides its bytes.
const ROW_OVERHEAD_BYTES: usize = 12;
/// To install more than this, row by row, takes longer than to commit another piece.
const LONG_PIECE_BYTES: usize = 64 * 1024;
/// So many changes make a piece while the copy outruns the writers. To install one the new owner reads the row that it replaces, often from
/// disk, and all its shards wait meanwhile.
const CHANGES_ENOUGH: usize = 128;
/// A piece passes over so many at most that came with their rows: a few milliseconds' work.
const PASSED_MAX: usize = 2048;
/// A piece may end only if its round has then sent so many for each hundred that have gathered for the next: rounds must still about halve.
const ENDS_PERCENT: u64 = 175;
/// A rest needs more. What has gathered is an estimate: a copy that rested until it was just ahead would often be thousands behind.
const RESTS_PERCENT: u64 = 225;
/// The last so many are not cut up like that: short rounds would not shrink. A write makes two, of its key and of its lane.
const CHANGES_LAST: u64 = 2048;
/// The last so many are fetched one by one, by their numbers. To read rows in order an engine must first sort all that were written
/// lately: that took as long as a commit, in the middle of the pause.
const CHANGES_CLOSE: u64 = 1024;
/// So many are looked at to learn how many of all still count: only the latest of each row does.
const CHANGES_SAMPLE: u64 = 128;
/// A new owner that is so many changes behind has stood still since it found that little remains.
const CHANGES_STALE: u64 = 8 * CHANGES_LAST;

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
            // Writers would wait for all that it has missed. It gets an ordinary piece, and hears how much remains.
            let is_stale = moving.changes - cursor.counter > CHANGES_STALE
                && cursor.rounds < self.options.limits.delta_rounds_max;
            if ask.seal && !moving.sealed && !is_stale {
                return Ok(TransferAnswer::SealFirst);
            }
        }
        let state = self.state(ask.shard);
        let cutter = Cutter {
            rows,
            home: state.home(ask.shard),
            state,
            moving,
            piece: Vec::new(),
            bytes: 0,
            bytes_max: ask.bytes_max.min(VALUE_BYTES_MAX),
            little_bytes: self.options.limits.seal_when_bytes,
            may_rest: false,
        };
        let chunk = Chunk { shard: ask.shard.get(), config: ask.config.get(), ..cutter.cut(cursor)? };
        Ok(TransferAnswer::Chunk(chunk))
    }

    /// Whether the piece at `cursor` is cut from a few single rows, written since the copy's last round began. Older ones may be on disk.
    pub(crate) fn is_close_behind(&self, shard: ShardId, config: ConfigNum, cursor: &TransferCursor) -> bool {
        cursor.counter >= cursor.round_until
            && matches!(self.stand(shard, config), Stand::Leaving(moving) if is_close(&moving, cursor))
    }
}

fn is_close(moving: &BePulling, cursor: &TransferCursor) -> bool {
    cursor.phase() == TransferPhase::Delta && moving.changes.saturating_sub(cursor.counter) <= CHANGES_CLOSE
}

/// Cuts one piece.
struct Cutter<'r> {
    rows: &'r dyn Reader,
    home: Home,
    state: &'r ShardState,
    moving: BePulling,
    piece: Vec<Row>,
    bytes: usize,
    bytes_max: usize,
    /// With no more than this to come, the new owner asks for the seal.
    little_bytes: u64,
    /// A short piece of changes was enough to stay ahead of the writers, and no round has failed to shrink.
    may_rest: bool,
}

impl<'r> Cutter<'r> {
    // Goes on through the phases until the piece is full or there is no more.
    fn cut(mut self, cursor: TransferCursor) -> Result<Chunk, EngineError> {
        let mut next = cursor.clone();
        if next.phase() == TransferPhase::Rows {
            let BePulling { changes, first, .. } = self.moving;
            watermarks::note(&mut next.watermarks, &next.key, self.bytes_max, changes, first);
        }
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
                return Ok(self.chunk(cursor, next, remaining, false));
            }
            let begun = TransferCursor { watermarks: next.watermarks, ..TransferCursor::default() };
            next = if phase == TransferPhase::Rows {
                TransferCursor { phase: TransferPhase::Sessions.into(), counter: next.counter, ..begun }
            } else {
                let (phase, counter) = (TransferPhase::Delta.into(), self.moving.first);
                TransferCursor { phase, counter, rounds: 1, ..begun }
            };
        }
        self.begin_round(&mut next);
        let remaining = self.delta(&mut next)?;
        next.watermarks.retain(|mark| mark.changes > next.counter);
        // Once sealed, the new owner is told so by the cap of rounds: from then on it asks for the last piece, whatever
        // remains, and does not send clients back here.
        if self.moving.sealed {
            next.rounds = ROUNDS_SEALED;
        }
        let last = self.moving.sealed && remaining == 0;
        let remaining = remaining.max(self.expected());
        Ok(self.chunk(cursor, next, remaining, last))
    }

    // While a long piece is installed, writers may change as much again. Were the seal to follow at once, they would wait for all of that.
    // The largest row does not count: no piece with one large value that is written again and again would ever be shorter.
    fn expected(&self) -> u64 {
        let largest = self.piece.iter().map(|row| size(&row.key, row.value.as_ref())).max();
        let bytes = self.bytes - largest.unwrap_or(0);
        if !self.moving.sealed && bytes > LONG_PIECE_BYTES { bytes as u64 } else { 0 }
    }

    // Adds rows of one table from `key` on. Gives the first key that did not fit.
    fn base(&mut self, table: Table, kind: RowKind, key: &Bytes) -> Result<Option<Bytes>, EngineError> {
        let rows = self.rows;
        for row in rows.scan(&self.home.key(table, &[key]), &self.home.table_end(table)) {
            let (key, value) = row?;
            let key = key.slice(TABLE_PREFIX_BYTES..);
            if !self.fits(&key, Some(&value)) {
                return Ok(Some(key));
            }
            self.add(kind, key, Some(value));
        }
        Ok(if kind == RowKind::Data { self.keep_back() } else { None })
    }

    // Only a piece that ends among the data rows can travel as a table, so a long one leaves the last row to the next. Gives its key.
    fn keep_back(&mut self) -> Option<Bytes> {
        let last = self.piece.last()?;
        let without = self.bytes - size(&last.key, last.value.as_ref());
        if without <= LONG_PIECE_BYTES {
            return None;
        }
        self.bytes = without;
        self.piece.pop().map(|row| row.key)
    }

    // A round is over when the copy has passed all that had changed when it began, in however many pieces. It counts if it was not a
    // quarter smaller than the one before: then the copy does not catch up with the writers. The first is compared with nothing: it
    // has also what changed while the shard waited for its turn.
    // One that would fit into the pause need not shrink, unless it is that short only because pieces are, or writers have replaced the rest.
    fn begin_round(&self, next: &mut TransferCursor) {
        if next.counter < next.round_until {
            return;
        }
        let (sent, before) = (next.round_bytes, next.bytes_before);
        let is_little = sent <= self.little_bytes && !self.is_far_from_the_end(next);
        let fits_pause = is_little && self.bytes_max as u64 > self.little_bytes;
        let counts = before > 0 && !fits_pause && sent >= before - before / 4;
        next.rounds = next.rounds.saturating_add(u32::from(counts));
        next.round_until = self.moving.changes;
        (next.round_bytes, next.bytes_before) = (0, sent);
    }

    // Adds what changed after the cursor, as it is now, and moves the cursor exactly past what was added. Gives the
    // bytes that remain beyond.
    fn delta(&mut self, next: &mut TransferCursor) -> Result<u64, EngineError> {
        let mut changes = self.changes(next);
        // Those that are passed over count for their round as if they were sent: it is as much closer to its end.
        let (mut added, mut passed, mut bytes) = (0, 0, 0u64);
        let sent_before = next.round_bytes;
        let gathered = if self.is_far_from_the_end(next) { self.gathered(next.round_until)? } else { 0 };
        while let Some(row) = changes.next() {
            let (number, change) = decode_change(row?)?;
            let has_come =
                change.kind == RowKind::Data && watermarks::covers(&next.watermarks, &change.key, number);
            let value = if has_come { None } else { self.present(&change)? };
            let is_ahead_by = |percent: u64| {
                let sent = || sent_before.saturating_add(bytes) / (bytes / (added + passed) as u64);
                bytes > 0
                    && self.is_far_from_the_end(next)
                    && sent().saturating_mul(100) / percent >= gathered
            };
            let is_enough = added >= CHANGES_ENOUGH && is_ahead_by(ENDS_PERCENT) || passed >= PASSED_MAX;
            if is_enough || !self.fits(&change.key, value.as_ref()) {
                // At the beginning of a round nothing has gathered yet, however fast the writers are.
                let is_short = added <= CHANGES_ENOUGH && sent_before > 0;
                self.may_rest = is_short && next.rounds <= 1 && is_ahead_by(RESTS_PERCENT);
                return self.remaining(number, &change, changes);
            }
            if has_come {
                passed += 1;
                bytes += ROW_OVERHEAD_BYTES as u64 + u64::from(change.bytes);
            } else {
                added += 1;
                bytes += size(&change.key, value.as_ref()) as u64;
                self.add(change.kind, change.key, value);
            }
            next.counter = number;
            // What a piece takes beyond its round does not make that look longer.
            if number <= next.round_until {
                next.round_bytes = sent_before.saturating_add(bytes);
            }
        }
        Ok(0)
    }

    // The change rows after the cursor, in order.
    fn changes(&self, cursor: &TransferCursor) -> Rows<'r> {
        let (rows, home) = (self.rows, self.home);
        let key_after = move |number: u64| RowKey::Change { home, number: number.saturating_add(1) }.encode();
        if !is_close(&self.moving, cursor) {
            return rows.scan(&key_after(cursor.counter), &home.table_end(Table::Change));
        }
        Box::new((cursor.counter..self.moving.changes).map(key_after).filter_map(move |key| {
            rows.get(&key).map(|found| found.map(|value| (key.into(), value))).transpose()
        }))
    }

    // The bytes of this change and those that follow. Only whether they are little must be known; the rest is taken to be like the first ones.
    fn remaining(&self, first: u64, change: &ChangeRow, more: Rows<'_>) -> Result<u64, EngineError> {
        let (mut seen, mut bytes) = (first, u64::from(change.bytes).max(1));
        for row in more {
            if bytes > self.little_bytes {
                let all = u128::from(bytes) * u128::from(self.moving.changes.saturating_sub(first) + 1);
                return Ok(u64::try_from(all / u128::from(seen - first + 1)).unwrap_or(u64::MAX).max(bytes));
            }
            let (number, change) = decode_change(row?)?;
            (seen, bytes) = (number, bytes.saturating_add(u64::from(change.bytes)));
        }
        Ok(bytes)
    }

    fn is_far_from_the_end(&self, cursor: &TransferCursor) -> bool {
        !self.moving.sealed && self.moving.changes.saturating_sub(cursor.counter) > CHANGES_LAST
    }

    // About how many rows have changed after change `number`, by those in the middle: the older a change, the likelier a later one has
    // replaced it. Of a lane's changes hardly any is left, and they are half of all.
    fn gathered(&self, number: u64) -> Result<u64, EngineError> {
        let made = self.moving.changes.saturating_sub(number);
        let count = made.min(CHANGES_SAMPLE);
        if count == 0 {
            return Ok(0);
        }
        let key = |number: u64| RowKey::Change { home: self.home, number: number.saturating_add(1) }.encode();
        let after = number + (made - count) / 2;
        let mut sample = self.rows.scan(&key(after), &key(after + count));
        let left = sample.try_fold(0, |left: u64, row| row.map(|_| left + 1))?;
        Ok(made.saturating_mul(left) / count)
    }

    fn present(&self, change: &ChangeRow) -> Result<Option<Bytes>, EngineError> {
        let table = match change.kind {
            RowKind::Data => Table::Data,
            RowKind::Session => Table::Session,
        };
        self.rows.get(&self.home.key(table, &[&change.key]))
    }

    // At least one row, however large.
    fn fits(&self, key: &Bytes, value: Option<&Bytes>) -> bool {
        self.piece.is_empty() || self.bytes + size(key, value) <= self.bytes_max
    }

    fn add(&mut self, kind: RowKind, key: Bytes, value: Option<Bytes>) {
        if kind == RowKind::Session && mutants::is(Bug::SessionsNotMoved)
            || value.is_none() && mutants::is(Bug::TombstonesNotMoved)
        {
            return;
        }
        self.bytes += size(&key, value.as_ref());
        self.piece.push(Row { kind: kind.into(), key, value });
    }

    // What the base copy still has to send after `sent` bytes. Never 0: only a finished delta says that.
    fn estimate(&self, sent: u64) -> u64 {
        let per_key = (ROW_OVERHEAD_BYTES + DataRow::HEADER_BYTES) as u64;
        let per_session = (ROW_OVERHEAD_BYTES + SessionRow::TYPICAL_BYTES) as u64;
        let rows = self.state.bytes + self.state.keys * per_key;
        (rows + self.state.sessions * per_session).saturating_sub(sent).max(1)
    }

    fn chunk(self, cursor: TransferCursor, next: TransferCursor, remaining_bytes: u64, last: bool) -> Chunk {
        let closing =
            Last { counter: self.state.counter, time_ms: self.state.time_ms, floor_ms: self.state.floor_ms };
        Chunk {
            cursor: Some(cursor),
            next: Some(next),
            rows: self.piece,
            last: last.then_some(closing),
            remaining_bytes,
            may_rest: self.may_rest,
            ..Chunk::default()
        }
    }
}

/// What a row counts in a chunk.
pub(crate) fn size(key: &Bytes, value: Option<&Bytes>) -> usize {
    ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

fn decode_change((key, value): (Bytes, Bytes)) -> Result<(u64, ChangeRow), EngineError> {
    let Some(RowKey::Change { number, .. }) = RowKey::decode(&key) else {
        return Err(EngineError::corrupt("a change row's key does not decode"));
    };
    Ok((number, sound(ChangeRow::decode(&value), "change")?))
}
