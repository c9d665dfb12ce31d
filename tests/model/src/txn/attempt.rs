//! Runs the real coordinator: passes it the replies, and puts its effects into the network.

use flotilla_shardkv::api::txn::{self as api, AttemptId, IntentId, Verdict};
use flotilla_shardkv::coordinator::{Coordinator, Effect, Event};
use flotilla_types::ShardId;

use super::commands::CommitResult;
use super::state::{Attempt, IntentRef, Message, PrepareVote, Stage, TxnState};
use super::{TxnModel, TxnMutation};

impl TxnModel {
    /// Begins an attempt, unless the session has the request's reply. A single shard commits at once.
    pub(super) fn begin(&self, state: &mut TxnState, attempt: usize) -> Option<()> {
        let primary = state.served(self.primary(attempt))?;
        let is_new = primary.sessions[self.request_index(attempt)].is_none();
        (is_new && !primary.is_frozen).then_some(())?;
        state.attempts[attempt].epoch = primary.epoch;
        let participants = self.participants(attempt).count();
        if participants == 0 {
            state.attempts[attempt].stage = Stage::Decided;
            return matches!(self.commit(state, attempt), CommitResult::Committed(_)).then_some(());
        }
        let coordinator = Coordinator::new(self.attempt_id(state, attempt), participants);
        let own = &mut state.attempts[attempt];
        own.stage = Stage::Preparing;
        own.coordinator = Some(coordinator);
        let at_once = if self.ordered_attempts.contains(&attempt) { 1 } else { participants };
        (0..at_once).for_each(|_| self.send_next_prepare(own, attempt));
        Some(())
    }

    fn send_next_prepare(&self, own: &mut Attempt, attempt: usize) {
        let unsent = self.participants(attempt).filter(|shard| !own.is_sent[*shard]);
        let descends = self.has_mutation(TxnMutation::SecondAttemptDescends) && attempt == 1;
        let next = if descends { unsent.max() } else { unsent.min() };
        if let Some(shard) = next {
            own.is_sent[shard] = true;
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
            self.send_next_prepare(own, id.attempt);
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
            _ => self.is_locked(state, attempt, self.primary(attempt)).then_some(Event::NotCommitted)?,
        };
        self.decide(state, attempt, event);
        Some(())
    }

    /// Tells the coordinator that the proposal has failed, although the commit may still be applied.
    pub(super) fn lose_outcome(&self, state: &mut TxnState, attempt: usize) {
        let aborts = self.has_mutation(TxnMutation::AbortAfterUnknownCommit);
        self.notify(state, attempt, if aborts { Event::NotCommitted } else { Event::OutcomeUnknown });
        state.attempts[attempt].coordinator = None;
    }

    pub(super) fn vanish(&self, state: &mut TxnState, attempt: usize) {
        state.attempts[attempt].coordinator = None;
        if state.attempts[attempt].stage == Stage::Preparing {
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
        let forgets_early = self.has_mutation(TxnMutation::ForgetBeforeAllFinish);
        for shard in self.participants(id.attempt).filter(|shard| *shard == id.shard || forgets_early) {
            self.notify(state, id.attempt, Event::Finished(ShardId(shard as u32)));
        }
    }

    fn decide(&self, state: &mut TxnState, attempt: usize, event: Event) {
        let own = &mut state.attempts[attempt];
        own.stage = Stage::Decided;
        own.votes = Default::default();
        state.waiters.retain(|(waiter, _)| *waiter != attempt);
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
                        let shard = finish.shard as usize;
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
