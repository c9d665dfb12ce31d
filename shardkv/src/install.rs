//! The target group's side of a move: installs chunks until the final one makes the shard serve.
//!
//! A chunk is installed only if it starts exactly at the shard's cursor, so each is installed once and in
//! order.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::mutants::{self, Bug};
use flotilla_types::{ConfigNum, EngineError, GroupId, ShardId, Txn, shard_of_key};

use crate::api::{Chunk, Code, Last, Reply, Row, RowKind, TransferCursor, TransferPhase};
use crate::bulk::NewRow;
use crate::check::check_key;
use crate::kv::{ShardKv, done};
use crate::rows::RowKey;
use crate::session::decode_session;
use crate::shard_txn::{Lane, ShardTxn};
use crate::state::{Phase, Pulling, Serving};
use crate::transfer::size;
use crate::values::{DataRow, SessionRow};

/// To look for so many rows on a disk takes longer than a commit.
const HEAVY_ROWS: usize = 32;

/// A row of a chunk that has been checked.
enum CheckedRow {
    /// A data row that this incarnation cannot have yet: it comes from the base copy, in key order.
    /// With its stored bytes.
    Fresh(Bytes, DataRow, Bytes),
    Data(Bytes, Option<DataRow>),
    Session(Lane, Option<SessionRow>),
}

impl ShardKv {
    pub(crate) fn insert_shards(&mut self, rows: &mut Txn<'_>, chunk: Chunk) -> Result<Reply, EngineError> {
        let (shard, config) = (ShardId(chunk.shard), ConfigNum(chunk.config));
        let Some(pulling) = self.pulling_at(shard, config, chunk.cursor.as_ref()) else { return Ok(done()) };
        let checked_rows = match check(&chunk, self.options.shards) {
            Ok(checked_rows) => checked_rows,
            Err(what) => {
                let message = format!(
                    "chunk of shard {shard} at configuration {config}: {what}; nothing was installed"
                );
                return Ok(Reply::refused(Code::Invalid, message));
            }
        };
        let bytes = match &chunk.bulk {
            Some(bulk) => bulk.chunk_bytes,
            None => chunk.rows.iter().map(|row| size(&row.key, row.value.as_ref()) as u64).sum(),
        };
        let mut txn = self.begin(rows, shard);
        match &chunk.bulk {
            Some(bulk) => txn.take_bulk(bulk)?,
            None => checked_rows.into_iter().try_for_each(|checked| txn.install(checked))?,
        }
        if ends_rows(&chunk) {
            txn.end_bulk()?;
        }
        let mut state = txn.state;
        let from = GroupId(pulling.from);
        let Some(last) = chunk.last else {
            state.phase = Some(Phase::Pulling(Pulling {
                cursor: chunk.next,
                bytes_done: pulling.bytes_done.saturating_add(bytes),
                bytes_remaining: chunk.remaining_bytes,
                ..pulling
            }));
            self.store(rows, shard, state);
            return Ok(done());
        };
        start_serving(&mut state, last);
        self.store(rows, shard, state);
        self.add_pending_source_gc(rows, config, shard, from);
        self.advance(rows, shard, config);
        Ok(done())
    }

    // The move this chunk continues, if the shard stands exactly there.
    pub(crate) fn pulling_at(
        &self,
        shard: ShardId,
        config: ConfigNum,
        cursor: Option<&TransferCursor>,
    ) -> Option<Pulling> {
        let state = self.shards.get(shard)?;
        if mutants::is(Bug::InstallTwice) && state.serves() && state.acquired == config.get() {
            return Some(Pulling::default());
        }
        let Some(Phase::Pulling(pulling)) = &state.phase else { return None };
        let start = TransferCursor::default();
        let (here, there) = (pulling.cursor.as_ref().unwrap_or(&start), cursor.unwrap_or(&start));
        let fits = here == there || mutants::is(Bug::InstallTwice);
        (state.acquired == config.get() && fits).then(|| pulling.clone())
    }

    fn add_pending_source_gc(
        &mut self,
        rows: &mut Txn<'_>,
        config: ConfigNum,
        shard: ShardId,
        from: GroupId,
    ) {
        rows.put(RowKey::PendingSourceGc { config, shard }.encode(), from.get().to_be_bytes().to_vec());
        Arc::make_mut(&mut self.pending_source_gcs).insert((config, shard), from);
    }
}

fn is_in_rows(cursor: Option<&TransferCursor>) -> bool {
    cursor.is_some_and(|cursor| cursor.phase() == TransferPhase::Rows)
}

fn ends_rows(chunk: &Chunk) -> bool {
    is_in_rows(chunk.cursor.as_ref()) && !is_in_rows(chunk.next.as_ref())
}

