//! Session lookup and eviction: applies each write at most once, with bounded storage. The crate
//! documentation explains the protocol.
//!
//! A session row whose `issued_at_ms` is at or below the shard's session floor is treated as absent, even if
//! it is still stored. This has two consequences:
//!
//! - Eviction can be lazy, because deleting such a row changes no reply.
//! - A row evicted during a move needs no tombstone. The floor moves with the shard, so the target ignores
//!   any copy that it has already received.
//!
//! The second point matters for correctness. Suppose that the target has copied a lane's row with `seq` 1,
//! and the source then applies `seq` 2 and evicts the row. If the target trusted its copy, it would take a
//! retry of `seq` 2 for a new write and apply it twice.

use bytes::Bytes;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, Reader};

use crate::api::{Code, Reply, RowKind, WriteId};
use crate::rows::{KeySpace, RowKey};
use crate::shard_txn::{SessionId, ShardTxn, bucket_end};
use crate::values::SessionRow;

/// The maximum number of sessions that one write evicts. Sessions are evicted in batches because finding the
/// oldest one has to skip the tombstones of earlier evictions.
const EVICT_BATCH_ROWS: usize = 64;

/// The result of checking a write against its session.
pub(crate) enum SessionLookup {
    /// The write has not been applied. Holds the lane's stored row, if any, which may be below the floor.
    New(Option<SessionRow>),
    /// The write has already been applied, and the row holds its reply.
    Duplicate(SessionRow),
    /// The write must not be applied: it may be a forgotten retry, or its timestamp is too far in the future.
    Refused(Reply),
}

impl ShardTxn<'_, '_> {
    /// Raises the session floor to the start of the retry window, then checks the write against its session.
    pub(crate) fn lookup_session(&mut self, id: WriteId) -> Result<SessionLookup, EngineError> {
        if let Some(refusal) = self.refuse_if_future(id) {
            return Ok(SessionLookup::Refused(refusal));
        }
        // The window ends at the shard's time or the write's timestamp, whichever is later. If the shard has
        // no time yet, the timestamp could not be validated. It must not raise the floor, which never
        // decreases.
        if self.state.time_ms != 0 {
            let newest = self.state.time_ms.max(id.issued_at_ms);
            self.raise_floor(newest.saturating_sub(self.limits.session_window_ms));
        }
        let stored = self.session(id.into())?;
        let live = stored.as_ref().filter(|row| row.issued_at_ms > self.state.floor_ms);
        if mutants::is_injected(Mutant::DedupAtPropose) {
            return Ok(SessionLookup::New(stored));
        }
        Ok(match live.map(|row| id.seq.cmp(&row.seq)) {
            Some(std::cmp::Ordering::Equal) => match stored {
                Some(row) => SessionLookup::Duplicate(row),
                None => SessionLookup::New(None),
            },
            Some(std::cmp::Ordering::Less) => SessionLookup::Refused(Reply::refused(
                Code::SessionExpired,
                format!(
                    "write {} of lane {} is stale: a later write of the lane has been applied",
                    id.seq, id.lane
                ),
            )),
            Some(std::cmp::Ordering::Greater) => SessionLookup::New(stored),
            None if id.issued_at_ms <= self.state.floor_ms => {
                SessionLookup::Refused(self.session_expired_reply(id))
            }
            None => SessionLookup::New(stored),
        })
    }

    fn session_expired_reply(&self, id: WriteId) -> Reply {
        let message = format!(
            "write {} of lane {} was issued at {} ms, but sessions up to {} ms have expired; this attempt \
             was not applied: resend it with a new write id only if no earlier attempt was applied",
            id.seq, id.lane, id.issued_at_ms, self.state.floor_ms
        );
        Reply::refused(Code::SessionExpired, message)
    }

