//! The move model, and the adoption of new configs by a group.

use super::mutation::MoveMutation;
use super::schedule::{Gid, Schedule, UNASSIGNED};
use super::shard::{Cursor, Shard, ShardPhase};
use super::state::MoveState;

/// The move protocol under one schedule, optionally with a mutation.
#[derive(Clone, Debug)]
pub struct MoveModel {
    /// The bounds of the exploration.
    pub schedule: Schedule,
    /// The enabled mutation, or `None` for the correct protocol.
    pub mutation: Option<MoveMutation>,
}

impl MoveModel {
    pub(super) fn has_mutation(&self, mutation: MoveMutation) -> bool {
        self.mutation == Some(mutation)
    }

    pub(super) fn owner(&self, shard: usize, num: u8) -> Gid {
        self.schedule.owner(shard, num)
    }

    /// Adopts config `num` at group `gid`. Configs must be adopted in order, without gaps.
    pub(super) fn adopt(&self, state: &MoveState, gid: Gid, num: u8) -> Option<MoveState> {
        let group_config = state.groups[usize::from(gid)].config;
        if num <= group_config || num != group_config + 1 && !self.has_mutation(MoveMutation::SkipConfigs) {
            return None;
        }
        let mut next = state.clone();
        next.groups[usize::from(gid)].config = num;
        for shard in 0..self.schedule.owner_chains.len() {
            self.advance(&mut next, gid, shard);
        }
        Some(next)
    }

    /// Advances a shard through the configs that its group has adopted, until it reaches one that starts a
    /// move. Does nothing while a move is in progress.
    pub(super) fn advance(&self, state: &mut MoveState, gid: Gid, shard_id: usize) {
        let group_config = state.groups[usize::from(gid)].config;
        let shard = state.shard_mut(gid, shard_id);
        while shard.config < group_config {
            let settled = match shard.phase {
                ShardPhase::Absent => true,
                ShardPhase::Serving => {
                    shard.pending_source_gc == 0 || !self.has_mutation(MoveMutation::NextMoveWaitsForGc)
                }
                ShardPhase::Pulling { .. } | ShardPhase::BePulling { .. } => false,
            };
            if !settled {
                return;
            }
            let next =
                if self.has_mutation(MoveMutation::SkipConfigs) { group_config } else { shard.config + 1 };
            let before = self.owner(shard_id, shard.config);
            let after = self.owner(shard_id, next);
            shard.config = next;
            let can_hand_off =
                shard.phase == ShardPhase::Serving || self.has_mutation(MoveMutation::DroppedShardHandedOff);
            if before != after && before == gid && can_hand_off {
                shard.phase = ShardPhase::BePulling { sealed: false };
            } else if before != after && after == gid {
                self.enter_pulling(shard, before);
            }
        }
    }

    fn enter_pulling(&self, shard: &mut Shard, from: Gid) {
        shard.phase = if from == UNASSIGNED { ShardPhase::Serving } else { ShardPhase::Pulling { from } };
        shard.cursor = Cursor::Base(0);
    }
}
