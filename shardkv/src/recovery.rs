//! A group's part in a recovery from a lost quorum.
//!
//! A survivor may have forgotten any suffix of its group's log, including a seal or the last chunks of a
//! move. The two sides of a move can then disagree, and the move protocol cannot finish. A recovery therefore
//! ends all moves at once, in every group:
//!
//! ```text
//!   normal --Pause(r)--> paused --Reset(r)--> normal, at config r
//!                           |                    ^
//!                           `--Reset(r)--> refilling: RestoreRows ... FinishRefill(r)
//! ```
//!
//! A paused group adopts no config and takes no step of a move, so the copies that it reports stay as they
//! are. It keeps serving, unless it is the group that lost its quorum. When all groups have reported, the
//! controller assigns each shard to the group with its newest copy, in config `r`. `Reset` keeps those copies
//! and deletes the others.
//!
//! A later recovery replaces an unfinished one: its `Pause` makes the group refuse the earlier one's steps.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_types::{
    ConfigNum, EngineError, GroupId, IndexedWriteBatch, ShardConfig, ShardId, StateMachine, Wire,
};

use crate::api::command::Kind;
use crate::api::freeze::Thaw;
use crate::api::recovery::{CopyReport, RecoveryStep, Reset, ShardCopy, StepKind};
use crate::api::{Code, Reply};
use crate::restore::delete_restore_progress;
use crate::rows::RowKey;
use crate::state::{GroupRow, Phase, Serving, ShardState};
use crate::state_machine::ShardKv;

/// The retry delay suggested to clients whose shard is being recovered.
const RECOVERY_RETRY_MS: u64 = 200;
/// The limit of a version floor. It keeps the write counters far from overflow.
const VERSION_FLOOR_MAX: u64 = 1 << 62;

impl ShardKv {
    /// Returns whether a recovery has stopped this group's shard moves.
    pub fn is_recovering(&self) -> bool {
        self.group.recovery > self.group.config || self.group.refilling
    }

    /// Returns whether the group accepts backup rows for the recovery with this id.
    pub(crate) fn is_refilling(&self, recovery: u64) -> bool {
        self.group.refilling && self.group.recovery == recovery && self.group.config == recovery
    }

    /// Returns the copies that the group holds, complete or not.
    pub fn copy_report(&self) -> CopyReport {
        let held = self.shards.iter().filter(|(_, state)| state.phase.is_some() && !state.is_refilling());
        let copy = |(shard, state): (ShardId, &ShardState)| ShardCopy {
            shard: shard.get(),
            acquired_config: state.acquired_config,
            complete: !matches!(state.phase, Some(Phase::Pulling(_))),
            sealed_for: match &state.phase {
                Some(Phase::BePulling(moving)) if moving.sealed => moving.to,
                _ => 0,
            },
            move_config: state.move_config().map_or(0, ConfigNum::get),
            keys: state.keys,
            counter: state.counter,
        };
        CopyReport {
            config: self.group.config.max(self.group.recovery),
            lost_quorum: self.group.lost_quorum,
            copies: held.map(copy).collect(),
            fenced: self.is_fenced(),
            cluster_version: self.cluster_version(),
        }
    }

    /// Refuses a command that would change which copies the group holds, or dump an incomplete set of them.
    pub(crate) fn refuse_if_recovering(&self, kind: &Kind) -> Option<Reply> {
        let is_refused = self.is_recovering()
            && matches!(
                kind,
                Kind::Reconfigure(_)
                    | Kind::InsertShards(_)
                    | Kind::Seal(_)
                    | Kind::DeleteShards(_)
                    | Kind::AckSourceGc(_)
                    | Kind::AbandonMove(_)
                    | Kind::Freeze(_)
                    | Kind::OpenRestore(_)
            );
        is_refused.then(|| self.recovery_refusal("this group's shard moves are paused"))
    }

    /// Returns the refusal for a client if a recovery keeps the group from serving a shard in this state.
    pub(crate) fn recovering_reply(&self, state: &ShardState) -> Option<Reply> {
        if self.group.lost_quorum {
            return Some(self.recovery_refusal("this group lost its quorum and does not serve yet"));
        }
        state.is_refilling().then(|| self.recovery_refusal("the shard is being refilled from a backup"))
    }

    fn recovery_refusal(&self, what: &str) -> Reply {
        let message = format!("{what} (recovery {}); see flotilla recover verify", self.group.recovery);
        self.with_gid(Reply { retry_after_ms: RECOVERY_RETRY_MS, ..Reply::refused(Code::NotReady, message) })
    }

    pub(crate) fn recovery_step(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        step: RecoveryStep,
    ) -> Result<Reply, EngineError> {
        let RecoveryStep { recovery, now_ms, kind } = step;
        let Some(kind) = kind else {
            return Ok(Reply::refused(Code::Invalid, "the recovery step has no kind"));
        };
        if recovery < self.group.recovery {
            let message = format!("recovery {recovery} was replaced by recovery {}", self.group.recovery);
            return Ok(Reply::refused(Code::OutDated, message));
        }
        match kind {
            StepKind::Pause(pause) if recovery > self.group.config => {
                let lost_quorum = self.group.lost_quorum || pause.lost_quorum;
                self.store_group(rows, GroupRow { recovery, lost_quorum, ..self.group });
            }
            StepKind::Reset(reset) if recovery > self.group.config => {
                return self.reset(rows, recovery, &reset, now_ms);
            }
            StepKind::FinishRefill(_) if self.is_refilling(recovery) => self.finish_refill(rows, now_ms)?,
            // The group is already past this step.
            StepKind::Pause(_) | StepKind::Reset(_) | StepKind::FinishRefill(_) => {}
        }
        Ok(Reply::ok())
    }

