//! Runs the real coordinator: passes it the replies, and puts its effects into the network.

use flotilla_shardkv::api::txn::{self as api, AttemptId, IntentId, Verdict};
use flotilla_shardkv::coordinator::{Coordinator, Effect, Event};
use flotilla_types::ShardId;

use super::commands::CommitResult;
use super::state::{IntentRef, Message, PrepareVote, Stage, Ticket, TxnState};
use super::{SHARDS, ShardSet, TxnModel, TxnMutation};

impl TxnModel {
    /// Begins an attempt, unless the session has the request's reply. A single shard commits at once.
    pub(super) fn begin(&self, state: &mut TxnState, attempt: usize) -> Option<()> {
        let primary = state.served(self.primary(attempt))?;
        let is_new = primary.sessions[self.request_index(attempt)].is_none();
        (is_new && !primary.is_frozen).then_some(())?;
        let epoch = primary.epoch;
        let shards = ShardSet::of(self.request(attempt).shards());
        let inline = state.served_with(self.primary(attempt)).filter(|shard| shards.contains(shard));
        let own = &mut state.attempts[attempt];
        own.inline = inline;
        if shards.count() == 1 {
            own.stage = Stage::Decided;
            return matches!(self.commit(state, attempt), CommitResult::Committed(_)).then_some(());
        }
        if shards == inline {
            own.stage = Stage::Proposed;
            return Some(());
        }
        own.epoch = epoch;
        own.stage = Stage::Preparing;
        let participants = shards.filter(|shard| !inline.contains(shard));
        let coordinator = Coordinator::new(self.attempt_id(state, attempt), participants.count());
        state.attempts[attempt].coordinator = Some(coordinator);
        state.attempts[attempt].parts = self.lock_order(state, attempt, participants);
        self.send_prepares(state, attempt);
        Some(())
    }

    /// Divides the shards by group. An ordered attempt takes the groups in ascending order, and a parallel
    /// one takes its own group first.
    fn lock_order(
        &self,
        state: &TxnState,
        attempt: usize,
        participants: ShardSet,
    ) -> [Option<ShardSet>; SHARDS] {
        let group = |shard: usize| state.shards[shard].group;
        let inline = state.attempts[attempt].inline;
        let mut parts = Vec::from_iter(self.has_lock_queues.then_some(inline));
        parts.extend(participants.iter().map(|shard| participants.filter(|it| group(it) == group(shard))));
        parts.dedup();
        if self.ordered_attempts.contains(&attempt) {
            let is_last = |part| part == inline && self.has_mutation(TxnMutation::PrimaryGroupGoesLast);
            parts.sort_by_key(|part| (is_last(*part), part.iter().map(group).min()));
        }
        if self.has_mutation(TxnMutation::SecondAttemptDescends) && attempt == 1 {
            parts.reverse();
        }
        std::array::from_fn(|position| parts.get(position).copied())
    }

    /// Goes through the parts until the coordinator must wait for a vote or for its own ticket.
    pub(super) fn send_prepares(&self, state: &mut TxnState, attempt: usize) {
        let own = &mut state.attempts[attempt];
        while let Some(shards) = own.next_part() {
            if self.ordered_attempts.contains(&attempt) && own.needs_votes(own.reached) {
                return;
            }
            if shards == own.inline {
                return state.tickets.push(Ticket { attempt, shards });
            }
            own.reached.add(shards);
        }
    }

    fn attempt_id(&self, state: &TxnState, attempt: usize) -> AttemptId {
        let epoch = state.attempts[attempt].epoch.into();
        AttemptId { primary: self.primary(attempt) as u32, epoch, nonce: attempt as u64 }
    }

    pub(super) fn receive_vote(&self, state: &mut TxnState, id: IntentRef, vote: PrepareVote) {
        let own = &mut state.attempts[id.attempt];
        if own.needs_vote(id.shard) {
            own.votes[id.shard] = Some(vote);
            self.send_prepares(state, id.attempt);
        }
        self.notify(state, id.attempt, Event::Voted(intent_id(id.shard, id.number)));
    }

    /// Applies the proposed commit, unless it must wait for a lock.
    pub(super) fn apply_commit(&self, state: &mut TxnState, attempt: usize) -> Option<()> {
        let event = match self.commit(state, attempt) {
            CommitResult::Locked => return None,
            CommitResult::Committed(verdict) => Event::Committed(verdict),
            CommitResult::Stored(verdict) if self.has_mutation(TxnMutation::StoredReplyCommitsIntents) => {
                Event::Committed(verdict)
            }
            CommitResult::Stored(_) | CommitResult::Refused => Event::NotCommitted,
        };
        self.decide(state, attempt, event);
        Some(())
    }

