//! The target group's side of a move: installs chunks until the final one makes the shard serve.
//!
//! A chunk is installed only if it starts exactly at the shard's cursor, so each is installed once and in
//! order.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{ConfigNum, EngineError, GroupId, IndexedWriteBatch, ShardId, shard_of_key};

use crate::api::feed::Event;
use crate::api::{Chunk, Code, FinalShardState, Reply, Row, RowKind, TransferCursor, TransferPhase};
use crate::feed::check_moved_events;
use crate::idempotency::decode_record;
use crate::rows::{IdempotencyId, RowKey};
use crate::session::decode_session;
use crate::sideload::NewRow;
use crate::state::{Phase, Pulling, Serving};
use crate::state_machine::ShardKv;
use crate::transfer::row_size;
use crate::txn::check_moved_txns;
use crate::validate::check_key;
use crate::values::{DataRow, SessionRow};
use crate::write_batch::{SessionId, ShardWriteBatch};

/// The row count from which a chunk counts as blocking: looking up this many rows on disk takes longer than a
/// Raft commit.
const BLOCKING_ROWS_MIN: usize = 32;

/// A validated and decoded row of a chunk. A value of `None` is a tombstone.
enum CheckedRow {
    /// A data row of the base phase at or past the cursor. Its key cannot exist here yet, so installing it
    /// needs no lookup. The fields are the key, the decoded row and the encoded row.
    New(Bytes, DataRow, Bytes),
    Data(Bytes, Option<DataRow>),
    Session(SessionId, Option<SessionRow>),
    Idempotency(IdempotencyId, Option<SessionRow>),
}

impl ShardKv {
    pub(crate) fn insert_shards(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        chunk: Chunk,
    ) -> Result<Reply, EngineError> {
        let shard = ShardId(chunk.shard);
        let config = ConfigNum(chunk.config);
        let Some(pulling) = self.pulling_at(shard, config, chunk.cursor.as_ref()) else {
            return Ok(Reply::ok());
        };
        let checked_rows = match validate_chunk(&chunk, self.options.shards) {
            Ok(checked_rows) => checked_rows,
            Err(reason) => {
                let message = format!(
                    "invalid chunk of shard {shard} at config {config}: {reason}; nothing was installed"
                );
                return Ok(Reply::refused(Code::Invalid, message));
            }
        };
        let bytes = match &chunk.sideloaded {
            Some(sideloaded) => sideloaded.chunk_bytes,
            None => chunk.rows.iter().map(|row| row_size(&row.key, row.value.as_ref()) as u64).sum(),
        };
        let bytes = bytes.saturating_add(chunk.events.iter().map(Event::size).sum::<usize>() as u64);
        let mut batch = self.shard_batch(rows, shard);
        match &chunk.sideloaded {
            Some(sideloaded) => batch.accept_sideloaded(sideloaded)?,
            None => checked_rows.into_iter().try_for_each(|checked_row| batch.install(checked_row))?,
        }
        if ends_data_rows(&chunk) {
            batch.wait_for_ingest()?;
        }
        batch.install_events(&chunk.events);
        if let Some(last) = &chunk.last {
            batch.install_feed(last.feed, batch.state.counter.max(last.counter));
            self.import_txns(&mut batch, last);
        }
        let copied_events = batch.take_copied_events();
        let mut state = batch.state;
        let from = GroupId(pulling.from);
        let Some(last) = chunk.last else {
            state.phase = Some(Phase::Pulling(Pulling {
                cursor: chunk.next,
                bytes_done: pulling.bytes_done.saturating_add(bytes),
                bytes_remaining: chunk.remaining_bytes,
                events_after: copied_events.start,
                events_through: copied_events.end,
                ..pulling
            }));
            self.store_shard(rows, shard, state);
            return Ok(Reply::ok());
        };
        start_serving(&mut state, *last);
        self.store_shard(rows, shard, state);
        rows.put(RowKey::PendingSourceGc { config, shard }.encode(), from.get().to_be_bytes().to_vec());
        Arc::make_mut(&mut self.pending_source_gcs).insert((config, shard), from);
        self.resume_reconfiguration(rows, shard, config);
        Ok(Reply::ok())
    }

