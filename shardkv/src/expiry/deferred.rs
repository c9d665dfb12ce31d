//! Keep-alives that a frozen group acknowledges at once and applies at the thaw, so that locks outlast a
//! backup.
//!
//! All replicas must dump the same rows whenever they take their checkpoints, so such a keep-alive is stored
//! outside its shard. Until the thaw its key cannot change, expire or move, and the shard's time stands
//! still. The keep-alive therefore has the same result then. Reads report the earlier deadline meanwhile.
//!
//! The sessions cannot change either, so a duplicate is applied again. Only a keep-alive with a version is
//! deferred, because its duplicate cannot extend the TTL of a later value.

use bytes::Bytes;
use flotilla_types::engine::prefix_end;
use flotilla_types::shares::{self, Account, Ledger, UNMETERED};
use flotilla_types::wire::decode_strict;
use flotilla_types::{EngineError, IndexedWriteBatch, Reader, Wire, shard_of_key};

use crate::api::command::Write;
use crate::api::op::{KeepAlive, Kind};
use crate::api::{Code, Reply};
use crate::rows::RowKey;
use crate::state::GroupRow;
use crate::state_machine::ShardKv;
use crate::validate::{ValidatedWrite, validate_request};
use crate::write_stager::WriteStager;

/// The most keys with a deferred keep-alive, which users [share](shares). The thaw rewrites them all in one
/// log entry.
const KEYS_MAX: u64 = 8192;
/// The largest such key, together with its value.
const ROW_BYTES_MAX: usize = 1024;

/// The value of [`RowKey::DeferralLedger`].
#[derive(prost::Message)]
struct DeferralLedger {
    /// The number of keys that each user was the first to keep alive.
    #[prost(btree_map = "fixed64, uint64", tag = "1")]
    keys: Ledger,
}

impl DeferralLedger {
    fn read(rows: &dyn Reader) -> Result<Self, EngineError> {
        let row = rows.get(&RowKey::DeferralLedger.encode())?;
        Ok(row.map(decode_strict::<Self>).transpose()?.unwrap_or_default())
    }
}

impl ShardKv {
    /// Returns whether `reply` refuses `write` only because of the limits on deferred keep-alives. Nothing
    /// else makes a frozen group refuse a keep-alive that it may defer.
    pub fn is_deferral_refusal(&self, write: &Write, reply: &Reply) -> bool {
        reply.code() == Code::ReadOnly
            && validate_request(write.clone(), self.options.shards)
                .is_ok_and(|write| self.deferrable(&write).is_some())
    }

    /// Returns whether the group has acknowledged keep-alives that the thaw has yet to apply.
    pub fn has_deferred_keep_alives(&self) -> bool {
        self.group.deferred_keep_alives != 0
    }