    /// Stops waiting for votes, or for a lock that has made the primary refuse the commit.
    pub(super) fn time_out(&self, state: &mut TxnState, attempt: usize) -> Option<()> {
        let event = match state.attempts[attempt].stage {
            Stage::Preparing => Event::PrepareFailed,
            _ if state.awaits_ticket(attempt) => Event::NotCommitted,
            _ => self
                .is_locked(state, attempt, state.attempts[attempt].inline)
                .then_some(Event::NotCommitted)?,
        };
        self.decide(state, attempt, event);
        Some(())
    }

    /// Tells the coordinator that the proposal has failed, although the commit may still be applied.
    pub(super) fn lose_outcome(&self, state: &mut TxnState, attempt: usize) {
        let aborts = self.has_mutation(TxnMutation::AbortAfterUnknownCommit);
        self.notify(state, attempt, if aborts { Event::NotCommitted } else { Event::OutcomeUnknown });
        self.vanish(state, attempt);
    }

    pub(super) fn vanish(&self, state: &mut TxnState, attempt: usize) {
        let is_unproposed = state.attempts[attempt].stage == Stage::Preparing || state.awaits_ticket(attempt);
        state.attempts[attempt].coordinator = None;
        state.dequeue(attempt, state.attempts[attempt].inline);
        if is_unproposed {
            self.decide(state, attempt, Event::PrepareFailed);
        }
    }

    /// Starts a new coordinator for a decision that has none.
    pub(super) fn resume(&self, state: &mut TxnState, attempt: usize) -> Option<()> {
        let decision = state.served(self.primary(attempt))?.decisions[attempt]?;
        let listed = decision.numbers.into_iter().enumerate();
        let (coordinator, effects) = Coordinator::resume(&api::Decision {
            attempt: self.attempt_id(state, attempt),
            verdict: decision.verdict.into(),
            intents: listed.filter_map(|(shard, number)| Some(intent_id(shard, number?))).collect(),
        });
        state.attempts[attempt].coordinator = Some(coordinator);
        self.carry_out(state, attempt, effects);
        Some(())
    }

    pub(super) fn receive_finished(&self, state: &mut TxnState, id: IntentRef) {
        let mut confirmed = ShardSet::of([id.shard]);
        for part in state.attempts[id.attempt].sent_parts() {
            match self.mutation {
                Some(TxnMutation::ForgetBeforeAllFinish) => confirmed.add(part),
                Some(TxnMutation::FinishConfirmsMovedShard) if part.contains(id.shard) => {
                    confirmed.add(part.filter(|shard| !state.served_with(id.shard).contains(shard)));
                }
                _ => {}
            }
        }
        for shard in confirmed.iter() {
            self.notify(state, id.attempt, Event::Finished(ShardId(shard as u32)));
        }
    }

    fn decide(&self, state: &mut TxnState, attempt: usize, event: Event) {
        let own = &mut state.attempts[attempt];
        own.stage = Stage::Decided;
        own.votes = Default::default();
        // Only the prepares in the network still matter, so states that differ in the rest are merged.
        let sent: Vec<_> = own.sent_parts().collect();
        own.parts = std::array::from_fn(|position| sent.get(position).copied());
        own.reached.add(own.inline);
        state.tickets.retain(|ticket| ticket.attempt != attempt);
        self.notify(state, attempt, event);
    }

    fn notify(&self, state: &mut TxnState, attempt: usize, event: Event) {
        if let Some(coordinator) = &mut state.attempts[attempt].coordinator {
            let effects = coordinator.step(event);
            self.carry_out(state, attempt, effects);
        }
    }

    fn carry_out(&self, state: &mut TxnState, attempt: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Commit if self.skips_commit(state, attempt) => {
                    let outcome = state.oracle.outcomes[self.request_index(attempt)];
                    state.oracle.wrong_reply |= outcome == Some(Verdict::Then);
                    self.decide(state, attempt, Event::NotCommitted);
                }
                Effect::Commit => state.attempts[attempt].stage = Stage::Proposed,
                Effect::Finish(finish) => {
                    for resolution in finish.resolutions {
                        let shard = resolution.shard as usize;
                        let number = resolution.number as u8;
                        state.send(Message::Finish(
                            IntentRef { attempt, shard, number },
                            resolution.verdict(),
                        ));
                    }
                }
                Effect::Forget(_) => {
                    let own = &mut state.attempts[attempt];
                    own.is_forgetting = true;
                    own.coordinator = None;
                }
            }
        }
    }

    fn skips_commit(&self, state: &TxnState, attempt: usize) -> bool {
        let request = self.request(attempt);
        let votes = state.attempts[attempt].votes;
        let compared = request.if_absent.and_then(|key| votes[key.shard]?.values[key.index]);
        self.has_mutation(TxnMutation::FailedCompareSkipsSession)
            && compared.is_some()
            && request.else_ops.is_empty()
    }
}

fn intent_id(shard: usize, number: u8) -> IntentId {
    IntentId { shard: shard as u32, number: number.into() }
}