    // Returns the state of the move if the shard is being pulled at exactly this config and cursor.
    pub(crate) fn pulling_at(
        &self,
        shard: ShardId,
        config: ConfigNum,
        cursor: Option<&TransferCursor>,
    ) -> Option<Pulling> {
        let state = self.shards.get(shard)?;
        if mutants::is_injected(Mutant::InstallTwice)
            && state.is_serving()
            && state.acquired_config == config.get()
        {
            return Some(Pulling::default());
        }
        let Some(Phase::Pulling(pulling)) = &state.phase else { return None };
        let start = TransferCursor::default();
        let current = pulling.cursor.as_ref().unwrap_or(&start);
        let requested = cursor.unwrap_or(&start);
        let is_match = current == requested || mutants::is_injected(Mutant::InstallTwice);
        (state.acquired_config == config.get() && is_match).then(|| pulling.clone())
    }
}

fn is_copying_data_rows(cursor: Option<&TransferCursor>) -> bool {
    cursor.is_some_and(|cursor| cursor.phase() == TransferPhase::Rows)
}

fn ends_data_rows(chunk: &Chunk) -> bool {
    is_copying_data_rows(chunk.cursor.as_ref()) && !is_copying_data_rows(chunk.next.as_ref())
}

/// Returns whether installing `chunk` may block: it looks up many existing rows, or it waits for the SSTs of
/// earlier chunks to be ingested.
pub(crate) fn may_block(chunk: &Chunk) -> bool {
    ends_data_rows(chunk)
        || !is_copying_data_rows(chunk.next.as_ref()) && chunk.rows.len() >= BLOCKING_ROWS_MIN
}

// Pulling -> Serving. The counter, time and floor only grow, so that no version is issued twice, no expired
// key reappears, and no forgotten retry looks new.
fn start_serving(state: &mut crate::state::ShardState, last: FinalShardState) {
    if !mutants::is_injected(Mutant::CounterNotMoved) {
        state.counter = state.counter.max(last.counter);
    }
    let clock = last.clock.unwrap_or_default();
    if clock.resets != state.clock.resets {
        // This group's values are from an earlier stay of the shard, and a clock reset has superseded them.
        state.time_ms = 0;
        state.floor_ms = 0;
    }
    state.clock = clock;
    state.time_ms = state.time_ms.max(last.time_ms);
    // The source may have removed any row that has expired so far.
    state.reset_deadline_bounds(Some(state.time_ms));
    state.floor_ms = state.floor_ms.max(last.floor_ms);
    state.moved_to = 0;
    state.phase = Some(Phase::Serving(Serving {}));
}

// Checks what the shard's invariants depend on. Corruption in transit is already covered by checksums.
fn validate_chunk(chunk: &Chunk, shards: u32) -> Result<Vec<CheckedRow>, &'static str> {
    check_moved_events(chunk)?;
    let cursor = chunk.cursor.clone().unwrap_or_default();
    let mut new_keys_from = (cursor.phase() == TransferPhase::Rows).then_some(cursor.key);
    let mut checked_rows = Vec::with_capacity(chunk.rows.len());
    for row in &chunk.rows {
        checked_rows.push(match RowKind::try_from(row.kind) {
            Ok(RowKind::Data) => check_data_row(row, chunk.shard, shards, &mut new_keys_from)?,
            Ok(RowKind::Session) => {
                new_keys_from = None;
                let key = &row.key;
                let value = row.value.as_ref();
                let session = decode_session(key, value).map(|(id, row)| CheckedRow::Session(id, row));
                let record = || decode_record(key, value).map(|(id, row)| CheckedRow::Idempotency(id, row));
                session.or_else(record).ok_or("cannot decode a session row")?
            }
            Err(_) => return Err("unknown row kind (this node may need an upgrade)"),
        });
    }
    match (&chunk.next, &chunk.last) {
        (None, None) => Err("it has no next cursor and is not the final chunk"),
        (Some(next), None) if moves_backwards(&chunk.cursor.clone().unwrap_or_default(), next) => {
            Err("its next cursor is invalid or precedes its start cursor")
        }
        (Some(next), None) if is_behind_rows(next, checked_rows.last()) => {
            Err("its next cursor is not past its last row")
        }
        (_, Some(last)) => check_moved_txns(last, chunk.shard, shards).map(|()| checked_rows),
        _ => Ok(checked_rows),
    }
}

