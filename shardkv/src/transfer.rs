//! The source group's side of a move: builds the chunks that the target requests.
//!
//! The target's cursor names the phase of the copy. A chunk takes rows until it is full, and may span phases:
//!
//! | Phase      | The chunk takes                                        | It resumes at                 |
//! |------------|--------------------------------------------------------|-------------------------------|
//! | `Rows`     | the data rows, in key order                            | the row `key`                 |
//! | `Sessions` | the session rows, in key order                         | the row `key`                 |
//! | `Delta`    | the current values of the rows named in the change log | the entry after `counter`     |
//!
//! The first two form the base phase. The delta phase lasts until little enough remains to seal the shard. It
//! works in *rounds*: a round ends when the cursor has passed every change that existed when the round began.
//! Each chunk reports the bytes that remain and the rounds that did not shrink, from which the target decides
//! when to ask for the seal.
//!
//! The delta phase also sends the events of the shard's change feed, by version. They never change, so they
//! need no change-log entries. They belong to the rounds, so the write throttle and the seal account for
//! them.
//!
//! The source keeps no state between requests, so any replica that has applied the move's config may build
//! the next chunk from its own rows. A lagging replica is safe: every row that changes during the move has a
//! change-log entry, and the copy ends only when a replica that has applied the seal finds no entry beyond
//! the cursor. If a lagging replica sends an old value, the row's latest entry is still ahead of the cursor.
//! A replica refuses only a cursor that is ahead of its own change log, because it would report that nothing
//! remains and cause a premature seal.

use bytes::Bytes;
use flotilla_types::engine::KvPairs;
use flotilla_types::limits::{CHUNK_BYTES, VALUE_BYTES_MAX};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{ConfigNum, EngineError, Reader, ShardId, Wire};

use crate::api::feed::Event;
use crate::api::{
    Chunk, FinalShardState, ROUNDS_SEALED, Row, RowKind, TransferCursor, TransferPhase, TransferReply,
};
use crate::feed::read_events;
use crate::moves::SourcePosition;
use crate::rows::{KEY_SPACE_PREFIX_BYTES, KeySpace, RowKey, ShardPrefix};
use crate::state::{BePulling, ShardState};
use crate::state_machine::ShardKv;
use crate::values::{ChangeRow, DataRow, SessionRow, or_corrupt};

/// The encoding overhead of one row in a chunk.
const ROW_OVERHEAD_BYTES: usize = 12;
/// The size above which installing a chunk row by row takes longer than the Raft commit of one more chunk.
const LARGE_CHUNK_BYTES: usize = 64 * 1024;
/// The maximum size of the chunk in which the data rows end. That chunk cannot be sideloaded, although the
/// target requested a size meant for an SST. The target applies it row by row, while the other shards of its
/// group wait.
const MIXED_CHUNK_BYTES: usize = 256 * 1024;
/// The backlog, in changes, above which the copy counts as far behind even if its last round was small. Each
/// write makes two changes: one to its key and one to its session.
const FAR_BEHIND_CHANGES: u64 = 2048;
/// The largest backlog that is fetched by point reads. A scan first writes the engine's write cache back to
/// RocksDB, which takes as long as a commit and would lengthen the handoff.
const POINT_READ_CHANGES_MAX: u64 = 1024;
/// The backlog above which a seal request is ignored. The target decided to seal when little remained, and
/// must have stalled since.
const STALE_SEAL_CHANGES: u64 = 8 * FAR_BEHIND_CHANGES;

/// The fields of a `Query::Transfer`.
pub(crate) struct TransferRequest {
    pub(crate) shard: ShardId,
    pub(crate) config: ConfigNum,
    pub(crate) cursor: Option<TransferCursor>,
    pub(crate) seal: bool,
    pub(crate) bytes_max: usize,
}

