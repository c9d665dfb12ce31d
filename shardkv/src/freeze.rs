//! Freezes, which make a group read-only while a cloud migration takes a consistent cut of the cluster.
//!
//! ```text
//!   Freeze(f)        starts freeze f, if the group has settled the given config and f > max_thawed_id
//!   RenewFreeze(f)   restarts the lease of f
//!   Thaw(f)          ends f and raises max_thawed_id to f, so that a delayed Freeze(f) is refused
//!   ExpireFreeze(f)  acts like Thaw(f), unless f was renewed after the leader started to time the lease
//! ```
//!
//! A frozen group still finishes the transactions that it had prepared, and has no proof until it has. From
//! then on nothing that a dump contains may change. No group prepares or commits while frozen, so once all
//! groups have proofs, every transaction is applied in all its shards or in none. [`is_allowed_while_frozen`]
//! lists the commands that are still applied. The check runs at apply time, so every replica refuses the same
//! entries, including those that were proposed before the freeze committed.
//!
//! Reads continue. Replicated time stops, so no key expires. A retry of a write that was applied before the
//! freeze gets its stored reply. Any other write gets `ReadOnly`, which is not stored in the session, so the
//! same write id succeeds after the thaw. If the freeze is meant to be short, the reply asks the client to
//! retry. The [`expiry`](crate::expiry) module explains how keys and locks outlast a freeze.

use std::sync::Arc;

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, IndexedWriteBatch, Reader, Wire};

use crate::api::command::{Kind, Write};
use crate::api::freeze::{ExpireFreeze, FREEZE_LEASE_MS_MAX, Freeze, FreezeProof, RenewFreeze, Thaw};
use crate::api::op::Kind as OpKind;
use crate::api::{Code, Reply};
use crate::fingerprint::fingerprint;
use crate::rows::RowKey;
use crate::state::{FreezeRow, GroupRow};
use crate::state_machine::ShardKv;
use crate::txn::StagedShards;
use crate::validate::{ValidatedWrite, validate_write};
use crate::write::refuse_if_entry_is_full;

/// The maximum number of active freezes. Only one migration runs at a time, so all but one are leftovers.
const FREEZES_MAX: usize = 8;
/// The delay that a refusal suggests to a write that should wait for the thaw.
const RETRY_AFTER_MS: u64 = 10;

/// Returns whether a command may be applied while the group is frozen. `Write` and `Tick` pass because their
/// handlers check for the freeze themselves. The match is exhaustive so that every new command needs a
/// decision.
fn is_allowed_while_frozen(kind: &Kind) -> bool {
    match kind {
        Kind::Freeze(_) | Kind::Thaw(_) | Kind::RenewFreeze(_) | Kind::ExpireFreeze(_) => true,
        Kind::Write(_) | Kind::Tick(_) | Kind::Recovery(_) | Kind::SetFence(_) => true,
        Kind::Finish(_) | Kind::Inquire(_) | Kind::RenewFeeds(_) => true,
        Kind::Archive(archive) => !archive.stop,
        Kind::Reconfigure(_)
        | Kind::InsertShards(_)
        | Kind::Seal(_)
        | Kind::DeleteShards(_)
        | Kind::AckSourceGc(_)
        | Kind::AbandonMove(_)
        | Kind::Prepare(_)
        | Kind::Expire(_)
        | Kind::HoldExpiry(_)
        | Kind::GracePeriod(_)
        | Kind::ResetClock(_)
        | Kind::SettledReported(_)
        | Kind::TrackPrefixes(_)
        | Kind::OpenRestore(_)
        | Kind::RestoreRows(_)
        | Kind::FollowRestore(_)
        | Kind::PublishRestore(_)
        | Kind::AbandonRestore(_) => false,
    }
}

impl ShardKv {
    /// Returns whether any freeze or the fence is active, which makes the group read-only.
    pub fn is_frozen(&self) -> bool {
        !self.freezes.is_empty() || self.is_fenced()
    }

    /// Returns whether this freeze id or a higher one has been thawed, so that the freeze can no longer
    /// start.
    pub fn is_thawed(&self, freeze: u64) -> bool {
        freeze <= self.group.max_thawed_id
    }

    /// Returns the highest id of any freeze that is active or has been thawed.
    pub fn last_freeze_id(&self) -> u64 {
        self.freezes.keys().copied().fold(self.group.max_thawed_id, u64::max)
    }

    /// Describes all active freezes, ordered by id, as [`Self::active_freeze`] does.
    pub fn active_freezes(&self) -> Vec<FreezeProof> {
        self.freezes.keys().filter_map(|freeze| self.active_freeze(*freeze)).collect()
    }

    /// Returns the proof of a freeze. Returns `None` if the freeze is not active, or if the group still has
    /// intents, which may yet change its keys.
    pub fn freeze_proof(&self, freeze: u64) -> Option<FreezeProof> {
        let is_final =
            self.open_intents().next().is_none() || mutants::is_injected(Mutant::FreezeIgnoresIntents);
        self.active_freeze(freeze).filter(|_| is_final)
    }