    // Refuses a write whose timestamp is too far ahead. It would raise the floor above the timestamps of
    // clients with correct clocks. The check is skipped while the shard has no time, that is, until a leader
    // trusts its clock.
    fn refuse_if_future(&self, id: WriteId) -> Option<Reply> {
        let (time, skew) = (self.state.time_ms, self.limits.future_skew_max_ms);
        if time == 0 || id.issued_at_ms <= time.saturating_add(skew) {
            return None;
        }
        let message = format!(
            "issued_at_ms {} is more than {skew} ms ahead of the shard's time {time}; fix the client's clock",
            id.issued_at_ms
        );
        Some(Reply::refused(Code::Invalid, message))
    }

    pub(crate) fn raise_floor(&mut self, floor_ms: u64) {
        self.state.floor_ms = self.state.floor_ms.max(floor_ms);
    }

    /// Stores a lane's session row, replacing `before`, and logs the change if the shard is moving out.
    pub(crate) fn put_session(
        &mut self,
        id: WriteId,
        before: Option<&SessionRow>,
        row: &SessionRow,
    ) -> Result<(), EngineError> {
        let lane = SessionId::from(id);
        self.set_session(lane, before, Some(row));
        // Checking here avoids allocating the key when there is no change log.
        match self.is_moving_out() {
            true => self.log_change(RowKind::Session, &lane.key(), SessionRow::TYPICAL_BYTES),
            false => Ok(()),
        }
    }

    /// Evicts up to `EVICT_BATCH_ROWS` sessions: those whose age bucket is at or below the floor and, if the
    /// shard is over its session limit, the oldest live ones.
    pub(crate) fn evict_sessions(&mut self) -> Result<(), EngineError> {
        let is_over_limit = self.state.sessions > self.limits.session_rows_max;
        let has_expired =
            self.state.sessions > 0 && bucket_end(self.state.oldest_bucket) <= self.state.floor_ms;
        if !is_over_limit && !has_expired {
            return Ok(());
        }
        // Evict more than necessary, so that the next writes need not evict, but at most a quarter of the
        // limit.
        let headroom = (self.limits.session_rows_max / 4).min(EVICT_BATCH_ROWS as u64 - 1);
        let excess =
            if is_over_limit { self.state.sessions - self.limits.session_rows_max + headroom } else { 0 };
        let oldest = self.oldest_sessions(EVICT_BATCH_ROWS + 1)?;
        for (index, (bucket, lane)) in oldest.iter().enumerate() {
            let forced = (index as u64) < excess;
            if index == EVICT_BATCH_ROWS || !(forced || bucket_end(*bucket) <= self.state.floor_ms) {
                self.state.oldest_bucket = *bucket;
                return Ok(());
            }
            self.evict(*lane)?;
        }
        Ok(())
    }

    fn evict(&mut self, lane: SessionId) -> Result<(), EngineError> {
        let Some(row) = self.session(lane)? else {
            return Err(EngineError::corrupt("the session age index refers to a missing session row"));
        };
        self.raise_floor(row.issued_at_ms);
        self.set_session(lane, Some(&row), None);
        self.remove_logged_change(RowKind::Session, &lane.key())
    }

    fn oldest_sessions(&self, max: usize) -> Result<Vec<(u64, SessionId)>, EngineError> {
        let prefix = self.prefix();
        let start = prefix.key(KeySpace::SessionAge, &[&self.state.oldest_bucket.to_be_bytes()]);
        let rows = self.rows.scan(&start, &prefix.key_space_end(KeySpace::SessionAge));
        rows.take(max)
            .map(|row| match RowKey::decode(&row?.0) {
                Some(RowKey::SessionAge { bucket, client, lane, .. }) => {
                    Ok((bucket, SessionId { client, lane }))
                }
                _ => Err(EngineError::corrupt("cannot decode a key of the session age index")),
            })
            .collect()
    }
}

/// Decodes a session row of a chunk or dump. Returns `None` if it is malformed. The inner `None` is a
/// tombstone.
pub(crate) fn decode_session(key: &Bytes, value: Option<&Bytes>) -> Option<(SessionId, Option<SessionRow>)> {
    let lane = SessionId::from_key(key)?;
    match value {
        None => Some((lane, None)),
        Some(value) => Some((lane, Some(SessionRow::decode(value)?))),
    }
}
