//! The liveness check: every state is either settled (all requests answered and all moves finished) or has an
//! enabled step that its sender keeps retrying.

use stateright::Model;

use super::moves::MoveModel;
use super::mutation::MoveMutation;
use super::schedule::Gid;
use super::shard::{Cursor, Shard, ShardPhase, config_bit};
use super::state::MoveState;
use super::steps::MoveStep;

impl MoveModel {
    /// Returns whether every client has all its replies and every `Live` group has finished all moves.
    pub(super) fn is_settled(&self, state: &MoveState) -> bool {
        let last = self.schedule.last_config();
        let all_replied = (0..self.schedule.scripts.len())
            .all(|client| usize::from(state.replies_received[client]) == self.schedule.scripts[client].len());
        let is_shard_settled = |(gid, shard_id, shard): (Gid, usize, &Shard)| {
            let owner = self.schedule.owner(shard_id, last);
            let pending_gc =
                self.schedule.moves(shard_id).filter(|n| shard.pending_source_gc & config_bit(*n) != 0);
            let gc_pending_on_live_group = pending_gc
                .map(|n| self.schedule.owner(shard_id, n - 1))
                .any(|source| self.is_alive(state, source));
            let phase = if gid == owner { ShardPhase::Serving } else { ShardPhase::Absent };
            !self.is_alive(state, gid)
                || shard.config == last && shard.phase == phase && !gc_pending_on_live_group
        };
        let has_adopted =
            |gid: Gid| state.groups[usize::from(gid)].config == last || !self.is_alive(state, gid);
        all_replied && state.gids().all(has_adopted) && state.all_shards().all(is_shard_settled)
    }

    /// Returns whether a step that its sender keeps retrying would change the state. Old messages that merely
    /// remain in the network do not count, because they may be lost.
    pub(super) fn can_make_progress(&self, state: &MoveState) -> bool {
        let mut steps = Vec::new();
        self.actions(state, &mut steps);
        let mut retried = steps.into_iter().filter(|step| self.is_retried(state, step));
        retried.any(|step| self.next_state(state, step).is_some())
    }

    fn is_retried(&self, state: &MoveState, step: &MoveStep) -> bool {
        match step {
            MoveStep::Adopt(..) | MoveStep::ReceiveExpired(..) | MoveStep::Abort(..) => true,
            MoveStep::Drop(shard, num) => {
                let pull_request = self.pull_request(state, self.schedule.owner(*shard, *num), *shard);
                pull_request.is_some_and(|(_, _, _, requested_num, _)| requested_num == *num)
            }
            MoveStep::Write(client, seq, _) => *seq == state.replies_received[*client] + 1,
            MoveStep::ReceiveReply(client) => self.has_cached_reply(state, *client),
            MoveStep::Insert(request) => self.pull_request(state, request.1, request.0) == Some(*request),
            MoveStep::Seal(shard, num, _) => {
                let pull_request = self.pull_request(state, self.schedule.owner(*shard, *num), *shard);
                pull_request.is_some_and(|(_, _, _, requested_num, cursor)| {
                    requested_num == *num && matches!(cursor, Cursor::Delta(_))
                })
            }
            MoveStep::Delete(shard, num) | MoveStep::Acknowledge(shard, num) => {
                let target = state.shard(self.owner(*shard, *num), *shard);
                target.pending_source_gc & config_bit(*num) != 0
                    && (target.config == *num || !self.has_mutation(MoveMutation::PendingGcEndsWithConfig))
            }
            MoveStep::InsertStale(..) | MoveStep::Tick(..) | MoveStep::Expire(..) | MoveStep::GroupFails => {
                false
            }
        }
    }

    /// Returns whether a retry of the client's current write would get its reply from the session row.
    fn has_cached_reply(&self, state: &MoveState, client: usize) -> bool {
        let seq = state.replies_received[client] + 1;
        let Some(op) = self.schedule.scripts[client].get(usize::from(seq) - 1) else { return false };
        state.serving_groups(op.shard).any(|gid| {
            let data = state.shard(gid, op.shard).data;
            self.is_alive(state, gid)
                && self.session_seq(&data, client, data.floor_after(op.issued_at)) == seq
        })
    }
}
