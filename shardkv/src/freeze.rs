//! Freezes: a group that is read-only on behalf of a cloud migration.
//!
//! ```text
//!   Freeze(f)   all shards settled at the pinned configuration, f above the mark  -->  f is held
//!   RenewFreeze(f)   the lease begins anew
//!   Thaw(f), or LapseFreeze(f) without a renewal since   f is not held, the mark is at least f
//! ```
//!
//! While any freeze is held, a group changes nothing that a dump holds. What may pass stands in [`is_allowed_while_frozen`], and everything else is
//! refused, at apply: so every replica refuses the same entries, whatever a deposed leader had proposed. Reads go on, and see
//! no key expire: the shards' times stand still. A retry of a write that was applied before hears its answer; any other
//! write hears `ReadOnly`, which its session does not remember, so that the same write works after the thaw.

use std::sync::Arc;

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, Reader, Txn, Wire};

use crate::api::command::{Kind, Write};
use crate::api::freeze::{ExpireFreeze, Freeze, FreezeProof, RenewFreeze, Thaw};
use crate::api::{Code, Reply};
use crate::rows::RowKey;
use crate::shard_txn::read_session;
use crate::state::{FreezeRow, GroupRow};
use crate::state_machine::{ShardKv, ok_reply};
use crate::validate::{ValidatedWrite, is_read_only, validate_write};

/// The most freezes a group holds. There is one migration at a time, so more than one is a leftover.
const FREEZES_MAX: usize = 8;

/// Whether a command may be applied while the group is frozen. Writes are looked at one by one, and ticks do nothing then.
/// What is not named here is refused: so is every command to come, until somebody decides.
fn is_allowed_while_frozen(kind: &Kind) -> bool {
    match kind {
        Kind::Freeze(_) | Kind::Thaw(_) | Kind::RenewFreeze(_) | Kind::ExpireFreeze(_) => true,
        Kind::Write(_) | Kind::Tick(_) => true,
        Kind::Reconfigure(_)
        | Kind::InsertShards(_)
        | Kind::Seal(_)
        | Kind::DeleteShards(_)
        | Kind::AckSourceGc(_)
        | Kind::AbandonMove(_)
        | Kind::Expire(_)
        | Kind::SettledReported(_)
        | Kind::OpenRestore(_)
        | Kind::RestoreRows(_)
        | Kind::PublishRestore(_)
        | Kind::AbandonRestore(_) => false,
    }
}

impl ShardKv {
    /// Whether the group is read-only.
    pub fn is_frozen(&self) -> bool {
        !self.freezes.is_empty()
    }

    /// Whether a freeze can never be in force here again.
    pub fn is_thawed(&self, freeze: u64) -> bool {
        freeze <= self.group.max_thawed_id
    }

    /// Every freeze in force, by id.
    pub fn active_freezes(&self) -> Vec<FreezeProof> {
        self.freezes.keys().filter_map(|freeze| self.freeze_proof(*freeze)).collect()
    }

    /// One freeze, if it is in force.
    pub fn freeze_proof(&self, freeze: u64) -> Option<FreezeProof> {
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

    /// Why a command may not be applied now; none: it may.
    pub(crate) fn refuse_if_frozen(&self, kind: &Kind) -> Option<Reply> {
        (self.is_frozen() && !is_allowed_while_frozen(kind)).then(|| self.read_only_reply())
    }

    fn read_only_reply(&self) -> Reply {
        let migration = self.freezes.first_key_value().map_or(0, |(_, row)| row.migration);
        let message = format!(
            "read-only for cloud migration {migration}: reads go on, and writes again when it has thawed the group"
        );
        let reply = Reply { migration, ..Reply::refused(Code::ReadOnly, message) };
        self.with_gid(Reply { config: self.config().get(), ..reply })
    }

    /// What a write is answered while the group is frozen; none: it is not frozen, or the write must go through the log.
    /// For the leader's door: so that writers who try again and again do not fill the log.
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
        if self.refuse_unless_serving(validated.shard).is_some() || is_read_only(&validated.op) {
            return Ok(None);
        }
        let reply = self.write_while_frozen(rows, &validated)?;
        Ok((reply.code() == Code::ReadOnly).then_some(reply))
    }

