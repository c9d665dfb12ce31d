//! The stateright [`Model`] implementation: the steps that the network enables in each state.

use stateright::{Model, Property};

use super::data::{LATER_TIME, START_TIME};
use super::moves::MoveModel;
use super::mutation::MoveMutation;
use super::properties;
use super::schedule::{FailurePoint, Gid};
use super::shard::{Shard, ShardPhase, config_bit};
use super::state::{MoveState, PullRequest};

/// A transition of the model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MoveStep {
    /// A group adopts a config: (group, config).
    Adopt(Gid, u8),
    /// A client's write, or a duplicate of it, reaches a group: (client, sequence number, group).
    Write(usize, u8, Gid),
    /// This client receives the reply to its current write.
    ReceiveReply(usize),
    /// A client learns that its write is at or below the session floor: (client, group).
    ReceiveExpired(usize, Gid),
    /// A shard's replicated time advances: (group, shard).
    Tick(Gid, usize),
    /// Like `Tick`, but expired rows are also removed.
    Expire(Gid, usize),
    /// A chunk is read from the source's current state and installed.
    Insert(PullRequest),
    /// A chunk is read from an earlier state, given as an index into [`MoveState::stale_sources`], and
    /// installed.
    InsertStale(PullRequest, usize),
    /// The source applies `Seal`: (shard, config, the source leader's time).
    Seal(usize, u8, u8),
    /// The source applies `DeleteShards`: (shard, config).
    Delete(usize, u8),
    /// The source aborts a move: (shard, config).
    Abort(usize, u8),
    /// The target learns that a move was aborted and drops its copy: (shard, config).
    Drop(usize, u8),
    /// The target learns that the source has deleted its copy: (shard, config).
    Acknowledge(usize, u8),
    /// The schedule's `failing_group` fails permanently.
    GroupFails,
}

impl Model for MoveModel {
    type State = MoveState;
    type Action = MoveStep;

    fn init_states(&self) -> Vec<MoveState> {
        vec![MoveState::initial(&self.schedule)]
    }

    fn actions(&self, state: &MoveState, steps: &mut Vec<MoveStep>) {
        for gid in state.gids().filter(|gid| self.is_alive(state, *gid)) {
            let group_config = state.groups[usize::from(gid)].config;
            steps.extend(
                (group_config + 1..=self.schedule.last_config()).map(|num| MoveStep::Adopt(gid, num)),
            );
            let ticking = if self.schedule.time_advances { self.schedule.owner_chains.len() } else { 0 };
            steps.extend(
                (0..ticking).flat_map(|shard| [MoveStep::Tick(gid, shard), MoveStep::Expire(gid, shard)]),
            );
        }
        self.push_client_steps(state, steps);
        for shard in 0..self.schedule.owner_chains.len() {
            self.push_move_steps(state, shard, steps);
        }
        if self.can_fail(state) {
            steps.push(MoveStep::GroupFails);
        }
    }