impl ShardKv {
    pub(crate) fn transfer(
        &self,
        rows: &dyn Reader,
        request: TransferRequest,
    ) -> Result<TransferReply, EngineError> {
        let moving = match self.source_position(request.shard, request.config) {
            _ if self.group.lost_quorum => return Ok(TransferReply::NotReady),
            SourcePosition::NotStarted => return Ok(TransferReply::NotReady),
            SourcePosition::Ended => return Ok(TransferReply::OutDated),
            SourcePosition::InProgress(moving) => moving,
        };
        let cursor = request.cursor.unwrap_or_default();
        if cursor.phase() == TransferPhase::Delta {
            if cursor.counter > moving.last_change {
                return Ok(TransferReply::NotReady);
            }
            if request.seal && !moving.sealed && !self.is_seal_request_stale(&moving, &cursor) {
                return Ok(TransferReply::NeedsSeal);
            }
        }
        let state = self.state(request.shard);
        let builder = ChunkBuilder {
            rows,
            prefix: state.prefix(request.shard),
            state,
            moving,
            chunk_rows: Vec::new(),
            events: Vec::new(),
            bytes: 0,
            bytes_max: request.bytes_max.min(VALUE_BYTES_MAX),
            seal_threshold_bytes: self.options.limits.seal_threshold_bytes,
        };
        let mut chunk =
            Chunk { shard: request.shard.get(), config: request.config.get(), ..builder.build(cursor)? };
        if let Some(last) = &mut chunk.last {
            self.export_txns(request.shard, last);
            // Large intents and a large row would not fit into one message. The next chunk has no rows.
            let bytes = last.bytes_len();
            if bytes > CHUNK_BYTES && !(chunk.rows.is_empty() && chunk.events.is_empty()) {
                chunk.last = None;
                chunk.remaining_bytes = bytes as u64;
            }
        }
        Ok(TransferReply::Chunk(chunk))
    }

    /// Returns whether a seal would make writers wait for a large backlog, although the copy can catch up.
    fn is_seal_request_stale(&self, moving: &BePulling, cursor: &TransferCursor) -> bool {
        moving.last_change - cursor.counter > STALE_SEAL_CHANGES
            && cursor.rounds < self.options.limits.delta_rounds_max
    }

    /// Returns whether the chunk at `cursor` needs only a few point reads of recently written rows.
    pub(crate) fn is_nearly_caught_up(
        &self,
        shard: ShardId,
        config: ConfigNum,
        cursor: &TransferCursor,
    ) -> bool {
        is_round_over(cursor)
            && matches!(
                self.source_position(shard, config),
                SourcePosition::InProgress(moving) if can_use_point_reads(&moving, cursor)
            )
            && event_backlog(self.state(shard), cursor) <= POINT_READ_CHANGES_MAX
    }
}

fn is_round_over(cursor: &TransferCursor) -> bool {
    cursor.counter >= cursor.round_until && cursor.event >= cursor.round_until_event
}

/// Returns the number of events that remain to be copied after `cursor`.
fn event_backlog(state: &ShardState, cursor: &TransferCursor) -> u64 {
    state.counter.saturating_sub(cursor.event.max(state.retained()))
}

fn can_use_point_reads(moving: &BePulling, cursor: &TransferCursor) -> bool {
    cursor.phase() == TransferPhase::Delta
        && moving.last_change.saturating_sub(cursor.counter) <= POINT_READ_CHANGES_MAX
}

/// Builds one chunk.
struct ChunkBuilder<'r> {
    rows: &'r dyn Reader,
    prefix: ShardPrefix,
    state: &'r ShardState,
    moving: BePulling,
    chunk_rows: Vec<Row>,
    events: Vec<Event>,
    bytes: usize,
    bytes_max: usize,
    /// The target asks for the seal once no more than this remains.
    seal_threshold_bytes: u64,
}

