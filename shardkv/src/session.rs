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
//!
//! A clock reset lowers the floor, so such a copy can be above it again. Its timestamp is then in an expired
//! range (see the `clock` module). A row in such a range still answers the retry of its own write, but it
//! does not prove that a higher `seq` is new.

use bytes::Bytes;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::shares::{self, Account};
use flotilla_types::{EngineError, Reader};

use crate::api::{Code, Reply, RowKind, WriteId};
use crate::rows::{KeySpace, RowKey};
use crate::values::{SessionRow, extra_weight};
use crate::write::refuse_if_entry_is_full;
use crate::write_batch::{SessionId, ShardWriteBatch, bucket_end};

/// The maximum number of sessions that one write evicts. Sessions are evicted in batches because finding the
/// oldest one has to skip the tombstones of earlier evictions.
const EVICT_BATCH_ROWS: usize = 64;
/// The size of the evicted replies at which a batch ends early.
pub(crate) const EVICT_BATCH_BYTES: u64 = 4 * 1024 * 1024;
/// The age below which no session is evicted to free a user's share. Other clients' writes are
/// refused if they are older than an evicted session.
const PROTECTED_AGE_MS: u64 = 5 * 60 * 1000;

/// The result of checking a write against its session.
pub(crate) enum SessionLookup {
    /// The write has not been applied. Holds the lane's stored row, if any, which may be below the floor.
    New(Option<SessionRow>),
    /// A write with this id has already been applied, and the row holds its reply.
    Duplicate(SessionRow),
    /// The write must not be applied: it may be a forgotten retry, or its timestamp is too far in the future.
    Refused(Reply),
}