/// Returns the rows of `chunk` if it is valid and contains only new data rows, so that it can be sideloaded.
pub(crate) fn new_data_rows(chunk: &Chunk, shards: u32) -> Option<Vec<NewRow>> {
    let new = |checked_row| match checked_row {
        CheckedRow::New(key, row, stored) => Some((key, row, stored)),
        CheckedRow::Data(..) | CheckedRow::Session(..) | CheckedRow::Idempotency(..) => None,
    };
    validate_chunk(chunk, shards).ok()?.into_iter().map(new).collect()
}

// `new_keys_from` is the smallest key that is known not to exist at the target, or `None` if no key is known
// to be new.
fn check_data_row(
    row: &Row,
    shard: u32,
    shards: u32,
    new_keys_from: &mut Option<Bytes>,
) -> Result<CheckedRow, &'static str> {
    if check_key(&row.key).is_err() || shard_of_key(&row.key, shards).get() != shard {
        return Err("a key is invalid or belongs to another shard");
    }
    let Some(value) = &row.value else {
        *new_keys_from = None;
        return Ok(CheckedRow::Data(row.key.clone(), None));
    };
    let data = DataRow::decode(value).ok_or("cannot decode a data row")?;
    let is_new = new_keys_from.as_ref().is_some_and(|from| from.is_empty() || *from <= row.key);
    if is_new {
        // The next new key must be greater. Appending a zero byte gives this key's immediate successor.
        *new_keys_from = Some([&row.key[..], &[0]].concat().into());
        return Ok(CheckedRow::New(row.key.clone(), data, value.clone()));
    }
    *new_keys_from = None;
    Ok(CheckedRow::Data(row.key.clone(), Some(data)))
}

fn moves_backwards(cursor: &TransferCursor, next: &TransferCursor) -> bool {
    let is_known = TransferPhase::try_from(next.phase).is_ok();
    !is_known || next.phase < cursor.phase || (next.phase == cursor.phase && next.key < cursor.key)
}

// Returns whether `next` fails to move past the chunk's rows. `CheckedRow::New` relies on the target having
// no data row at or past the cursor while data rows are being copied.
fn is_behind_rows(next: &TransferCursor, last: Option<&CheckedRow>) -> bool {
    next.phase() == TransferPhase::Rows
        && match last {
            Some(CheckedRow::New(key, ..)) => next.key <= key,
            Some(_) => true,
            None => false,
        }
}

impl ShardWriteBatch<'_, '_> {
    fn install(&mut self, checked_row: CheckedRow) -> Result<(), EngineError> {
        match checked_row {
            CheckedRow::New(key, row, stored) => {
                self.set_encoded_data(&key, self.locate_new(&key), Some((&row, stored)))
            }
            CheckedRow::Data(key, row) => {
                let location = self.locate(&key)?;
                self.set_data(&key, location, row.as_ref());
            }
            CheckedRow::Idempotency(id, row) => self.set_idempotency_record(id, row.as_ref())?,
            CheckedRow::Session(session_id, row) => {
                let before = self.session(session_id)?;
                self.set_session(session_id, before.as_ref(), row.as_ref());
            }
        }
        Ok(())
    }
}