impl<'r> ChunkBuilder<'r> {
    // Adds rows, phase after phase, until the chunk is full or nothing remains.
    fn build(mut self, cursor: TransferCursor) -> Result<Chunk, EngineError> {
        let mut next = cursor.clone();
        if next.phase() == TransferPhase::Rows && self.add_base_phase(RowKind::Data, &mut next)? {
            self.bytes_max = self.bytes_max.min(MIXED_CHUNK_BYTES);
            let phase = TransferPhase::Sessions.into();
            next = TransferCursor { phase, counter: next.counter, ..TransferCursor::default() };
        }
        if next.phase() == TransferPhase::Sessions && self.add_base_phase(RowKind::Session, &mut next)? {
            let phase = TransferPhase::Delta.into();
            let counter = self.moving.base_change;
            next = TransferCursor { phase, counter, rounds: 1, ..TransferCursor::default() };
        }
        if next.phase() != TransferPhase::Delta {
            let remaining = self.estimate_base_remaining(next.counter);
            return Ok(self.finish(cursor, next, remaining, None));
        }
        let remaining = self.add_delta_phase(&mut next)?;
        // `ROUNDS_SEALED` tells the target that the shard is sealed. From then on it asks for the final
        // chunk, however much remains, and no longer redirects clients to the source.
        if self.moving.sealed {
            next.rounds = ROUNDS_SEALED;
        }
        let last = (self.moving.sealed && remaining == 0).then(|| Box::new(self.final_state()));
        let remaining = remaining.max(self.expected_backlog());
        Ok(self.finish(cursor, next, remaining, last))
    }

    // Adds the rows of one kind from the cursor on, and moves it past them. Returns whether none is left.
    fn add_base_phase(&mut self, kind: RowKind, next: &mut TransferCursor) -> Result<bool, EngineError> {
        let before = self.bytes;
        let resume_key = self.add_base_rows(kind, &next.key)?;
        next.counter = next.counter.saturating_add((self.bytes - before) as u64);
        let Some(key) = resume_key else { return Ok(true) };
        next.key = key;
        Ok(false)
    }

    // Adds the changed rows and the events after the cursor, and moves it past them. Returns an estimate of
    // the bytes that remain.
    fn add_delta_phase(&mut self, next: &mut TransferCursor) -> Result<u64, EngineError> {
        // No later state of the shard needs the events that this replica has discarded or never had.
        next.event = next.event.max(self.state.retained());
        self.begin_round(next);
        // The events of the next round come last, or busy writers could keep this round from ever ending.
        self.add_events(next.round_until_event, next)?;
        let rows_remaining = self.add_delta_rows(next)?;
        let events_remaining = self.add_events(self.state.counter, next)?;
        Ok(rows_remaining.saturating_add(events_remaining))
    }

    // Estimates what writers will change while this chunk is installed, so that the seal follows a small
    // chunk. The largest row and event are left out: otherwise one large value that is rewritten constantly
    // would prevent the seal.
    fn expected_backlog(&self) -> u64 {
        let largest = self.chunk_rows.iter().map(|row| row_size(&row.key, row.value.as_ref())).max();
        let largest_event = self.events.iter().map(Event::size).max();
        let bytes = self.bytes - largest.unwrap_or(0) - largest_event.unwrap_or(0);
        if !self.moving.sealed && bytes > LARGE_CHUNK_BYTES { bytes as u64 } else { 0 }
    }

    // Adds the rows of one kind, starting at `key`. Returns the first key that did not fit.
    fn add_base_rows(&mut self, kind: RowKind, key: &Bytes) -> Result<Option<Bytes>, EngineError> {
        let key_space = key_space_of(kind);
        let rows = self.rows;
        for row in rows.scan(&self.prefix.key(key_space, &[key]), &self.prefix.key_space_end(key_space)) {
            let (key, value) = row?;
            let key = key.slice(KEY_SPACE_PREFIX_BYTES..);
            if !self.fits(&key, Some(&value)) {
                return Ok(Some(key));
            }
            self.add(kind, key, Some(value));
        }
        Ok(if kind == RowKind::Data { self.defer_last_row() } else { None })
    }

    // A chunk can be sideloaded only if its next cursor is still in the data rows. A large chunk therefore
    // leaves the shard's last data row to the next chunk. Returns that row's key.
    fn defer_last_row(&mut self) -> Option<Bytes> {
        let last = self.chunk_rows.last()?;
        let bytes_without_last = self.bytes - row_size(&last.key, last.value.as_ref());
        if bytes_without_last <= LARGE_CHUNK_BYTES {
            return None;
        }
        self.bytes = bytes_without_last;
        self.chunk_rows.pop().map(|row| row.key)
    }