    /// A mutating write that arrives at a frozen group: remembered or refused, and nothing changes, not even the floor.
    pub(crate) fn write_while_frozen(
        &self,
        rows: &dyn Reader,
        write: &ValidatedWrite,
    ) -> Result<Reply, EngineError> {
        let (state, id) = (self.state(write.shard), write.id);
        let stored = read_session(rows, state.prefix(write.shard), id.into())?;
        match stored.filter(|row| row.issued_at_ms > state.floor_ms && row.seq == id.seq) {
            Some(row) => Ok(self.served_reply(write.shard, row.into_reply())),
            None => Ok(self.read_only_reply()),
        }
    }

    pub(crate) fn freeze(&mut self, rows: &mut Txn<'_>, freeze: Freeze) -> Reply {
        if let Some(existing) = self.freezes.get(&freeze.freeze) {
            let is_same = (existing.migration, existing.config) == (freeze.migration, freeze.config);
            let conflict =
                || format!("freeze {} is held for migration {}", freeze.freeze, existing.migration);
            return if is_same { ok_reply() } else { Reply::refused(Code::Invalid, conflict()) };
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
        };
        if !self.is_frozen() {
            self.advance_all_times(rows, freeze.now_ms);
        }
        self.store_freeze(rows, freeze.freeze, Some(row));
        ok_reply()
    }

    fn freeze_refusal(&self, freeze: &Freeze) -> Option<Reply> {
        let (id, max_thawed, config) = (freeze.freeze, self.group.max_thawed_id, self.config().get());
        let (code, message) = if id == 0 || freeze.lease_ms == 0 {
            (Code::Invalid, "a freeze needs an id and a lease, both above 0".to_owned())
        } else if id <= max_thawed && !mutants::is_injected(Mutant::LateFreezeSticks) {
            (Code::OutDated, format!("freeze {id} is over: this group was thawed up to {max_thawed}"))
        } else if freeze.config < config {
            (Code::OutDated, format!("freeze {id} is for configuration {}, this is {config}", freeze.config))
        } else if freeze.config > config || self.settled().get() != config {
            let (moving, pending_gcs) = (self.moving.len(), self.pending_source_gcs.len());
            let expected = freeze.config;
            let message = format!(
                "a freeze needs configuration {expected} settled: this group is at {config}, with {moving} moves and {pending_gcs} debts"
            );
            (Code::NotReady, message)
        } else if self.freezes.len() >= FREEZES_MAX {
            (Code::Overloaded, format!("this group is frozen {FREEZES_MAX} times already: thaw some"))
        } else {
            return None;
        };
        Some(Reply::refused(code, message))
    }

    // What has expired on the leader's clock is gone before the cut, not after it. From then on the times stand still.
    fn advance_all_times(&mut self, rows: &mut Txn<'_>, now_ms: u64) {
        for shard in self.expiring.iter().copied().collect::<Vec<_>>() {
            let mut txn = self.begin_txn(rows, shard);
            txn.advance_time(now_ms);
            let state = txn.state;
            self.store_shard(rows, shard, state);
        }
    }

    pub(crate) fn thaw(&mut self, rows: &mut Txn<'_>, thaw: Thaw) -> Reply {
        if thaw.freeze == 0 {
            return Reply::refused(Code::Invalid, "a thaw needs the id of the freeze it ends");
        }
        let is_held = self.freezes.contains_key(&thaw.freeze);
        let (max_thawed_id, thaw_count) =
            (self.group.max_thawed_id.max(thaw.freeze), self.group.thaw_count + u64::from(is_held));
        if (max_thawed_id, thaw_count) != (self.group.max_thawed_id, self.group.thaw_count) {
            self.store_group(rows, GroupRow { max_thawed_id, thaw_count, ..self.group });
        }
        if is_held {
            self.store_freeze(rows, thaw.freeze, None);
        }
        ok_reply()
    }

    pub(crate) fn renew_freeze(&mut self, rows: &mut Txn<'_>, renew: RenewFreeze) -> Reply {
        let Some(row) = self.freezes.get(&renew.freeze).copied() else {
            let message = format!("freeze {} is not in force here", renew.freeze);
            return Reply::refused(Code::OutDated, message);
        };
        self.store_freeze(rows, renew.freeze, Some(FreezeRow { renewals: row.renewals + 1, ..row }));
        ok_reply()
    }

    pub(crate) fn expire_freeze(&mut self, rows: &mut Txn<'_>, expiry: ExpireFreeze) -> Reply {
        match self.freezes.get(&expiry.freeze) {
            Some(row) if row.renewals == expiry.renewals => self.thaw(rows, Thaw { freeze: expiry.freeze }),
            _ => ok_reply(),
        }
    }

    fn store_freeze(&mut self, rows: &mut Txn<'_>, freeze: u64, row: Option<FreezeRow>) {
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
