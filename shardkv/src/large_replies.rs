//! Discards the large replies of [idempotency records](crate::idempotency), so that they cannot fill a shard.
//!
//! To apply a write once, a shard needs only the record, which takes about 50 bytes. The results of a
//! transaction can take megabytes, and matter only to a client that has missed them, which asks again within
//! seconds. From cluster version 3, they therefore give way as a user's share or the shard's limit fills:
//!
//! | Usage | Effect |
//! |---|---|
//! | 6/8 | The oldest large replies of that user, or of the largest user, are discarded. |
//! | 7/8 | A write with a large reply waits until one is old enough for that. Other writes proceed. |
//!
//! The repeat of a write whose reply is discarded is refused with [`Code::ReplyDiscarded`]. The session of
//! the write has its own copy, so a retry under the same write id is not affected.
//!
//! Such a record has no results, and the complement of its fingerprint. That needs no new format, and a
//! release that does not know it refuses the repeat as another write under the same key.

use flotilla_types::cluster_version::THIRD;
use flotilla_types::shares::{Account, UNMETERED, Usage};
use flotilla_types::{EngineError, IndexedWriteBatch, Reader};

use crate::api::{Code, Reply};
use crate::idempotency::EVICT_BATCH_ROWS;
use crate::options::KvLimits;
use crate::rows::{IdempotencyId, KeySpace, RowKey};
use crate::session::EVICT_BATCH_BYTES;
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::validate::ValidatedWrite;
use crate::values::{SessionRow, or_corrupt};
use crate::write_batch::ShardWriteBatch;

/// The usage, in eighths of a limit, from which large replies are discarded.
const DISCARD_EIGHTHS: u64 = 6;
/// The usage from which new large replies wait.
const WAIT_EIGHTHS: u64 = 7;

/// Returns the answer to the repeat of a write with `fingerprint`, if `record` has lost its reply.
pub(crate) fn refuse_if_discarded(record: &SessionRow, fingerprint: u32) -> Option<Reply> {
    (record.fingerprint == !fingerprint && record.results.is_empty()).then(|| {
        let comparisons = if record.result.code == Code::Ok { "held" } else { "failed" };
        let message = format!(
            "an earlier call with this idempotency key has applied the transaction, whose comparisons \
             {comparisons}, but the shard has discarded its results to make space; do not send it again"
        );
        Reply::refused(Code::ReplyDiscarded, message)
    })
}

/// Returns the account whose large replies must give way to a write of `writer`, if they take the writer's
/// share or the shard to `eighths` of its limit. Also returns the earliest time for that.
fn next_discard(
    state: &ShardState,
    limits: &KvLimits,
    writer: Account,
    eighths: u64,
) -> Option<(Account, u64)> {
    if state.large_replies.is_empty() {
        return None;
    }
    let capacity = limits.idempotency_bytes_max;
    let is_reached = |bytes: u64, limit: u64| bytes >= limit / 8 * eighths;
    let usage = Usage::of(&state.idempotency_ledger, writer, capacity);
    let own = state.large_replies.get_key_value(&writer);
    let own = own.filter(|_| writer != UNMETERED && is_reached(usage.held, usage.share));
    let largest = || state.large_replies.iter().max_by_key(|(account, _)| state.record_bytes_of(**account));
    let (account, expiry_ms) =
        own.or_else(|| is_reached(state.idempotency_bytes, capacity).then(largest).flatten())?;
    Some((*account, discard_time_ms(limits, *expiry_ms)))
}

/// Returns the time from which the reply of a record that expires at `expiry_ms` may be discarded.
fn discard_time_ms(limits: &KvLimits, expiry_ms: u64) -> u64 {
    expiry_ms.saturating_add(limits.discardable_reply_age_ms).saturating_sub(limits.idempotency_retention_ms)
}

impl ShardState {
    /// Returns the size of the idempotency records of `account`.
    fn record_bytes_of(&self, account: Account) -> u64 {
        match account {
            UNMETERED => self.idempotency_bytes.saturating_sub(self.idempotency_ledger.values().sum()),
            _ => self.idempotency_ledger.get(&account).copied().unwrap_or(0),
        }
    }

    /// Removes `account` from [`Self::large_replies`] if it has no records left. Every write copies that map.
    pub(crate) fn prune_large_replies(&mut self, account: Account) {
        if self.large_replies.contains_key(&account) && self.record_bytes_of(account) == 0 {
            self.large_replies.remove(&account);
        }
    }
}