    // Starts the next round if the cursor has passed every change that existed when the current one began.
    //
    // `rounds` counts the rounds that were not at least a quarter smaller than their predecessor, which means
    // that the copy is not catching up with the writers. The first round has no predecessor to compare with.
    //
    // A round of at most `seal_threshold_bytes` is small enough for the handoff and need not shrink. That
    // exemption does not apply if the chunk size itself is no larger than the threshold, or if the backlog is
    // large. In the latter case the round was small only because writers changed its rows again, which moved
    // their entries to the next round.
    fn begin_round(&self, next: &mut TransferCursor) {
        if !is_round_over(next) {
            return;
        }
        let sent = next.round_bytes;
        let before = next.previous_round_bytes;
        let is_small = sent <= self.seal_threshold_bytes && !self.is_far_behind(next);
        let fits_handoff = is_small && self.bytes_max as u64 > self.seal_threshold_bytes;
        let is_stalled = before > 0 && !fits_handoff && sent >= before - before / 4;
        next.rounds = next.rounds.saturating_add(u32::from(is_stalled));
        next.round_until = self.moving.last_change;
        next.round_until_event = self.state.counter;
        next.round_bytes = 0;
        next.previous_round_bytes = sent;
    }

    // Adds the current values of the rows that changed after the cursor, and moves the cursor exactly past
    // them. Returns the number of bytes that remain.
    fn add_delta_rows(&mut self, next: &mut TransferCursor) -> Result<u64, EngineError> {
        let mut changes = self.changes_after(next);
        while let Some(row) = changes.next() {
            let (number, change) = decode_change(row?)?;
            let value = self.current_value(&change)?;
            if !self.fits(&change.key, value.as_ref()) {
                return self.estimate_delta_remaining(number, &change, changes);
            }
            // Changes beyond the end of the round do not count towards its size.
            if number <= next.round_until {
                next.round_bytes =
                    next.round_bytes.saturating_add(row_size(&change.key, value.as_ref()) as u64);
            }
            self.add(change.kind, change.key, value);
            next.counter = number;
        }
        Ok(0)
    }

    // Adds the events after the cursor up to version `until`, and moves the cursor exactly past them. Returns
    // an estimate of the bytes that remain, which is 0 only if no event does.
    fn add_events(&mut self, until: u64, next: &mut TransferCursor) -> Result<u64, EngineError> {
        let use_point_reads = event_backlog(self.state, next) <= POINT_READ_CHANGES_MAX;
        let positions = next.event..until.min(self.state.counter);
        for event in read_events(self.rows, self.prefix, positions, use_point_reads) {
            let mut event = event?;
            let version = event.version;
            let bytes = event.size();
            if !self.has_space(bytes) {
                let average = self.state.feed_bytes() / (self.state.counter - self.state.retained());
                return Ok(average.saturating_mul(self.state.counter - version).saturating_add(bytes as u64));
            }
            if version <= next.round_until_event {
                next.round_bytes = next.round_bytes.saturating_add(bytes as u64);
            }
            if mutants::is_injected(Mutant::EventsNotMoved) {
                event = Event { version, ..Event::default() };
            }
            self.bytes += bytes;
            self.events.push(event);
            next.event = version;
        }
        Ok(0)
    }

