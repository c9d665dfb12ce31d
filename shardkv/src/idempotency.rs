//! Idempotency records: apply a write once although the application repeats it under new write ids.
//!
//! A record holds the fingerprint and the reply of the first write with an [`IdempotencyKey`]. It is stored
//! as a session row under a longer key, so it moves with the shard and is dumped and restored like one.
//!
//! It is not evicted like one. A forgotten session is safe, because a retry repeats its `issued_at_ms` and is
//! refused at the session floor. A repeat has a fresh timestamp, so it would be applied again. Therefore:
//!
//! - A record is never removed before it expires. A shard whose records fill
//!   [`KvLimits::idempotency_bytes_max`] refuses new keys instead, and so it does for a user whose records
//!   fill that user's [share](shares). Before that, it [discards large replies](crate::large_replies).
//! - Records have their own limit and their own index. They do not count as sessions and never raise the
//!   session floor, so neither kind of row can displace the other.
//! - A write without a record is refused if its id is older than
//!   [`KvLimits::idempotency_attempt_age_max_ms`]. It may be a repeat that was delayed until its record had
//!   expired.
//!
//! ```text
//!   first write applied                                                       record expires
//!   |-- a repeat starts --|-- its id is issued --|-- attempt age --|-- leaders' clocks --|
//!         10 minutes             2 minutes            2 minutes           1 minute
//! ```
//!
//! A client may issue the id at any time during a call of up to a minute, with a clock that is up to a minute
//! ahead.
//!
//! Records expire by the shard's replicated time, as keys do. An expired record is treated as absent, so its
//! removal is lazy, and needs no tombstone during a move: the time moves with the shard.

use bytes::Bytes;
use flotilla_types::shares::{self, Account};
use flotilla_types::slot::{SLOTS, slot_of_key};
use flotilla_types::{EngineError, Reader, ShardId};

#[cfg(doc)]
use crate::KvLimits;
use crate::api::{Code, IdempotencyKey, Reply, RowKind};
use crate::rows::{IdempotencyId, KeySpace, RowKey};
use crate::session::EVICT_BATCH_BYTES;
use crate::state::ShardState;
use crate::validate::ValidatedWrite;
use crate::values::{SessionRow, or_corrupt};
use crate::write::refuse_if_entry_is_full;
use crate::write_batch::ShardWriteBatch;

/// The maximum number of expired records that one write removes.
pub(crate) const EVICT_BATCH_ROWS: usize = 64;
/// How long the oldest record must have been expired before a shard with capacity removes any. Without a
/// delay, nearly every log entry would scan the index for one or two records.
const EVICT_DELAY_MS: u64 = 2000;

/// The result of checking a write against the record of its idempotency key.
pub(crate) enum IdempotencyLookup {
    /// The write must be executed. Holds the record to store, if the write has an idempotency key.
    New(Option<IdempotencyId>),
    /// The write has been applied before, with this reply.
    Repeat(Reply),
    /// The write must not be applied.
    Refused(Reply),
}

/// Returns the identity of the record for a write to `written_key`. Dumps contain identities, so they must
/// never change. The hash is cryptographic, so that no user can reach the record of another.
///
/// The written key is part of the identity because a shard cannot see the records of other shards. Otherwise
/// it would depend on the number of shards whether a write to a second key is refused.
pub(crate) fn idempotency_id(key: &IdempotencyKey, written_key: &[u8]) -> IdempotencyId {
    let mut hasher = blake3::Hasher::new();
    for part in [key.user.as_bytes(), written_key, &key.key] {
        hasher.update(&(part.len() as u64).to_be_bytes()).update(part);
    }
    let mut id = IdempotencyId::default();
    id[..2].copy_from_slice(&slot_of_key(written_key).get().to_be_bytes());
    hasher.finalize_xof().fill(&mut id[2..]);
    id
}

/// Returns the shard that a record belongs to in a cluster of `shards` shards.
pub(crate) fn shard_of_record(id: IdempotencyId, shards: u32) -> ShardId {
    ShardId(u32::from(u16::from_be_bytes([id[0], id[1]])) * shards / SLOTS)
}

/// Decodes a record of a chunk or dump. Returns `None` if it is malformed. The inner `None` is a tombstone.
pub(crate) fn decode_record(
    key: &Bytes,
    value: Option<&Bytes>,
) -> Option<(IdempotencyId, Option<SessionRow>)> {
    let id = key[..].try_into().ok()?;
    match value {
        None => Some((id, None)),
        Some(value) => Some((id, Some(SessionRow::decode(value)?))),
    }
}

/// Answers `write` from the record of its idempotency key: with the stored reply, or with a refusal if its
/// operation has another `fingerprint`. Returns `None` if there is no unexpired record.
pub(crate) fn answer_repeat(
    rows: &dyn Reader,
    state: &ShardState,
    write: &ValidatedWrite,
    fingerprint: u32,
) -> Result<Option<Reply>, EngineError> {
    Ok(read_record(rows, state, write)?.and_then(|record| answer(record, state, fingerprint)))
}