impl ShardKv {
    /// Discards a batch of large replies if `write` may add a record and space is short. It is a step of its
    /// own, because it takes versions in an archived shard, and must last if the write is refused.
    pub(crate) fn discard_large_replies(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        write: &ValidatedWrite,
    ) -> Result<(), EngineError> {
        if write.idempotency_id.is_none() {
            return Ok(());
        }
        let state = self.state(write.shard);
        let now_ms = state.time_ms.max(state.to_replicated_ms(write.now_ms));
        let next = next_discard(state, &self.options.limits, write.account, DISCARD_EIGHTHS);
        let Some((account, _)) = next.filter(|(_, at_ms)| *at_ms <= now_ms) else { return Ok(()) };
        let mut batch = self.shard_batch(rows, write.shard);
        let previous = batch.state.counter;
        batch.discard_replies_of(account, now_ms)?;
        batch.record_events(previous, Vec::new());
        self.store_shard_deferred(write.shard, batch.state);
        Ok(())
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Returns whether `record`, whose encoding has `bytes`, belongs into the index of large replies.
    pub(crate) fn is_discardable(&self, record: &SessionRow, bytes: usize) -> bool {
        self.cluster_version >= THIRD
            && bytes >= self.limits.discardable_reply_bytes_min
            && !record.results.is_empty()
    }

    /// Returns a refusal if `reply` is large, and has to wait until earlier ones are discarded.
    pub(crate) fn admit_large_reply(&self, writer: Account, reply: &Reply) -> Option<Reply> {
        if reply.results.is_empty() {
            return None;
        }
        self.wait_for_discards(writer).filter(|_| {
            let record = SessionRow::from_reply(0, 0, 0, reply);
            self.is_discardable(&record, record.encode().len())
        })
    }

    /// Returns a refusal if `writer` is nearly out of space, and discarding replies will soon change that.
    pub(crate) fn wait_for_discards(&self, writer: Account) -> Option<Reply> {
        let (_, at_ms) = next_discard(&self.state, &self.limits, writer, WAIT_EIGHTHS)?;
        let retry_after_ms = at_ms.saturating_sub(self.state.time_ms);
        let message = format!(
            "shard {} keeps the results of transactions with an idempotency key for at least {} ms, and has \
             no space for more; retry in {retry_after_ms} ms, or read large values in another call",
            self.shard, self.limits.discardable_reply_age_ms
        );
        Some(Reply { retry_after_ms, ..Reply::refused(Code::Overloaded, message) })
    }

    /// Discards the oldest large replies of `account`, up to the size of a batch of evictions.
    fn discard_replies_of(&mut self, account: Account, now_ms: u64) -> Result<(), EngineError> {
        let Some(bound_ms) = self.state.large_replies.remove(&account) else { return Ok(()) };
        let prefix = self.prefix();
        let key =
            |at_ms: u64| prefix.key(KeySpace::LargeReply, &[&account.to_be_bytes(), &at_ms.to_be_bytes()]);
        // Expired records are left to eviction.
        let (start, end) = (key(bound_ms.max(self.state.time_ms.saturating_add(1))), key(u64::MAX));
        let rows = self.rows.scan(&start, &end).take(EVICT_BATCH_ROWS + 1);
        let oldest = rows.map(|row| Ok(RowKey::decode(&row?.0))).collect::<Result<Vec<_>, EngineError>>()?;
        let bytes_before = self.state.idempotency_bytes;
        for (index, key) in oldest.into_iter().enumerate() {
            let Some(RowKey::LargeReply { at_ms, id, .. }) = key else {
                return Err(EngineError::corrupt("cannot decode a key of the index of large replies"));
            };
            let is_full =
                index == EVICT_BATCH_ROWS || bytes_before - self.state.idempotency_bytes >= EVICT_BATCH_BYTES;
            if is_full || discard_time_ms(&self.limits, at_ms) > now_ms {
                self.state.large_replies.insert(account, at_ms);
                break;
            }
            self.discard_reply(id)?;
        }
        Ok(())
    }

    fn discard_reply(&mut self, id: IdempotencyId) -> Result<(), EngineError> {
        let stored = self.rows.get(&RowKey::Idempotency { prefix: self.prefix(), id }.encode())?;
        let record = or_corrupt(stored.as_ref().and_then(SessionRow::decode), "idempotency")?;
        let fingerprint = !record.fingerprint;
        self.put_idempotency_record(id, SessionRow { fingerprint, results: Vec::new(), ..record })
    }
}