/// Whether installing a chunk looks for many rows that it replaces, or waits for the tables that came before
/// it.
pub(crate) fn is_heavy(chunk: &Chunk) -> bool {
    ends_rows(chunk) || !is_in_rows(chunk.next.as_ref()) && chunk.rows.len() >= HEAVY_ROWS
}

// Pulling -> Serving. The counter, time and floor only grow, so that no version is issued twice, no expired
// key reappears, and no forgotten retry looks new.
fn start_serving(state: &mut crate::state::ShardState, last: Last) {
    if !mutants::is(Bug::CounterNotMoved) {
        state.counter = state.counter.max(last.counter);
    }
    state.time_ms = state.time_ms.max(last.time_ms);
    state.floor_ms = state.floor_ms.max(last.floor_ms);
    state.handed_to = 0;
    state.phase = Some(Phase::Serving(Serving {}));
}

// A chunk comes from another group through checksums; what is checked here is what the state relies on.
fn check(chunk: &Chunk, shards: u32) -> Result<Vec<CheckedRow>, &'static str> {
    let cursor = chunk.cursor.clone().unwrap_or_default();
    let mut base = (cursor.phase() == TransferPhase::Rows).then_some(cursor.key);
    let mut checked_rows = Vec::with_capacity(chunk.rows.len());
    for row in &chunk.rows {
        checked_rows.push(match RowKind::try_from(row.kind) {
            Ok(RowKind::Data) => check_data_row(row, chunk.shard, shards, &mut base)?,
            Ok(RowKind::Session) => {
                base = None;
                let (lane, row) =
                    decode_session(&row.key, row.value.as_ref()).ok_or("a session row does not decode")?;
                CheckedRow::Session(lane, row)
            }
            Err(_) => return Err("a row of an unknown kind: this node may be too old for it"),
        });
    }
    match (&chunk.next, &chunk.last) {
        (None, None) => Err("neither a next cursor nor the end"),
        (Some(next), None) if turns_back(&chunk.cursor.clone().unwrap_or_default(), next) => {
            Err("the next cursor is before the present one")
        }
        (Some(next), None) if stays_behind(next, checked_rows.last()) => {
            Err("the next cursor is not past the rows")
        }
        _ => Ok(checked_rows),
    }
}

/// The rows of a chunk, if it can be installed and brings nothing but new data rows.
pub(crate) fn all_new(chunk: &Chunk, shards: u32) -> Option<Vec<NewRow>> {
    let new = |checked| match checked {
        CheckedRow::Fresh(key, row, stored) => Some((key, row, stored)),
        CheckedRow::Data(..) | CheckedRow::Session(..) => None,
    };
    check(chunk, shards).ok()?.into_iter().map(new).collect()
}

fn check_data_row(
    row: &Row,
    shard: u32,
    shards: u32,
    base: &mut Option<Bytes>,
) -> Result<CheckedRow, &'static str> {
    if check_key(&row.key).is_err() || shard_of_key(&row.key, shards).get() != shard {
        return Err("a key that is not of this shard");
    }
    let Some(value) = &row.value else {
        *base = None;
        return Ok(CheckedRow::Data(row.key.clone(), None));
    };
    let data = DataRow::decode(value).ok_or("a data row does not decode")?;
    let is_fresh = base.as_ref().is_some_and(|from| from.is_empty() || *from <= row.key);
    if is_fresh {
        // The next one must be greater: the key with a zero byte behind it is the least such.
        *base = Some([&row.key[..], &[0]].concat().into());
        return Ok(CheckedRow::Fresh(row.key.clone(), data, value.clone()));
    }
    *base = None;
    Ok(CheckedRow::Data(row.key.clone(), Some(data)))
}

fn turns_back(cursor: &TransferCursor, next: &TransferCursor) -> bool {
    let is_known = TransferPhase::try_from(next.phase).is_ok();
    !is_known || next.phase < cursor.phase || (next.phase == cursor.phase && next.key < cursor.key)
}

// In the base copy of data rows, whatever is at or past the cursor is not here yet: `Fresh` rests on that.
fn stays_behind(next: &TransferCursor, last: Option<&CheckedRow>) -> bool {
    next.phase() == TransferPhase::Rows
        && match last {
            Some(CheckedRow::Fresh(key, ..)) => next.key <= key,
            Some(_) => true,
            None => false,
        }
}

impl ShardTxn<'_, '_> {
    fn install(&mut self, checked: CheckedRow) -> Result<(), EngineError> {
        match checked {
            CheckedRow::Fresh(key, row, stored) => {
                self.set_stored(&key, self.vacant(&key), Some((&row, stored)))
            }
            CheckedRow::Data(key, row) => {
                let place = self.place(&key)?;
                self.set_data(&key, place, row.as_ref());
            }
            CheckedRow::Session(lane, row) => {
                let before = self.session(lane)?;
                self.set_session(lane, before.as_ref(), row.as_ref());
            }
        }
        Ok(())
    }
}