fn read_record(
    rows: &dyn Reader,
    state: &ShardState,
    write: &ValidatedWrite,
) -> Result<Option<SessionRow>, EngineError> {
    let Some(id) = write.idempotency_id else { return Ok(None) };
    let key = RowKey::Idempotency { prefix: state.prefix(write.shard), id };
    let Some(stored) = rows.get(&key.encode())? else { return Ok(None) };
    or_corrupt(SessionRow::decode(&stored), "idempotency").map(Some)
}

fn answer(record: SessionRow, state: &ShardState, fingerprint: u32) -> Option<Reply> {
    (record.issued_at_ms > state.time_ms).then(|| {
        if record.fingerprint == fingerprint {
            return record.into_reply();
        }
        if let Some(refusal) = crate::large_replies::refuse_if_discarded(&record, fingerprint) {
            return refusal;
        }
        let message = "the idempotency key was already used for a different write to this key, and nothing \
                       was written; give each new write its own idempotency key";
        Reply::refused(Code::IdempotencyKeyReused, message)
    })
}

impl ShardWriteBatch<'_, '_> {
    /// Checks a write whose id is new against the record of its idempotency key, if it has one.
    pub(crate) fn lookup_idempotency_key(
        &self,
        write: &ValidatedWrite,
        fingerprint: u32,
    ) -> Result<IdempotencyLookup, EngineError> {
        if write.idempotency_id.is_none() {
            return Ok(IdempotencyLookup::New(None));
        }
        // A small repeat can read a large reply.
        if let Some(refusal) = refuse_if_entry_is_full(self.rows, &self.limits) {
            return Ok(IdempotencyLookup::Refused(refusal));
        }
        let record = read_record(&*self.rows, &self.state, write)?;
        self.rows.charge(record.as_ref().map_or(0, SessionRow::extra_bytes));
        Ok(match record.and_then(|record| answer(record, &self.state, fingerprint)) {
            Some(reply) if reply.is_outcome() => IdempotencyLookup::Repeat(reply),
            refusal => match refusal.or_else(|| self.refuse_new_key(write)) {
                Some(refusal) => IdempotencyLookup::Refused(refusal),
                None => IdempotencyLookup::New(write.idempotency_id),
            },
        })
    }

    fn refuse_new_key(&self, write: &ValidatedWrite) -> Option<Reply> {
        // Without a timestamp the shard's time may be hours old, and the record would expire too early.
        if !self.has_timestamp {
            let message = "cannot store an idempotency key during clock skew: the leader's clock has jumped or \
                           differs from a quorum's; check NTP on the nodes that `flotilla status` names";
            return Some(Reply::refused(Code::NotReady, message));
        }
        let age_ms = self.state.unix_time_ms().saturating_sub(write.id.issued_at_ms);
        if age_ms >= self.limits.idempotency_attempt_age_max_ms {
            let message = format!(
                "the write was issued {age_ms} ms ago, and the limit with an idempotency key is {} ms; this \
                 attempt was not applied: repeat the write",
                self.limits.idempotency_attempt_age_max_ms
            );
            return Some(Reply::refused(Code::SessionExpired, message));
        }
        let (limit, bytes) = self.reached_limit(write.account)?;
        if let Some(refusal) = self.wait_for_discards(write.account) {
            return Some(refusal);
        }
        // The client retries `Overloaded` by itself. It must not do so for minutes, because a write that is
        // being retried holds one of the client's lanes, which writes without a key need too.
        let retry_after_ms = self.state.next_idempotency_expiry_ms.saturating_sub(self.state.time_ms);
        let code = if retry_after_ms == 0 { Code::Overloaded } else { Code::IdempotencyKeysFull };
        let message = format!(
            "the idempotency keys of shard {} have reached {limit} of {bytes} bytes; retry in {retry_after_ms} \
             ms, when the oldest expires, or write without an idempotency key",
            self.shard
        );
        Some(Reply { retry_after_ms, ..Reply::refused(code, message) })
    }

    /// Returns the name and the size of the limit that keeps `account` from adding a record, if any does.
    fn reached_limit(&self, account: Account) -> Option<(&'static str, u64)> {
        let capacity = self.limits.idempotency_bytes_max;
        match shares::check(&self.state.idempotency_ledger, account, capacity) {
            Err(usage) => Some(("this user's share", usage.share)),
            Ok(()) => (self.state.idempotency_bytes >= capacity).then_some(("the limit", capacity)),
        }
    }

    /// Stores the record of a write that has just been applied.
    pub(crate) fn record_idempotency_key(
        &mut self,
        id: IdempotencyId,
        account: Account,
        fingerprint: u32,
        reply: &Reply,
    ) -> Result<(), EngineError> {
        let expires_at_ms = self.state.time_ms.saturating_add(self.limits.idempotency_retention_ms);
        let record = SessionRow { account, ..SessionRow::from_reply(0, expires_at_ms, fingerprint, reply) };
        self.rows.charge(record.extra_bytes());
        self.put_idempotency_record(id, record)
    }