    /// Describes a freeze, or returns `None` if it is not active. Unlike in a proof, `writes` may still grow.
    pub fn active_freeze(&self, freeze: u64) -> Option<FreezeProof> {
        let row = self.freezes.get(&freeze)?;
        Some(FreezeProof {
            freeze,
            migration: row.migration,
            config: row.config,
            thaws: self.group.thaw_count,
            writes: self.shards.iter().fold(0, |sum: u64, (_, state)| sum.saturating_add(state.counter)),
            renewals: row.renewals,
            at_ms: row.at_ms,
            lease_ms: row.lease_ms,
        })
    }

    /// Returns a `ReadOnly` refusal if the group is frozen and the command is not allowed during a freeze.
    pub(crate) fn refuse_if_frozen(&self, kind: &Kind) -> Option<Reply> {
        (self.is_frozen() && !is_allowed_while_frozen(kind)).then(|| self.read_only_reply())
    }

    pub(crate) fn read_only_reply(&self) -> Reply {
        if let Some(refusal) = self.fenced_reply() {
            return refusal;
        }
        let migration = self.freezes.first_key_value().map_or(0, |(_, row)| row.migration);
        let message = format!(
            "the group is read-only for cloud migration {migration}; retry after the freeze ends, and see \
             `flotilla status` if it lasts"
        );
        let retry_after_ms =
            if self.freezes.values().all(|row| row.writes_wait) { RETRY_AFTER_MS } else { 0 };
        let reply = Reply { migration, retry_after_ms, ..Reply::refused(Code::ReadOnly, message) };
        self.with_gid(Reply { config: self.config().get(), ..reply })
    }

    /// Returns the `ReadOnly` refusal that applying `write` would produce, or `None` if the write must be
    /// proposed. The leader calls this first, so that clients retrying during a freeze do not fill the Raft
    /// log.
    pub(crate) fn precheck_write(
        &self,
        rows: &dyn Reader,
        write: Write,
    ) -> Result<Option<Reply>, EngineError> {
        let never_renewed = || self.freezes.values().all(|row| row.renewals == 0);
        if !self.is_frozen() || mutants::is_injected(Mutant::FreezeAtProposeOnly) && never_renewed() {
            return Ok(None);
        }
        let Ok(validated) = validate_write(write, self.options.shards) else { return Ok(None) };
        if self.refuse_unless_serving(validated.shard).is_some() || validated.op.is_read_only() {
            return Ok(None);
        }
        let reply = self.stored_reply_or_read_only(rows, &validated)?;
        if let Some(keep_alive) = self.deferrable(&validated).filter(|_| reply.code() == Code::ReadOnly) {
            return self.refuse_beyond_deferral_limits(rows, &keep_alive.key, validated.account);
        }
        Ok(matches!(reply.code(), Code::ReadOnly | Code::Fenced).then_some(reply))
    }

    /// Applies `write` to a shard that this frozen group serves. Only a deferred keep-alive has any effect.
    pub(crate) fn write_while_frozen(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        write: &ValidatedWrite,
    ) -> Result<Reply, EngineError> {
        if write.op.is_read_only() && write.commit.is_none() && !self.is_fenced() {
            let (reply, _) =
                self.shard_batch(rows, write.shard).stage(write, self, &mut StagedShards::new())?;
            return Ok(self.served_reply(write.shard, reply));
        }
        if let Some(refusal) = refuse_if_entry_is_full(rows, &self.options.limits) {
            return Ok(self.served_reply(write.shard, refusal));
        }
        let reply = self.stored_reply_or_read_only(&*rows, write)?;
        // A small retry can read a large reply.
        rows.charge(reply.results.iter().map(prost::Message::encoded_len).sum());
        if matches!(write.op, OpKind::Keyspace(_)) {
            rows.charge(prost::Message::encoded_len(&reply));
        }
        if reply.code() == Code::ReadOnly {
            return Ok(self.defer_keep_alive(rows, write)?.unwrap_or(reply));
        }
        Ok(reply)
    }

    /// Answers a mutating write or a commit during a freeze: with the stored reply if it is a retry,
    /// otherwise with `ReadOnly`. Changes no state, not even the session floor.
    pub(crate) fn stored_reply_or_read_only(
        &self,
        rows: &dyn Reader,
        write: &ValidatedWrite,
    ) -> Result<Reply, EngineError> {
        if let Some(reply) = self.stored_reply(rows, write)? {
            return Ok(reply);
        }
        let state = self.state(write.shard);
        Ok(match crate::idempotency::answer_repeat(rows, state, write, fingerprint(&write.op))? {
            Some(reply) if !write.op.is_read_only() => self.served_reply(write.shard, reply),
            _ => self.read_only_reply(),
        })
    }

