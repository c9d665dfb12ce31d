//! Whether a read may return a stored row, and the `Tick` command, which settles that for a key that is due.

use bytes::Bytes;
use flotilla_types::{IndexedWriteBatch, ShardId};

use super::holds::{key_time_ms, oldest_hold};
use crate::api::Reply;
use crate::api::command::Tick;
use crate::api::txn::Intent;
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::DataRow;
use crate::write_batch::ShardWriteBatch;

/// What a read may report about a stored row.
pub(crate) enum Visibility {
    /// The key exists. Its remaining TTL counts from the replicated time `time_ms`.
    Live { time_ms: u64 },
    /// The key does not exist.
    Expired,
    /// The key is due. A `Tick` must commit before the read reports the expiry.
    NeedsTick,
    /// The key is due, but a tick would not let it expire. The holds of `holder` must end first.
    Held { holder: u64 },
}

impl ShardKv {
    /// Judges the `row` of `key` for a get or a scan with the leader's time `now_ms`. If the read passes the
    /// exclusive `lock` of an intent, it takes place at the moment at which that intent was prepared.
    pub(crate) fn visibility(
        &self,
        state: &ShardState,
        key: &[u8],
        row: &DataRow,
        now_ms: u64,
        lock: Option<&Intent>,
    ) -> Visibility {
        let (key_ms, now_ms) = match lock {
            None => (state.time_of(key), state.to_replicated_ms(self.read_time_ms(now_ms))),
            Some(intent) => (key_time_ms(&intent.holds, key, intent.time_ms), 0),
        };
        if row.is_expired(key_ms) {
            Visibility::Expired
        } else if row.is_expired(now_ms) && now_ms >= state.grace_until_ms() {
            state.visibility_of_due(key)
        } else {
            Visibility::Live { time_ms: key_ms.max(now_ms) }
        }
    }

    /// Returns `shard` as a write of `keys` at the leader's time `now_ms` would find it. A read-only
    /// transaction runs on it, and must not store it.
    pub(crate) fn read_only_batch<'w, 't, 'k>(
        &self,
        rows: &'w mut IndexedWriteBatch<'t>,
        shard: ShardId,
        keys: impl Iterator<Item = &'k Bytes>,
        now_ms: u64,
    ) -> ShardWriteBatch<'w, 't> {
        let mut batch = self.shard_batch(rows, shard);
        batch.advance_time(self.read_time_ms(now_ms));
        batch.state.release_holds(keys, now_ms);
        batch
    }

    /// Judges the `row` of `key` for a transaction that has run on a [`Self::read_only_batch`].
    pub(crate) fn visibility_in_txn(
        &self,
        batch: &ShardWriteBatch<'_, '_>,
        key: &[u8],
        row: &DataRow,
    ) -> Visibility {
        let stored = self.state(batch.shard);
        let time_ms = batch.state.time_of(key);
        if row.is_expired(stored.time_of(key)) {
            Visibility::Expired
        } else if row.is_expired(time_ms) {
            stored.visibility_of_due(key)
        } else {
            Visibility::Live { time_ms }
        }
    }

    /// Returns the clock by which a read finds keys due. A frozen group has none, so no key expires.
    pub(crate) fn read_time_ms(&self, now_ms: u64) -> u64 {
        if self.is_frozen() { 0 } else { now_ms }
    }

    /// Advances a shard's replicated time, so that a read can report a key as expired.
    pub(crate) fn tick(&mut self, rows: &mut IndexedWriteBatch<'_>, tick: Tick) -> Reply {
        let shard = ShardId(tick.shard);
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return refusal;
        }
        // A read requested this tick before the freeze. Time must not advance now, so that read is answered
        // at the time of the freeze.
        if self.is_frozen() {
            return self.served_reply(shard, Reply::ok());
        }
        let mut batch = self.shard_batch(rows, shard);
        batch.advance_time(tick.now_ms);
        let state = batch.state;
        self.store_shard(rows, shard, state);
        self.served_reply(shard, Reply::ok())
    }
}

impl ShardState {
    fn visibility_of_due(&self, key: &[u8]) -> Visibility {
        oldest_hold(&self.holds, key)
            .map_or(Visibility::NeedsTick, |hold| Visibility::Held { holder: hold.holder })
    }
}
