//! The handlers for client writes, replies and the advance of replicated time.
//!
//! Each handler checks its guards first and clones the state only if they pass. It returns `None` if the step
//! has no effect.

use super::data::{KEYS, LATER_TIME, ShardData};
use super::moves::MoveModel;
use super::mutation::MoveMutation;
use super::oracle::token;
use super::schedule::Gid;
use super::shard::{Shard, config_bit};
use super::state::MoveState;

impl MoveModel {
    /// Delivers a client's write to group `gid`, which applies it unless it is a duplicate or too old. The
    /// session floor may rise in either case.
    pub(super) fn write(&self, state: &MoveState, client: usize, seq: u8, gid: Gid) -> Option<MoveState> {
        let op = self.schedule.scripts[client][usize::from(seq) - 1];
        let shard = state.shard(gid, op.shard);
        let floor = shard.data.floor_after(op.issued_at);
        if !self.accepts_writes(shard) {
            return None;
        }
        let last_seq = self.session_seq(&shard.data, client, floor);
        let is_new = seq > last_seq && (last_seq != 0 || op.issued_at > floor);
        if !is_new && floor == shard.data.floor {
            return None;
        }
        let mut next = state.clone();
        next.shard_mut(gid, op.shard).data.floor = floor;
        if is_new {
            self.apply(&mut next, client, seq, gid);
        }
        Some(next)
    }

    fn apply(&self, state: &mut MoveState, client: usize, seq: u8, gid: Gid) {
        let op = self.schedule.scripts[client][usize::from(seq) - 1];
        let reached_delta = has_reached_delta_phase(state, op.shard, state.shard(gid, op.shard).config);
        let shard = state.shard_mut(gid, op.shard);
        let modifies_row = shard.data.is_changed_by(op);
        let skip_change_log = !modifies_row && self.has_mutation(MoveMutation::FailedCompareNotLogged);
        let too_early = self.has_mutation(MoveMutation::ChangeLogStartsLate) && !reached_delta;
        shard.data.counter += u8::from(modifies_row);
        shard.data.sessions[client] = seq;
        shard.data.write(op, token(client, seq));
        if shard.is_source() && !skip_change_log && !too_early {
            if modifies_row {
                self.record_change(shard, op.key);
            }
            self.record_change(shard, KEYS + client);
        }
        self.evict_sessions(shard);
        let version = shard.data.counter;
        state.oracles[op.shard].record_write(op, client, seq, version);
    }

    fn accepts_writes(&self, shard: &Shard) -> bool {
        shard.is_serving() || shard.is_source() && self.has_mutation(MoveMutation::WritesAfterSeal)
    }

    fn record_change(&self, shard: &mut Shard, item: usize) {
        shard.last_change_seq += 1;
        let by_counter = self.mutation.is_some_and(MoveMutation::uses_write_counter);
        if shard.change_log[item] == 0 || !self.has_mutation(MoveMutation::ChangeLogKeepsFirstEntry) {
            shard.change_log[item] = if by_counter { shard.data.counter } else { shard.last_change_seq };
        }
    }

    /// Removes the session rows at or below the floor. This needs no change-log entry, because the target
    /// receives the floor and then ignores those rows too.
    fn evict_sessions(&self, shard: &mut Shard) {
        for client in 0..self.schedule.scripts.len() {
            let seq = shard.data.sessions[client];
            if seq != 0 && self.issued_at(client, seq) <= shard.data.floor {
                shard.data.sessions[client] = 0;
                shard.change_log[KEYS + client] = 0;
            }
        }
    }

    /// Returns the sequence number in a client's session row, or 0 if the row is absent or at or below
    /// `floor`.
    pub(super) fn session_seq(&self, data: &ShardData, client: usize, floor: u8) -> u8 {
        let seq = data.sessions[client];
        let is_live =
            |seq| self.issued_at(client, seq) > floor || self.has_mutation(MoveMutation::ExpiredSessionsUsed);
        if seq != 0 && is_live(seq) { seq } else { 0 }
    }

    fn issued_at(&self, client: usize, seq: u8) -> u8 {
        self.schedule.scripts[client][usize::from(seq) - 1].issued_at
    }

    /// Delivers the reply to the client's current write, if that write has been applied.
    pub(super) fn receive_reply(&self, state: &MoveState, client: usize) -> Option<MoveState> {
        let seq = state.replies_received[client] + 1;
        let op = self.schedule.scripts[client].get(usize::from(seq) - 1)?;
        if !state.oracles[op.shard].is_applied(client, seq) {
            return None;
        }
        let mut next = state.clone();
        next.replies_received[client] = seq;
        Some(next)
    }

    /// Delivers a refusal of the client's current write, which is too old to be deduplicated.
    pub(super) fn receive_expired(&self, state: &MoveState, client: usize, gid: Gid) -> Option<MoveState> {
        let seq = state.replies_received[client] + 1;
        let op = self.schedule.scripts[client].get(usize::from(seq) - 1)?;
        let shard = state.shard(gid, op.shard);
        let floor = shard.data.floor_after(op.issued_at);
        if !shard.is_serving() || self.session_seq(&shard.data, client, floor) != 0 || op.issued_at > floor {
            return None;
        }
        let mut next = state.clone();
        next.shard_mut(gid, op.shard).data.floor = floor;
        next.replies_received[client] = seq;
        Some(next)
    }

    /// Advances the shard's replicated time at a serving group.
    pub(super) fn tick(&self, state: &MoveState, gid: Gid, shard_id: usize) -> Option<MoveState> {
        let shard = state.shard(gid, shard_id);
        if !shard.is_serving() || state.oracles[shard_id].data.time == LATER_TIME {
            return None;
        }
        let mut next = state.clone();
        next.oracles[shard_id].data.time = LATER_TIME;
        next.shard_mut(gid, shard_id).data.time = LATER_TIME;
        Some(next)
    }

    /// Advances time like `tick`, then removes the expired rows. The write counter is unchanged, because
    /// readers already treat those rows as absent.
    pub(super) fn expire(&self, state: &MoveState, gid: Gid, shard_id: usize) -> Option<MoveState> {
        let mut next = self.tick(state, gid, shard_id)?;
        let shard = next.shard_mut(gid, shard_id);
        for key in 0..KEYS {
            if shard.data.rows[key].is_some() && shard.data.live_row(key).is_none() {
                shard.data.rows[key] = None;
                if shard.is_source() {
                    self.record_change(shard, key);
                }
            }
        }
        Some(next)
    }
}

/// Returns whether the move at config `num` has reached its delta phase, in which a `Seal` may be in flight.
fn has_reached_delta_phase(state: &MoveState, shard_id: usize, num: u8) -> bool {
    state.seals_sent[shard_id] & config_bit(num) != 0
}
