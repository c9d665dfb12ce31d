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

/// By how much an `Expire` command's budget for etcd keyspaces exceeds that for other keys. The node paces it
/// by the puts, each of which may leave two changes to purge: itself and its deletion.
const KEYSPACE_BUDGET_FACTOR: usize = 2;

impl ShardKv {
    /// Returns the milliseconds from the leader's clock reading `now_ms` until `Expire` has work in
    /// `shard`. Returns `None` if it has work now, if no key has a TTL, or if `now_ms` is 0.
    pub fn next_expiry_in_ms(&self, shard: ShardId, now_ms: u64) -> Option<u64> {
        let state = self.shards.get(shard).filter(|_| now_ms != 0)?;
        state.next_expiry_ms.checked_sub(state.to_replicated_ms(now_ms)).filter(|ms| *ms > 0)
    }

    /// Returns whether `Expire` may find a lease, a purge or another row of an etcd keyspace due in `shard`.
    pub fn has_due_keyspace_rows(&self, shard: ShardId, now_ms: u64) -> bool {
        let state = self.shards.get(shard).filter(|_| now_ms != 0);
        state.is_some_and(|it| (1..=it.to_replicated_ms(now_ms)).contains(&it.next_keyspace_expiry_ms))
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
        batch.expire_keyspace_rows()?;
        batch.state.schedule_end_of_holds();
        let state = batch.state;
        self.store_shard(rows, shard, state);
        Ok(Reply::ok())
    }
}

impl ShardState {
    /// Makes `Expire` due at `at_ms` at the latest, unless that is 0.
    pub(crate) fn lower_next_expiry(&mut self, at_ms: u64) {
        lower(&mut self.next_expiry_ms, at_ms);
    }

    /// Makes `Expire` find the row `key` at its deadline `at_ms`, unless that is 0.
    pub(crate) fn record_deadline(&mut self, key: &[u8], at_ms: u64) {
        self.lower_next_expiry(at_ms);
        if is_page(key) {
            lower(&mut self.next_keyspace_expiry_ms, at_ms);
        }
    }
}

/// Lowers `bound_ms` to `at_ms`. In both, 0 means never.
fn lower(bound_ms: &mut u64, at_ms: u64) {
    if at_ms != 0 && (*bound_ms == 0 || at_ms < *bound_ms) {
        *bound_ms = at_ms;
    }
}

/// Returns the deadline and the key in an entry of an expiry index.
fn deadline_and_key(entry: Option<RowKey>) -> Result<(u64, Bytes), EngineError> {
    match entry {
        Some(RowKey::Expiry { at_ms, key, .. }) => Ok((at_ms, key)),
        _ => Err(EngineError::corrupt("cannot decode a key of the expiry index")),
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Handles the due rows of etcd keyspaces. They have an index and a budget of their own, so that a lease
    /// does not wait for a backlog of expired keys. It must follow `remove_expired`, which resets
    /// `next_expiry_ms`.
    fn expire_keyspace_rows(&mut self) -> Result<(), EngineError> {
        let from_ms = self.state.next_keyspace_expiry_ms;
        if !(1..=self.state.time_ms).contains(&from_ms) {
            self.state.lower_next_expiry(from_ms);
            return Ok(());
        }
        let mut budget = ExpiryBudget {
            rows: self.limits.expire_keys_max.saturating_mul(KEYSPACE_BUDGET_FACTOR),
            bytes: self.limits.expire_bytes_max.saturating_mul(KEYSPACE_BUDGET_FACTOR),
        };
        let start = self.prefix().key(KeySpace::KeyspaceExpiry, &[&from_ms.to_be_bytes()]);
        let end = self.prefix().key_space_end(KeySpace::KeyspaceExpiry);
        let mut earliest = Vec::new();
        for row in self.rows.scan(&start, &end) {
            let (at_ms, key) = deadline_and_key(RowKey::decode(&row?.0))?;
            earliest.push((at_ms, key));
            if at_ms > self.state.time_ms || earliest.len() > budget.rows {
                break;
            }
        }
        self.state.next_keyspace_expiry_ms = 0;
        for (at_ms, key) in earliest {
            if at_ms <= self.state.time_ms && at_ms > self.state.time_of(&key) {
                // The end of the hold makes `Expire` due again.
                lower(&mut self.state.next_keyspace_expiry_ms, at_ms);
                break;
            }
            if budget.is_spent() || at_ms > self.state.time_ms {
                self.state.record_deadline(&key, at_ms);
                break;
            }
            self.expire_keyspace_row(&key, &mut budget)?;
        }
        Ok(())
    }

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
        for entry in earliest {
            let (at_ms, key) = deadline_and_key(entry)?;
            if budget.is_spent() || at_ms > self.state.time_ms {
                self.state.lower_next_expiry(at_ms);
                return Ok(());
            }
            match garbage_pages(&key) {
                Some(pages) => self.collect_garbage(&key, &pages, &mut budget)?,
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