impl SessionRow {
    /// Answers a write with this row's `seq`: with the stored reply if it is a retry, and with a refusal if
    /// its operation has another `fingerprint`.
    pub(crate) fn answer(self, id: WriteId, fingerprint: u32) -> Reply {
        if self.fingerprint == fingerprint {
            return self.into_reply();
        }
        let message = format!(
            "the write id (client {}, lane {}, seq {}) was already used for a different operation, and \
             nothing was written; give each new write a higher seq",
            id.client, id.lane, id.seq
        );
        Reply::refused(Code::WriteIdReused, message)
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Raises the session floor to the start of the retry window, then checks the write against its session.
    pub(crate) fn lookup_session(&mut self, id: WriteId) -> Result<SessionLookup, EngineError> {
        // A small retry can read a large reply.
        if self.state.session_extra_weight > 0
            && let Some(refusal) = refuse_if_entry_is_full(self.rows, &self.limits)
        {
            return Ok(SessionLookup::Refused(refusal));
        }
        let stored = self.session(id.into())?;
        self.rows.charge(stored.as_ref().map_or(0, SessionRow::extra_bytes));
        if let Some(refusal) = self.refuse_if_future(id) {
            // After a clock reset, a retry of a write from the clock jump is in the future.
            let row = stored.filter(|row| row.seq == id.seq && row.issued_at_ms > self.state.floor_ms);
            return Ok(row.map_or(SessionLookup::Refused(refusal), SessionLookup::Duplicate));
        }
        // The window ends at the shard's time or the write's timestamp, whichever is later. If the shard has
        // no time yet, the timestamp could not be validated. It must not raise the floor, which never
        // decreases.
        if self.state.time_ms != 0 {
            let newest = self.state.unix_time_ms().max(id.issued_at_ms);
            self.raise_floor(newest.saturating_sub(self.limits.session_window_ms));
        }
        let live = stored.as_ref().filter(|row| row.issued_at_ms > self.state.floor_ms);
        if mutants::is_injected(Mutant::DedupAtPropose) {
            return Ok(SessionLookup::New(stored));
        }
        let is_complete = live.is_some_and(|row| !self.state.is_expired_id(row.issued_at_ms));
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
            _ if is_complete || !self.state.is_expired_id(id.issued_at_ms) => SessionLookup::New(stored),
            _ => SessionLookup::Refused(self.session_expired_reply(id)),
        })
    }

    /// Evicts old sessions if `account` has used up its share, and returns a refusal if it then still has.
    pub(crate) fn admit_session(&mut self, account: Account) -> Result<Option<Reply>, EngineError> {
        let capacity = self.limits.session_rows_max;
        if shares::check(&self.state.session_ledger, account, capacity).is_ok() {
            return Ok(None);
        }
        self.raise_floor(self.state.unix_time_ms().saturating_sub(PROTECTED_AGE_MS));
        self.evict_sessions()?;
        Ok(shares::check(&self.state.session_ledger, account, capacity).err().map(|usage| {
            let message = format!(
                "this user has reached its share of {} sessions in shard {}; retry, and reuse clients \
                 instead of creating one for each write",
                usage.share, self.shard
            );
            Reply::refused(Code::Overloaded, message)
        }))
    }

    /// Returns a refusal if storing `reply` in place of `before` needs more capacity than the shard or
    /// `account` has left. It then evicts old sessions, so that a retry may succeed.
    pub(crate) fn admit_reply(
        &mut self,
        account: Account,
        before: Option<&SessionRow>,
        reply: &Reply,
    ) -> Result<Option<Reply>, EngineError> {
        let capacity = self.limits.session_rows_max;
        let weight = extra_weight(reply.value.as_ref(), reply.results.iter().map(|result| &result.value));
        if weight <= before.filter(|row| row.account == account).map_or(0, SessionRow::extra_weight) {
            return Ok(None);
        }
        let (limit, sessions) = match shares::check(&self.state.session_ledger, account, capacity) {
            Err(usage) => ("this user's share", usage.share),
            Ok(()) if self.state.session_extra_weight >= capacity => ("the limit", capacity),
            Ok(()) => return Ok(None),
        };
        self.raise_floor(self.state.unix_time_ms().saturating_sub(PROTECTED_AGE_MS));
        self.evict_sessions()?;
        let message = format!(
            "the replies that shard {} keeps for retries have reached {limit} of {} bytes; retry, and reuse \
             clients or read large values in a transaction that does not write",
            self.shard,
            sessions * SessionRow::WEIGHT_BYTES as u64
        );
        Ok(Some(Reply::refused(Code::Overloaded, message)))
    }

    fn session_expired_reply(&self, id: WriteId) -> Reply {
        let expired = match id.issued_at_ms <= self.state.floor_ms {
            true => format!("up to {} ms", self.state.floor_ms),
            false => "with that timestamp, from a clock jump,".to_owned(),
        };
        let message = format!(
            "write {} of lane {} was issued at {} ms, but sessions {expired} have expired; this attempt was \
             not applied: resend it with a new write id only if no earlier attempt was applied",
            id.seq, id.lane, id.issued_at_ms
        );
        Reply::refused(Code::SessionExpired, message)
    }

    // Refuses a write whose timestamp is too far ahead. It would raise the floor above the timestamps of
    // clients with correct clocks. The check is skipped while the shard has no time, that is, until a leader
    // trusts its clock.
    fn refuse_if_future(&self, id: WriteId) -> Option<Reply> {
        let time = self.state.id_time_ms();
        let skew = self.limits.future_skew_max_ms;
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
        let extra_bytes = row.extra_bytes();
        self.rows.charge(extra_bytes);
        if self.is_archived() && !mutants::is_injected(Mutant::SessionsNotArchived) {
            self.archive_row(RowKind::Session, lane.key(), Some(row.encode().into()));
        }
        // Checking here avoids allocating the key when there is no change log.
        match self.is_moving_out() {
            true => self.log_change(RowKind::Session, &lane.key(), SessionRow::TYPICAL_BYTES + extra_bytes),
            false => Ok(()),
        }
    }

    /// Evicts up to `EVICT_BATCH_ROWS` sessions: those whose age bucket is at or below the floor and, if the
    /// shard is over its session limit, the oldest live ones.
    pub(crate) fn evict_sessions(&mut self) -> Result<(), EngineError> {
        let is_over_limit = self.state.sessions > self.limits.session_rows_max;
        let has_expired =
            self.state.sessions > 0 && bucket_end(self.state.oldest_bucket) <= self.state.floor_ms;
        // After an idle hour all sessions have expired. Evicting a batch with every write would multiply the
        // cost of a busy log entry. Evictions over the limit are paid for by the sessions that writes add.
        if !(is_over_limit || has_expired && self.rows.claim_cleanup()) {
            return Ok(());
        }
        // Evict more than necessary, so that the next writes need not evict, but at most a quarter of the
        // limit.
        let headroom = (self.limits.session_rows_max / 4).min(EVICT_BATCH_ROWS as u64 - 1);
        let excess =
            if is_over_limit { self.state.sessions - self.limits.session_rows_max + headroom } else { 0 };
        let oldest = self.oldest_sessions(EVICT_BATCH_ROWS + 1)?;
        let bytes_before = self.state.reply_bytes();
        for (index, (bucket, lane)) in oldest.iter().enumerate() {
            let forced = (index as u64) < excess;
            let is_full =
                index == EVICT_BATCH_ROWS || bytes_before - self.state.reply_bytes() >= EVICT_BATCH_BYTES;
            if is_full || !(forced || bucket_end(*bucket) <= self.state.floor_ms) {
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
        // A row from a clock jump that has been reset must not lift the floor into the future again.
        let limit_ms = self.state.id_time_ms().saturating_add(self.limits.future_skew_max_ms);
        if self.state.time_ms != 0 && row.issued_at_ms > limit_ms {
            self.state.lower_floor(self.state.unix_time_ms());
        }
        self.set_session(lane, Some(&row), None);
        self.remove_logged_change(RowKind::Session, &lane.key())
    }

    pub(crate) fn oldest_sessions(&self, max: usize) -> Result<Vec<(u64, SessionId)>, EngineError> {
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