    fn reset(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        recovery: u64,
        reset: &Reset,
        now_ms: u64,
    ) -> Result<Reply, EngineError> {
        let is_valid = |config: &&ShardConfig| {
            config.num == recovery
                && config.shards.len() == self.options.shards as usize
                && reset.version_floor <= VERSION_FLOOR_MAX
        };
        let Some(config) = reset.config.as_ref().filter(is_valid) else {
            let message = format!("the reset does not match recovery {recovery} or the number of shards");
            return Ok(Reply::refused(Code::Invalid, message));
        };
        if self.group.recovery != recovery || self.is_restoring() {
            let message = format!("this group is restoring a dump, or was not paused by recovery {recovery}");
            return Ok(Reply::refused(Code::NotReady, message));
        }
        self.options.cluster_versions.check_state(config.cluster_version)?;
        self.forget_moves(rows, config)?;
        let mut refilling = false;
        for (shard, owner) in config.owners() {
            let mut batch = self.shard_batch(rows, shard);
            // Watchers may have seen versions that this copy has lost. The version floor is above them all.
            let is_damaged = reset.damaged.binary_search(&shard.get()).is_ok();
            if is_damaged {
                batch.discard_feed();
            }
            let is_partial = matches!(batch.state.phase, Some(Phase::Pulling(_)));
            if owner == self.options.gid {
                keep_copy(&mut batch.state, shard, config.number(), reset, now_ms);
            } else {
                batch.state.mark_deleted(0);
            }
            if is_partial {
                batch.delete_keyspaces()?;
            } else if is_damaged {
                batch.raise_revisions(now_ms)?;
            }
            let state = batch.state;
            refilling |= state.is_refilling();
            if state != *self.state(shard) {
                self.overwrite_shard(rows, shard, state);
            }
        }
        let group = GroupRow {
            config: recovery,
            reported: recovery - 1,
            gc_epoch: self.group.gc_epoch.saturating_add(1),
            lost_quorum: false,
            refilling,
            ..self.group
        };
        self.store_group(rows, group);
        Ok(Reply::ok())
    }

    /// Replaces the adopted configs by `config`, and deletes all that refers to the earlier ones.
    fn forget_moves(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        config: &ShardConfig,
    ) -> Result<(), EngineError> {
        self.configs.keys().for_each(|&num| rows.delete(RowKey::Config { num }.encode()));
        rows.put(RowKey::Config { num: config.number() }.encode(), config.to_bytes());
        self.configs = Arc::new(BTreeMap::from([(config.number(), Arc::new(config.clone()))]));
        for &(config, shard) in std::mem::take(&mut self.pending_source_gcs).keys() {
            rows.delete(RowKey::PendingSourceGc { config, shard }.encode());
        }
        // The recovery has cancelled the cloud migrations that own these freezes.
        for freeze in self.freezes.keys().copied().collect::<Vec<_>>() {
            self.thaw(rows, Thaw { freeze, now_ms: 0 })?;
        }
        delete_restore_progress(rows)
    }

    fn finish_refill(&mut self, rows: &mut IndexedWriteBatch<'_>, now_ms: u64) -> Result<(), EngineError> {
        for shard in self.moving.shards() {
            let mut batch = self.shard_batch(rows, shard);
            let state = &mut batch.state;
            state.phase = Some(Phase::Serving(Serving {}));
            state.time_ms = state.time_ms.max(std::mem::take(&mut state.restored_time_ms));
            batch.raise_revisions(now_ms)?;
            let state = batch.state;
            self.store_shard(rows, shard, state);
        }
        self.store_group(rows, GroupRow { refilling: false, ..self.group });
        delete_restore_progress(rows)
    }
}

/// Makes a shard that the recovery assigns to this group serve, or wait for its rows from a backup.
fn keep_copy(state: &mut ShardState, shard: ShardId, config: ConfigNum, reset: &Reset, now_ms: u64) {
    if reset.refill.binary_search(&shard.get()).is_ok() {
        state.start_pulling(config, GroupId::UNASSIGNED);
        // The expiry times in a backup are in Unix time.
        state.time_ms = state.unix_time_ms();
        state.clock.offset_ms = 0;
    } else if state.phase.is_none() || state.is_refilling() {
        state.start_empty(config);
    } else {
        // This also undoes a seal, which is safe because no other group keeps a copy.
        state.roll_back_move();
        state.phase = Some(Phase::Serving(Serving {}));
    }
    state.moved_to = 0;
    state.restored_time_ms = 0;
    state.end_all_holds();
    if reset.damaged.binary_search(&shard.get()).is_ok() {
        // Lost writes used versions and write ids that this copy does not know. No version may be issued
        // again, or a stale compare-and-set would succeed, and a retry of a lost write must not look new.
        state.counter = state.counter.max(reset.version_floor);
        // Likewise, lost commands may have removed keys, used prepare numbers and ended epochs.
        state.forget_key_history();
        state.prepares = state.prepares.max(reset.version_floor);
        state.txn_epoch = state.txn_epoch.max(reset.version_floor);
        state.time_ms = state.time_ms.max(state.to_replicated_ms(now_ms));
        state.floor_ms = state.floor_ms.max(state.unix_time_ms());
    }
}