    pub(crate) fn freeze(&mut self, rows: &mut IndexedWriteBatch<'_>, freeze: Freeze) -> Reply {
        if let Some(existing) = self.freezes.get(&freeze.freeze) {
            let is_same = (existing.migration, existing.config) == (freeze.migration, freeze.config);
            let conflict =
                || format!("freeze {} already belongs to migration {}", freeze.freeze, existing.migration);
            return if is_same { Reply::ok() } else { Reply::refused(Code::Invalid, conflict()) };
        }
        if let Some(refusal) = self.freeze_refusal(&freeze) {
            return refusal;
        }
        let row = FreezeRow {
            migration: freeze.migration,
            config: freeze.config,
            lease_ms: freeze.lease_ms,
            at_ms: freeze.now_ms,
            renewals: 0,
            writes_wait: freeze.writes_wait,
        };
        if !self.is_frozen() {
            self.stop_time(rows, freeze.now_ms);
        }
        self.store_freeze(rows, freeze.freeze, Some(row));
        Reply::ok()
    }

    fn freeze_refusal(&self, freeze: &Freeze) -> Option<Reply> {
        let id = freeze.freeze;
        let max_thawed = self.group.max_thawed_id;
        let config = self.config().get();
        let (code, message) = if id == 0 || freeze.lease_ms == 0 {
            (Code::Invalid, "the freeze id and lease_ms must be greater than 0".to_owned())
        } else if freeze.lease_ms > FREEZE_LEASE_MS_MAX {
            let message = format!(
                "lease_ms is {}, the limit is {FREEZE_LEASE_MS_MAX}: use a shorter lease and renew it",
                freeze.lease_ms
            );
            (Code::Invalid, message)
        } else if id <= max_thawed && !mutants::is_injected(Mutant::LateFreezeSticks) {
            (Code::OutDated, format!("freeze {id} is stale: ids up to {max_thawed} have been thawed"))
        } else if freeze.config < config {
            (
                Code::OutDated,
                format!("freeze {id} is for config {}, but the group is at config {config}", freeze.config),
            )
        } else if freeze.config > config || self.settled().get() != config {
            let moving = self.moving.shards().len();
            let pending_gcs = self.pending_source_gcs.len();
            let expected = freeze.config;
            let message = format!(
                "cannot freeze until config {expected} is settled: the group is at config {config} with \
                 {moving} moving shards and {pending_gcs} pending source GCs"
            );
            (Code::NotReady, message)
        } else if self.freezes.len() >= FREEZES_MAX {
            (
                Code::Overloaded,
                format!("the limit of {FREEZES_MAX} active freezes is reached; thaw one first"),
            )
        } else {
            return None;
        };
        Some(Reply::refused(code, message))
    }

    pub(crate) fn thaw(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        thaw: Thaw,
    ) -> Result<Reply, EngineError> {
        if thaw.freeze == 0 {
            return Ok(Reply::refused(Code::Invalid, "the id of the freeze to thaw must be greater than 0"));
        }
        let is_held = self.freezes.contains_key(&thaw.freeze);
        let max_thawed_id = self.group.max_thawed_id.max(thaw.freeze);
        let thaw_count = self.group.thaw_count + u64::from(is_held);
        if (max_thawed_id, thaw_count) != (self.group.max_thawed_id, self.group.thaw_count) {
            self.store_group(rows, GroupRow { max_thawed_id, thaw_count, ..self.group });
        }
        if let Some(row) = self.freezes.get(&thaw.freeze).copied() {
            self.store_freeze(rows, thaw.freeze, None);
            self.resume_after_thaw(rows, row.at_ms, thaw.now_ms)?;
        }
        Ok(Reply::ok())
    }

    pub(crate) fn renew_freeze(&mut self, rows: &mut IndexedWriteBatch<'_>, renew: RenewFreeze) -> Reply {
        let Some(row) = self.freezes.get(&renew.freeze).copied() else {
            let message = format!("freeze {} is not active in this group", renew.freeze);
            return Reply::refused(Code::OutDated, message);
        };
        self.store_freeze(rows, renew.freeze, Some(FreezeRow { renewals: row.renewals + 1, ..row }));
        Reply::ok()
    }

    pub(crate) fn expire_freeze(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        expiry: ExpireFreeze,
    ) -> Result<Reply, EngineError> {
        match self.freezes.get(&expiry.freeze) {
            Some(row) if row.renewals == expiry.renewals => {
                self.thaw(rows, Thaw { freeze: expiry.freeze, now_ms: expiry.now_ms })
            }
            _ => Ok(Reply::ok()),
        }
    }

    fn store_freeze(&mut self, rows: &mut IndexedWriteBatch<'_>, freeze: u64, row: Option<FreezeRow>) {
        let key = RowKey::Freeze { freeze }.encode();
        let freezes = Arc::make_mut(&mut self.freezes);
        match row {
            Some(row) => {
                rows.put(key, row.to_bytes());
                freezes.insert(freeze, row);
            }
            None => {
                rows.delete(key);
                freezes.remove(&freeze);
            }
        }
    }
}
