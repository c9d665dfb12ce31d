//! Bookkeeping after each step: in-flight requests, the states of lagging replicas, and the shard owners that
//! clients could observe.

use super::moves::MoveModel;
use super::mutation::MoveMutation;
use super::schedule::Gid;
use super::shard::{Cursor, config_bit};
use super::state::MoveState;

impl MoveModel {
    /// Updates the network and oracle state in `next` after the step from `last`.
    pub(super) fn track_step(&self, last: &MoveState, next: &mut MoveState) {
        for shard_id in 0..self.schedule.owner_chains.len() {
            for gid in next.gids() {
                self.track_serving(next, gid, shard_id);
                self.track_source_states(last, next, gid, shard_id);
                self.track_requests(next, gid, shard_id);
            }
        }
    }

    fn track_serving(&self, next: &mut MoveState, gid: Gid, shard_id: usize) {
        let shard = next.shard(gid, shard_id);
        if shard.is_serving() {
            let old_num = shard.is_source() && !self.has_mutation(MoveMutation::SourceRepliesWithNewConfig);
            let num = if old_num { shard.config - 1 } else { shard.config };
            next.oracles[shard_id].record_owner(gid, num);
        }
    }

    fn track_source_states(&self, last: &MoveState, next: &mut MoveState, gid: Gid, shard_id: usize) {
        let old = last.shard(gid, shard_id).transfer_state();
        let new = next.shard(gid, shard_id).transfer_state();
        if old.is_source() && old != new && !next.stale_sources[shard_id].contains(&(gid, old)) {
            next.stale_sources[shard_id].push((gid, old));
        }
        if !self.mutation.is_some_and(MoveMutation::needs_stale_messages) {
            let groups = &next.groups;
            let is_finished = |num: u8| {
                let target = &groups[usize::from(self.schedule.owner(shard_id, num))].shards[shard_id];
                target.installed & config_bit(num) != 0 || target.config > num
            };
            next.stale_sources[shard_id].retain(|(_, source)| !is_finished(source.config));
        }
    }

    fn track_requests(&self, next: &mut MoveState, gid: Gid, shard_id: usize) {
        let Some(request) = self.pull_request(next, gid, shard_id) else { return };
        let (_, _, _, num, cursor) = request;
        if matches!(cursor, Cursor::Delta(_)) || self.has_mutation(MoveMutation::SealInBasePhase) {
            next.seals_sent[shard_id] |= config_bit(num);
        }
        if self.mutation.is_some_and(MoveMutation::needs_stale_messages) {
            next.requests.insert(request);
        }
    }
}