    // Returns the change-log entries after the cursor, in order.
    fn changes_after(&self, cursor: &TransferCursor) -> KvPairs<'r> {
        let rows = self.rows;
        let prefix = self.prefix;
        let key_after =
            move |number: u64| RowKey::Change { prefix, number: number.saturating_add(1) }.encode();
        if !can_use_point_reads(&self.moving, cursor) {
            return rows.scan(&key_after(cursor.counter), &prefix.key_space_end(KeySpace::Change));
        }
        Box::new((cursor.counter..self.moving.last_change).map(key_after).filter_map(move |key| {
            rows.get(&key).map(|found| found.map(|value| (key.into(), value))).transpose()
        }))
    }

    // Estimates the bytes of this change and all later ones. It is exact up to the seal threshold, and
    // extrapolated beyond it.
    fn estimate_delta_remaining(
        &self,
        first: u64,
        change: &ChangeRow,
        more: KvPairs<'_>,
    ) -> Result<u64, EngineError> {
        let mut seen = first;
        let mut bytes = u64::from(change.bytes).max(1);
        for row in more {
            if bytes > self.seal_threshold_bytes {
                let all = u128::from(bytes) * u128::from(self.moving.last_change.saturating_sub(first) + 1);
                return Ok(u64::try_from(all / u128::from(seen - first + 1)).unwrap_or(u64::MAX).max(bytes));
            }
            let (number, change) = decode_change(row?)?;
            seen = number;
            bytes = bytes.saturating_add(u64::from(change.bytes));
        }
        Ok(bytes)
    }

    fn is_far_behind(&self, cursor: &TransferCursor) -> bool {
        !self.moving.sealed && self.moving.last_change.saturating_sub(cursor.counter) > FAR_BEHIND_CHANGES
    }

    fn current_value(&self, change: &ChangeRow) -> Result<Option<Bytes>, EngineError> {
        self.rows.get(&self.prefix.key(key_space_of(change.kind), &[&change.key]))
    }

    fn fits(&self, key: &Bytes, value: Option<&Bytes>) -> bool {
        self.has_space(row_size(key, value))
    }

    // The first row or event always fits, however large it is.
    fn has_space(&self, bytes: usize) -> bool {
        self.bytes == 0 || self.bytes + bytes <= self.bytes_max
    }

    fn add(&mut self, kind: RowKind, key: Bytes, value: Option<Bytes>) {
        if kind == RowKind::Session && mutants::is_injected(Mutant::SessionsNotMoved)
            || value.is_none() && mutants::is_injected(Mutant::TombstonesNotMoved)
        {
            return;
        }
        self.bytes += row_size(&key, value.as_ref());
        self.chunk_rows.push(Row { kind: kind.into(), key, value });
    }

    // Estimates what the base phase has left after `sent` bytes. Never returns 0, which would mean that the
    // copy has caught up.
    fn estimate_base_remaining(&self, sent: u64) -> u64 {
        let per_key = (ROW_OVERHEAD_BYTES + DataRow::HEADER_BYTES) as u64;
        let per_session = (ROW_OVERHEAD_BYTES + SessionRow::TYPICAL_BYTES) as u64;
        let rows = self.state.bytes + self.state.keys * per_key + self.state.reply_bytes();
        (rows + self.state.sessions * per_session)
            .saturating_add(self.state.feed_bytes())
            .saturating_sub(sent)
            .max(1)
    }

    fn final_state(&self) -> FinalShardState {
        FinalShardState {
            counter: self.state.counter,
            time_ms: self.state.time_ms,
            floor_ms: self.state.floor_ms,
            clock: Some(self.state.clock.clone()),
            feed: self.state.feed.as_deref().copied(),
            ..FinalShardState::default()
        }
    }

    fn finish(
        self,
        cursor: TransferCursor,
        next: TransferCursor,
        remaining_bytes: u64,
        last: Option<Box<FinalShardState>>,
    ) -> Chunk {
        Chunk {
            cursor: Some(cursor),
            next: Some(next),
            rows: self.chunk_rows,
            events: self.events,
            last,
            remaining_bytes,
            ..Chunk::default()
        }
    }
}

fn key_space_of(kind: RowKind) -> KeySpace {
    match kind {
        RowKind::Data => KeySpace::Data,
        RowKind::Session => KeySpace::Session,
    }
}

/// Returns the size of a row in a chunk.
pub(crate) fn row_size(key: &Bytes, value: Option<&Bytes>) -> usize {
    ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

fn decode_change((key, value): (Bytes, Bytes)) -> Result<(u64, ChangeRow), EngineError> {
    let Some(RowKey::Change { number, .. }) = RowKey::decode(&key) else {
        return Err(EngineError::corrupt("cannot decode the key of a change-log entry"));
    };
    Ok((number, or_corrupt(ChangeRow::decode(&value), "change-log")?))
}
