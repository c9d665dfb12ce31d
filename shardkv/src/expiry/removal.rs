//! The `Expire` command, which deletes the rows of expired keys, and the time at which it is due.

use bytes::Bytes;
use flotilla_types::keys::{garbage_pages, is_page};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, IndexedWriteBatch, Reader, ShardId};

use crate::api::command::Tick;
use crate::api::feed::{Event, EventKind};
use crate::api::{Code, Reply, RowKind};
use crate::collections::garbage_key_of;
use crate::rows::{KeySpace, RowKey};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::txn::OpenTxns;
use crate::write_batch::ShardWriteBatch;

impl ShardKv {
    /// Returns the milliseconds from the leader's clock reading `now_ms` until `Expire` has work in
    /// `shard`. Returns `None` if it has work now, if no key has a TTL, or if `now_ms` is 0.
    pub fn next_expiry_in_ms(&self, shard: ShardId, now_ms: u64) -> Option<u64> {
        let state = self.shards.get(shard).filter(|_| now_ms != 0)?;
        state.next_expiry_ms.checked_sub(state.to_replicated_ms(now_ms)).filter(|ms| *ms > 0)
    }

    /// Advances a shard's time and deletes expired rows, up to `expire_keys_max` and `expire_bytes_max`.
    ///
    /// Reads ignore an expired key whether or not its row still exists, so the write counter changes only if
    /// the shard has a change feed: each removed key then takes a version for its event. This command also
    /// ends a feed whose lease is over, and does the timed work of [keyspaces](crate::keyspaces).
    pub(crate) fn expire(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        tick: Tick,
    ) -> Result<Reply, EngineError> {
        let shard = ShardId(tick.shard);
        match self.refuse_unless_serving(shard) {
            Some(refusal) if refusal.code() == Code::Invalid => return Ok(refusal),
            Some(_) => return Ok(Reply::ok()),
            None => {}
        }
        let mut batch = self.shard_batch(rows, shard);
        batch.advance_time(tick.now_ms);
        batch.end_lapsed_feed();
        batch.state.end_lapsed_holds();
        batch.remove_expired(self.served_txns(shard))?;
        batch.state.schedule_end_of_holds();
        let state = batch.state;
        self.store_shard(rows, shard, state);
        Ok(Reply::ok())
    }
}

impl ShardState {
    /// Makes `Expire` due at `at_ms` at the latest, unless that is 0.
    pub(crate) fn lower_next_expiry(&mut self, at_ms: u64) {
        if at_ms != 0 && (self.next_expiry_ms == 0 || at_ms < self.next_expiry_ms) {
            self.next_expiry_ms = at_ms;
        }
    }
}

impl ShardWriteBatch<'_, '_> {
    // Skips held keys, and locked ones, which an intent may have seen before they expired. They do not count
    // towards the limit, or enough of them would hide all later keys.
    fn remove_expired(&mut self, open: Option<&OpenTxns>) -> Result<(), EngineError> {
        if self.state.next_expiry_ms == 0 || self.state.next_expiry_ms > self.state.time_ms {
            return Ok(());
        }
        let prefix = self.prefix();
        let max = self.limits.expire_keys_max;
        // No key expires before `next_expiry_ms`. A scan from the start of the index would have to skip the
        // tombstones of all entries removed earlier.
        let start = prefix.key(KeySpace::Expiry, &[&self.state.next_expiry_ms.to_be_bytes()]);
        let is_skipped = |entry: &Result<Option<RowKey>, EngineError>| match entry {
            Ok(Some(RowKey::Expiry { at_ms, key, .. })) => {
                let is_held = *at_ms <= self.state.time_ms && *at_ms > self.state.time_of(key);
                is_held || open.is_some_and(|open| open.lock_holder(key).is_some())
            }
            _ => false,
        };
        // A holder may yet ask whether another key existed at its time. Only watchers need the removal now.
        let end =
            match self.state.holds.iter().find(|hold| hold.grace_until_ms != 0 || !self.state.has_watchers())
            {
                Some(hold) => {
                    let end_ms = hold.time_ms.saturating_add(1).max(self.state.next_expiry_ms);
                    prefix.key(KeySpace::Expiry, &[&end_ms.to_be_bytes()])
                }
                None => prefix.key_space_end(KeySpace::Expiry),
            };
        if start == end {
            self.state.next_expiry_ms = 0;
            return Ok(());
        }
        let rows = self.rows.scan(&start, &end);
        let removable = rows.map(|row| Ok(RowKey::decode(&row?.0))).filter(|entry| !is_skipped(entry));
        let earliest = removable.take(max + 1).collect::<Result<Vec<_>, EngineError>>()?;
        self.state.next_expiry_ms = 0;
        let mut budget = ExpiryBudget { rows: max, bytes: self.limits.expire_bytes_max };
        for key in earliest {
            let Some(RowKey::Expiry { at_ms, key, .. }) = key else {
                return Err(EngineError::corrupt("cannot decode a key of the expiry index"));
            };
            if budget.is_spent() || at_ms > self.state.time_ms {
                self.state.lower_next_expiry(at_ms);
                return Ok(());
            }
            match garbage_pages(&key) {
                Some(pages) => self.collect_garbage(&key, &pages, &mut budget)?,
                // The pages of collections have no deadline.
                None if is_page(&key) => self.expire_keyspace_row(&key, &mut budget)?,
                None => self.remove_expired_key(key, at_ms, &mut budget)?,
            }
        }
        Ok(())
    }

    fn remove_expired_key(
        &mut self,
        key: Bytes,
        at_ms: u64,
        budget: &mut ExpiryBudget,
    ) -> Result<(), EngineError> {
        let location = self.locate(&key)?;
        budget.spend(location.value_bytes());
        if let Some(garbage) = garbage_key_of(&key, location.generation()) {
            self.put_garbage(&garbage, Bytes::new())?;
        }
        self.set_data(&key, location, None);
        let previous = self.state.counter;
        self.state.record_expiry(&key, at_ms, previous);
        self.log_change(RowKind::Data, &key, key.len())?;
        if self.is_watched() && !mutants::is_injected(Mutant::ExpiryTakesNoVersion) {
            self.state.counter = previous.saturating_add(1);
            let kind = EventKind::Expired.into();
            let version = self.state.counter;
            self.record_events(previous, vec![Event { kind, key, version, ..Event::default() }]);
        }
        Ok(())
    }
}

/// What an `Expire` command may still delete.
pub(crate) struct ExpiryBudget {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

impl ExpiryBudget {
    pub(crate) fn is_spent(&self) -> bool {
        self.rows == 0 || self.bytes == 0
    }

    /// Counts one row with a value of `bytes`.
    pub(crate) fn spend(&mut self, bytes: usize) {
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}
