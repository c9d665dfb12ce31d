//! The network, and the model's face to stateright: which steps are possible, and what each leaves behind.

use stateright::{Model, Property};

use super::data::{LATER_TIME, START_TIME};
use super::moves::MoveModel;
use super::mutation::MoveMutation;
use super::properties;
use super::schedule::{FailurePoint, Gid};
use super::shard::{Shard, ShardPhase, config_bit};
use super::state::{MoveState, PullRequest};

/// One step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MoveStep {
    /// A group adopts a config.
    Adopt(Gid, u8),
    /// A copy of a client's write reaches a group: (client, seq, group).
    Write(usize, u8, Gid),
    /// A client hears its answer.
    ReceiveReply(usize),
    /// A client hears from a group that its write is too old.
    ReceiveExpired(usize, Gid),
    /// Time passes for a shard at a group.
    Tick(Gid, usize),
    /// The same, and what has expired is removed.
    Expire(Gid, usize),
    /// A request is answered from the newest state of the group asked, and installed.
    Insert(PullRequest),
    /// A request is answered from an earlier state (index into `State::past`), and installed.
    InsertStale(PullRequest, usize),
    /// Seal(n) for a shard arrives, with the time of the old owner's leader.
    Seal(usize, u8, u8),
    /// DeleteShards(n) for a shard arrives.
    Delete(usize, u8),
    /// The source of the move at n aborts it.
    Abort(usize, u8),
    /// The asker hears that the move at n was aborted.
    Drop(usize, u8),
    /// The new owner hears that DeleteShards(n) is done.
    Acknowledge(usize, u8),
    /// The mortal group dies.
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
            let cfg = state.groups[usize::from(gid)].config;
            steps.extend((cfg + 1..=self.schedule.last_config()).map(|num| MoveStep::Adopt(gid, num)));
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
            assert!(next.progress() > last.progress(), "a cycle: {step:?} leads back\n{last:#?}\n{next:#?}");
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl MoveModel {
    /// Whether the group still takes steps.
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

    /// Every write ever sent may arrive at any group at any time, again and again.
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

    /// Every message of a move that was ever sent may arrive at any time, again and again.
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
            let (from, to) = (self.schedule.owner(shard, num - 1), self.schedule.owner(shard, num));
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

    /// Without repeatability the one answer to a seal is the one that got lost.
    fn refuses_repeated_seal(&self, source: &Shard) -> bool {
        self.has_mutation(MoveMutation::SealNotIdempotent)
            && source.phase == (ShardPhase::BePulling { sealed: true })
    }

    /// The GetShardsData requests whose answers can still have an effect.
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
