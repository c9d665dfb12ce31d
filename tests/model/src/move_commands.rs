//! The handlers for the commands of a shard move.
//!
//! Each handler checks its guards first and clones the state only if they pass. It returns `None` if the
//! command has no effect.

use super::chunk::Chunk;
use super::moves::MoveModel;
use super::mutation::MoveMutation;
use super::shard::{Cursor, Shard, ShardPhase, config_bit};
use super::state::{MoveState, PullRequest};

impl MoveModel {
    /// Serves a `GetShardsData` request from a replica in state `source`, and applies the resulting
    /// `InsertShards` at the target.
    pub(super) fn insert(
        &self,
        state: &MoveState,
        request: PullRequest,
        source: &Shard,
    ) -> Option<MoveState> {
        let (shard_id, target, _, num, cursor) = request;
        if !source.is_source() || source.config != num && !self.has_mutation(MoveMutation::GetIgnoresConfig) {
            return None;
        }
        let shard = state.shard(target, shard_id);
        let pulling = matches!(shard.phase, ShardPhase::Pulling { .. })
            || self.has_mutation(MoveMutation::InsertIgnoresPhase);
        let num_matches = shard.config == num || self.has_mutation(MoveMutation::InsertIgnoresConfig);
        let cursor_matches = shard.cursor == cursor || self.has_mutation(MoveMutation::InsertIgnoresCursor);
        if !pulling || !num_matches || !cursor_matches {
            return None;
        }
        let seal_requested = state.seals_sent[shard_id] & config_bit(source.config) != 0;
        let chunk = Chunk::read(source, cursor, seal_requested, self.mutation)?;
        let mut next = state.clone();
        self.install(next.shard_mut(target, shard_id), &chunk);
        self.advance(&mut next, target, shard_id);
        Some(next)
    }

    fn install(&self, shard: &mut Shard, chunk: &Chunk) {
        chunk.install(&mut shard.data, self.mutation);
        shard.cursor = chunk.next;
        if chunk.last {
            shard.phase = ShardPhase::Serving;
            shard.installed |= config_bit(shard.config);
            shard.pending_source_gc |= config_bit(shard.config);
            shard.next_owner = None;
            if !self.has_mutation(MoveMutation::InsertIgnoresPhase) {
                shard.cursor = Cursor::Base(0);
            }
        }
    }

    /// Applies `Seal` for config `num` at the source. `time` is the clock of the source's leader.
    pub(super) fn seal(&self, state: &MoveState, shard_id: usize, num: u8, time: u8) -> Option<MoveState> {
        let source = self.owner(shard_id, num - 1);
        let shard = state.shard(source, shard_id);
        let num_matches = shard.config == num || self.has_mutation(MoveMutation::SealIgnoresConfig);
        if shard.phase != (ShardPhase::BePulling { sealed: false }) || !num_matches {
            return None;
        }
        let mut next = state.clone();
        let shard = next.shard_mut(source, shard_id);
        shard.phase = ShardPhase::BePulling { sealed: true };
        shard.data.time = shard.data.time.max(time);
        let expected = &mut next.oracles[shard_id].data;
        expected.time = expected.time.max(time);
        Some(next)
    }

    /// Applies `DeleteShards` for config `num` at the source, which deletes its copy of the shard.
    pub(super) fn delete(&self, state: &MoveState, shard_id: usize, num: u8) -> Option<MoveState> {
        let source = self.owner(shard_id, num - 1);
        let shard = state.shard(source, shard_id);
        let num_matches = shard.config == num || self.has_mutation(MoveMutation::DeleteIgnoresConfig);
        let may_delete = match shard.phase {
            ShardPhase::BePulling { sealed } => sealed || self.has_mutation(MoveMutation::DeleteUnsealed),
            _ => false,
        };
        if !may_delete || !num_matches {
            return None;
        }
        let mut next = state.clone();
        let shard = next.shard_mut(source, shard_id);
        shard.phase = ShardPhase::Absent;
        let rows = shard.data.rows;
        shard.data.clear_rows();
        if self.has_mutation(MoveMutation::OldRowsVisible) {
            shard.data.rows = rows;
        }
        shard.clear_change_log();
        if !self.has_mutation(MoveMutation::NoNextOwnerHint) {
            shard.next_owner = Some(self.owner(shard_id, shard.config));
        }
        self.advance(&mut next, source, shard_id);
        Some(next)
    }

    /// Aborts the move of config `num` at the source. The shard must be unsealed (still served by the
    /// source), and the source must have adopted a later config that rolls the move back.
    pub(super) fn abort(&self, state: &MoveState, shard_id: usize, num: u8) -> Option<MoveState> {
        let source = self.owner(shard_id, num - 1);
        let rollback_num = self.schedule.rollback_config(shard_id, num)?;
        let shard = state.shard(source, shard_id);
        let may_abort = match shard.phase {
            ShardPhase::BePulling { sealed } => !sealed || self.has_mutation(MoveMutation::AbortSealed),
            _ => false,
        };
        if shard.config != num || !may_abort || state.groups[usize::from(source)].config < rollback_num {
            return None;
        }
        let mut next = state.clone();
        next.oracles[shard_id].aborted |= config_bit(num);
        let shard = next.shard_mut(source, shard_id);
        shard.phase = ShardPhase::Serving;
        shard.config = rollback_num;
        shard.clear_change_log();
        self.advance(&mut next, source, shard_id);
        Some(next)
    }

    /// Drops the target's partial copy when it learns that the source is past config `num`. The move must
    /// have been aborted: had it completed, the target would no longer be pulling.
    pub(super) fn drop_aborted(&self, state: &MoveState, shard_id: usize, num: u8) -> Option<MoveState> {
        let source = self.owner(shard_id, num - 1);
        let target = self.owner(shard_id, num);
        let shard = state.shard(target, shard_id);
        let ShardPhase::Pulling { from } = shard.phase else { return None };
        let num_matches =
            shard.config == num || shard.config > num && self.has_mutation(MoveMutation::DropIgnoresConfig);
        if !num_matches || !state.shard(source, shard_id).is_past(num) {
            return None;
        }
        let mut next = state.clone();
        let shard = next.shard_mut(target, shard_id);
        let rows = shard.data.rows;
        shard.data.clear_rows();
        if self.has_mutation(MoveMutation::DropKeepsRows) {
            shard.data.rows = rows;
        }
        shard.phase = ShardPhase::Absent;
        shard.cursor = Cursor::Base(0);
        shard.next_owner = Some(from);
        self.advance(&mut next, target, shard_id);
        Some(next)
    }

    /// Clears the target's pending source GC once a retried `DeleteShardsData` finds the shard deleted. The
    /// reply to the request that caused the deletion is always treated as lost.
    pub(super) fn acknowledge(&self, state: &MoveState, shard_id: usize, num: u8) -> Option<MoveState> {
        let source = self.owner(shard_id, num - 1);
        let target = self.owner(shard_id, num);
        let shard = state.shard(target, shard_id);
        let was_requested = shard.installed & config_bit(num) != 0;
        let is_done = state.shard(source, shard_id).is_past(num)
            && !self.has_mutation(MoveMutation::DeleteNotIdempotent);
        let acked_configs = if self.has_mutation(MoveMutation::AckIgnoresConfig) {
            shard.pending_source_gc
        } else {
            shard.pending_source_gc & config_bit(num)
        };
        if !was_requested || !is_done || acked_configs == 0 {
            return None;
        }
        let mut next = state.clone();
        next.shard_mut(target, shard_id).pending_source_gc &= !acked_configs;
        self.advance(&mut next, target, shard_id);
        Some(next)
    }
}