    /// Returns the operation of `write` if it is a keep-alive that this frozen group may defer.
    pub(crate) fn deferrable<'w>(&self, write: &'w ValidatedWrite) -> Option<&'w KeepAlive> {
        let Kind::KeepAlive(keep_alive) = &write.op else { return None };
        let needs_no_record = keep_alive.expected_version != 0 && write.idempotency_id.is_none();
        // An intent may still change the shard.
        let is_final = self.newest_intent(write.shard).is_none();
        (needs_no_record && is_final && write.now_ms != 0 && !self.is_fenced()).then_some(keep_alive)
    }

    /// Returns a `ReadOnly` refusal that names the limit, if `account` may not defer a keep-alive of `key`.
    pub(crate) fn refuse_beyond_deferral_limits(
        &self,
        rows: &dyn Reader,
        key: &Bytes,
        account: Account,
    ) -> Result<Option<Reply>, EngineError> {
        if rows.get(&RowKey::DeferredKeepAlive { key: key.clone() }.encode())?.is_some() {
            return Ok(None);
        }
        let limit = if self.group.deferred_keep_alives >= KEYS_MAX {
            format!("{KEYS_MAX} keys per group")
        } else if let Err(usage) = shares::check(&DeferralLedger::read(rows)?.keys, account, KEYS_MAX) {
            format!("this user's share of {} keys per group", usage.share)
        } else if self.is_too_large_to_defer(rows, key)? {
            format!("{ROW_BYTES_MAX} bytes for a key with its value")
        } else {
            return Ok(None);
        };
        let reply = self.read_only_reply();
        let message =
            format!("a keep-alive exceeds the limit during a freeze, which is {limit}; {}", reply.message);
        Ok(Some(Reply { message, ..reply }))
    }

    fn is_too_large_to_defer(&self, rows: &dyn Reader, key: &Bytes) -> Result<bool, EngineError> {
        let row = self.stored_row(rows, shard_of_key(key, self.options.shards), key)?;
        Ok(row.is_some_and(|row| key.len() + row.value.len() > ROW_BYTES_MAX))
    }

    /// Answers `write` in a frozen group, and keeps its effect for the thaw. Returns `None`, and changes
    /// nothing, if it is not [deferrable](Self::deferrable).
    pub(crate) fn defer_keep_alive(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        write: &ValidatedWrite,
    ) -> Result<Option<Reply>, EngineError> {
        let Some(mut keep_alive) = self.deferrable(write).cloned() else { return Ok(None) };
        let row_key = RowKey::DeferredKeepAlive { key: keep_alive.key.clone() }.encode();
        let earlier = rows.get(&row_key)?.map(decode_strict::<KeepAlive>).transpose()?;
        let earlier_ttl_ms = earlier.as_ref().map_or(0, |earlier| earlier.ttl_ms);
        let mut batch = self.shard_batch(rows, write.shard);
        batch.has_timestamp = true;
        let frozen_ms = batch.state.time_at(write.now_ms) - batch.state.time_ms;
        keep_alive.ttl_ms = keep_alive.ttl_ms.saturating_add(frozen_ms).max(earlier_ttl_ms);
        let mut stager = WriteStager::new(&batch);
        let mut reply = stager.run(&Kind::KeepAlive(keep_alive.clone()))?;
        reply.ttl_ms = reply.ttl_ms.saturating_sub(frozen_ms);
        if stager.counter() != batch.state.counter {
            let refusal = self.refuse_beyond_deferral_limits(&*rows, &keep_alive.key, write.account)?;
            if refusal.is_some() {
                return Ok(refusal);
            }
            if earlier.is_none() && write.account != UNMETERED {
                let mut ledger = DeferralLedger::read(&*rows)?;
                shares::charge(&mut ledger.keys, write.account, 1);
                rows.put(RowKey::DeferralLedger.encode(), ledger.to_bytes());
            }
            let deferred_keep_alives = self.group.deferred_keep_alives + u64::from(earlier.is_none());
            rows.put(row_key, keep_alive.to_bytes());
            self.store_group(rows, GroupRow { deferred_keep_alives, ..self.group });
        }
        Ok(Some(self.served_reply(write.shard, reply)))
    }

    /// Applies the deferred keep-alives, unless the group is still frozen.
    pub(super) fn apply_deferred_keep_alives(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
    ) -> Result<(), EngineError> {
        if self.is_frozen() || !self.has_deferred_keep_alives() {
            return Ok(());
        }
        let prefix = RowKey::DEFERRED_KEEP_ALIVES;
        let deferred = rows.scan(&prefix, &prefix_end(&prefix)).collect::<Result<Vec<_>, EngineError>>()?;
        for (row_key, value) in deferred {
            rows.delete(row_key);
            let keep_alive: KeepAlive = decode_strict(value)?;
            let shard = shard_of_key(&keep_alive.key, self.options.shards);
            let mut batch = self.shard_batch(rows, shard);
            batch.has_timestamp = true;
            let mut stager = WriteStager::new(&batch);
            let reply = stager.run(&Kind::KeepAlive(keep_alive))?;
            stager.finish().commit(&mut batch)?;
            if reply.code() != Code::Ok {
                self.violation
                    .get_or_insert_with(|| format!("a key of shard {shard} changed during the freeze"));
            }
            self.store_shard_deferred(shard, batch.state);
        }
        rows.delete(RowKey::DeferralLedger.encode());
        self.store_group(rows, GroupRow { deferred_keep_alives: 0, ..self.group });
        Ok(())
    }
}