    /// Stores a record, and passes it on to the shard's move and continuous backup.
    pub(crate) fn put_idempotency_record(
        &mut self,
        id: IdempotencyId,
        mut record: SessionRow,
    ) -> Result<(), EngineError> {
        let extra_bytes = record.extra_bytes();
        self.set_idempotency_record(id, Some(&record))?;
        if self.is_archived() {
            record.issued_at_ms = record.issued_at_ms.saturating_sub(self.state.clock.offset_ms);
            self.archive_row(RowKind::Session, Bytes::copy_from_slice(&id), Some(record.encode().into()));
        }
        self.log_change(
            RowKind::Session,
            &Bytes::copy_from_slice(&id),
            SessionRow::TYPICAL_BYTES + extra_bytes,
        )
    }

    /// Stores a record, or deletes it if `new` is `None`. Updates the size and the indexes.
    pub(crate) fn set_idempotency_record(
        &mut self,
        id: IdempotencyId,
        new: Option<&SessionRow>,
    ) -> Result<(), EngineError> {
        let prefix = self.prefix();
        let key = RowKey::Idempotency { prefix, id }.encode();
        if let Some(stored) = self.rows.get(&key)? {
            let old = or_corrupt(SessionRow::decode(&stored), "idempotency")?;
            let at_ms = old.issued_at_ms;
            let bytes = (id.len() + stored.len()) as u64;
            self.rows.delete(RowKey::IdempotencyExpiry { prefix, at_ms, id }.encode());
            crate::write_batch::subtract(&mut self.state.idempotency_bytes, bytes);
            shares::release(&mut self.state.idempotency_ledger, old.account, bytes);
            self.state.prune_large_replies(old.account);
            if self.is_discardable(&old, stored.len()) {
                self.rows.delete(RowKey::LargeReply { prefix, account: old.account, at_ms, id }.encode());
            }
        }
        let Some(new) = new else {
            self.rows.delete(key);
            return Ok(());
        };
        let at_ms = new.issued_at_ms;
        let stored = new.encode();
        if self.is_discardable(new, stored.len()) {
            self.rows
                .put(RowKey::LargeReply { prefix, account: new.account, at_ms, id }.encode(), Bytes::new());
            let bound_ms = self.state.large_replies.entry(new.account).or_insert(at_ms);
            *bound_ms = at_ms.min(*bound_ms);
        }
        let state = &mut self.state;
        if state.idempotency_bytes == 0 || at_ms < state.next_idempotency_expiry_ms {
            state.next_idempotency_expiry_ms = at_ms;
        }
        let bytes = (id.len() + stored.len()) as u64;
        state.idempotency_bytes += bytes;
        shares::charge(&mut state.idempotency_ledger, new.account, bytes);
        self.rows.put(key, stored);
        self.rows.put(RowKey::IdempotencyExpiry { prefix, at_ms, id }.encode(), Bytes::new());
        Ok(())
    }

    /// Removes up to [`EVICT_BATCH_ROWS`] expired records: once per log entry, and whenever a write that
    /// has a key finds no capacity.
    pub(crate) fn evict_idempotency_records(&mut self, write: &ValidatedWrite) -> Result<(), EngineError> {
        let next_ms = self.state.next_idempotency_expiry_ms;
        let time_ms = self.state.time_ms;
        if self.state.idempotency_bytes == 0 || next_ms > time_ms {
            return Ok(());
        }
        let needs_capacity = write.idempotency_id.is_some() && self.reached_limit(write.account).is_some();
        if !(needs_capacity || time_ms - next_ms >= EVICT_DELAY_MS && self.rows.claim_cleanup()) {
            return Ok(());
        }
        self.evict_records_expired_at(time_ms)
    }

    /// Removes up to [`EVICT_BATCH_ROWS`] records that have expired at `time_ms`.
    pub(crate) fn evict_records_expired_at(&mut self, time_ms: u64) -> Result<(), EngineError> {
        let next_ms = self.state.next_idempotency_expiry_ms;
        let prefix = self.prefix();
        let space = KeySpace::IdempotencyExpiry;
        let start = prefix.key(space, &[&next_ms.to_be_bytes()]);
        let rows = self.rows.scan(&start, &prefix.key_space_end(space)).take(EVICT_BATCH_ROWS + 1);
        let oldest = rows.map(|row| Ok(RowKey::decode(&row?.0))).collect::<Result<Vec<_>, EngineError>>()?;
        let bytes_before = self.state.idempotency_bytes;
        for (index, key) in oldest.into_iter().enumerate() {
            let Some(RowKey::IdempotencyExpiry { at_ms, id, .. }) = key else {
                return Err(EngineError::corrupt("cannot decode a key of the idempotency expiry index"));
            };
            self.state.next_idempotency_expiry_ms = at_ms;
            let evicted_bytes = bytes_before - self.state.idempotency_bytes;
            if index == EVICT_BATCH_ROWS || evicted_bytes >= EVICT_BATCH_BYTES || at_ms > time_ms {
                break;
            }
            self.set_idempotency_record(id, None)?;
            self.remove_logged_change(RowKind::Session, &Bytes::copy_from_slice(&id))?;
        }
        Ok(())
    }
}