    fn next_state(&self, last: &MoveState, step: MoveStep) -> Option<MoveState> {
        let mut next = match &step {
            MoveStep::Adopt(gid, num) => self.adopt(last, *gid, *num),
            MoveStep::Write(client, seq, gid) => self.write(last, *client, *seq, *gid),
            MoveStep::ReceiveReply(client) => self.receive_reply(last, *client),
            MoveStep::ReceiveExpired(client, gid) => self.receive_expired(last, *client, *gid),
            MoveStep::Tick(gid, shard) => self.tick(last, *gid, *shard),
            MoveStep::Expire(gid, shard) => self.expire(last, *gid, *shard),
            MoveStep::Insert(request) => self.insert(last, *request, last.shard(request.2, request.0)),
            MoveStep::InsertStale(request, index) => {
                self.insert(last, *request, &last.stale_sources[request.0][*index].1)
            }
            MoveStep::Seal(shard, num, time) => self.seal(last, *shard, *num, *time),
            MoveStep::Delete(shard, num) => self.delete(last, *shard, *num),
            MoveStep::Acknowledge(shard, num) => self.acknowledge(last, *shard, *num),
            MoveStep::Abort(shard, num) => self.abort(last, *shard, *num),
            MoveStep::Drop(shard, num) => self.drop_aborted(last, *shard, *num),
            MoveStep::GroupFails => Some(MoveState { group_failed: true, ..last.clone() }),
        }?;
        self.track_step(last, &mut next);
        if self.mutation.is_none() {
            assert!(
                next.progress() > last.progress(),
                "step made no progress: {step:?}\n{last:#?}\n{next:#?}"
            );
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl MoveModel {
    /// Returns whether the group can still take steps.
    pub(super) fn is_alive(&self, state: &MoveState, gid: Gid) -> bool {
        let has_failed = state.group_failed
            && self.schedule.failing_group.is_some_and(|(failing_gid, _)| failing_gid == gid);
        !has_failed && self.schedule.dead_group != Some(gid)
    }

    fn can_fail(&self, state: &MoveState) -> bool {
        let shard = 0;
        !state.group_failed
            && match self.schedule.failing_group {
                None => false,
                Some((_, FailurePoint::AfterInstall(num))) => {
                    state.shard(self.schedule.owner(shard, num), shard).installed & config_bit(num) != 0
                }
                Some((_, FailurePoint::InBasePhase(num))) => state.seals_sent[shard] & config_bit(num) == 0,
            }
    }

    /// Adds the client steps. Every write sent so far may reach any `Live` group, any number of times.
    fn push_client_steps(&self, state: &MoveState, steps: &mut Vec<MoveStep>) {
        for (client, script) in self.schedule.scripts.iter().enumerate() {
            let sent = (state.replies_received[client] + 1).min(script.len() as u8);
            steps.push(MoveStep::ReceiveReply(client));
            for gid in state.gids().filter(|gid| self.is_alive(state, *gid)) {
                steps.extend((1..=sent).map(|seq| MoveStep::Write(client, seq, gid)));
                if self.schedule.time_advances {
                    steps.push(MoveStep::ReceiveExpired(client, gid));
                }
            }
        }
    }

    /// Adds the steps of the shard's moves. Every message sent so far may arrive any number of times.
    fn push_move_steps(&self, state: &MoveState, shard: usize, steps: &mut Vec<MoveStep>) {
        for request in self.pull_requests(state, shard) {
            if !self.is_alive(state, request.1) {
                continue;
            }
            if self.is_alive(state, request.2) && !self.refuses_repeated_seal(state.shard(request.2, shard)) {
                steps.push(MoveStep::Insert(request));
            }
            let past = state.stale_sources[shard].iter().enumerate();
            steps.extend(
                past.filter(|(_, (gid, _))| *gid == request.2)
                    .map(|(i, _)| MoveStep::InsertStale(request, i)),
            );
        }
        for num in self.schedule.moves(shard) {
            let from = self.schedule.owner(shard, num - 1);
            let to = self.schedule.owner(shard, num);
            let installed = state.shard(to, shard).installed & config_bit(num) != 0;
            if self.is_alive(state, from) && state.seals_sent[shard] & config_bit(num) != 0 {
                steps.push(MoveStep::Seal(shard, num, START_TIME));
                if self.schedule.time_advances {
                    steps.push(MoveStep::Seal(shard, num, LATER_TIME));
                }
            }
            if self.is_alive(state, from) && installed {
                steps.push(MoveStep::Delete(shard, num));
            }
            if self.is_alive(state, from) && self.schedule.allow_abort {
                steps.push(MoveStep::Abort(shard, num));
            }
            if self.is_alive(state, from) && self.is_alive(state, to) && self.schedule.allow_abort {
                steps.push(MoveStep::Drop(shard, num));
            }
            if self.is_alive(state, from) && self.is_alive(state, to) && installed {
                steps.push(MoveStep::Acknowledge(shard, num));
            }
        }
    }

    /// Returns whether `SealNotIdempotent` suppresses the source's reply. The first reply to a seal (the
    /// request that makes the source stop serving) is treated as lost, so the mutated source never delivers
    /// one.
    fn refuses_repeated_seal(&self, source: &Shard) -> bool {
        self.has_mutation(MoveMutation::SealNotIdempotent)
            && source.phase == (ShardPhase::BePulling { sealed: true })
    }

    /// Returns the `GetShardsData` requests whose responses can still have an effect.
    fn pull_requests(&self, state: &MoveState, shard: usize) -> Vec<PullRequest> {
        let old = state.requests.iter().copied().filter(|request| request.0 == shard);
        let new = state.gids().filter_map(|gid| self.pull_request(state, gid, shard));
        let mut requests: Vec<PullRequest> = new.chain(old).collect();
        requests.sort_unstable();
        requests.dedup();
        requests
    }

    pub(super) fn pull_request(&self, state: &MoveState, gid: Gid, shard_id: usize) -> Option<PullRequest> {
        let shard = state.shard(gid, shard_id);
        let ShardPhase::Pulling { from } = shard.phase else { return None };
        Some((shard_id, gid, from, shard.config, shard.cursor))
    }
}
