//! The liveness check: every state is either settled or has an enabled step that its sender keeps retrying.
//!
//! Each such step increases [`TxnState::progress`], so the cluster settles once coordinators stop vanishing.
//! The deadline of a request does not count: a cycle of ordered attempts that only a deadline breaks is a
//! deadlock. The limit on an attempt's wait counts only after a move, which can change the order of locks.

use flotilla_shardkv::api::txn::Verdict;
use stateright::Model;

use super::state::{Attempt, IntentRef, Message, Stage};
use super::steps::Route;
use super::{TxnModel, TxnMutation, TxnState, TxnStep};

impl TxnState {
    /// Returns whether no attempt is running, and no intent, decision or ticket remains.
    pub(super) fn is_settled(&self) -> bool {
        self.open_rows() == 0 && self.tickets.is_empty() && !self.attempts.iter().any(Attempt::is_running)
    }
}

impl TxnStep {
    /// Returns whether a step of this kind can be one that its sender retries.
    pub(super) fn can_be_retried(self) -> bool {
        !matches!(
            self,
            Self::LoseOutcome(_)
                | Self::Vanish(_)
                | Self::Expire(_)
                | Self::Freeze(_)
                | Self::Query(_)
                | Self::QueryGroup
        )
    }
}

impl TxnModel {
    pub(super) fn can_make_progress(&self, state: &TxnState) -> bool {
        let mut steps = Vec::new();
        self.actions(state, &mut steps);
        steps.into_iter().any(|step| self.is_retried(state, step) && self.next_state(state, step).is_some())
    }

    /// Old messages that merely remain in the network do not count, because they may be lost.
    fn is_retried(&self, state: &TxnState, step: TxnStep) -> bool {
        match step {
            TxnStep::Move | TxnStep::PassTicket(_) => true,
            TxnStep::Prepare(attempt, shards) => state.attempts[attempt].needs_votes(shards),
            TxnStep::Commit(attempt) => state.attempts[attempt].is_running(),
            TxnStep::TimeOut(attempt) if self.ordered_attempts.contains(&attempt) => {
                state.move_steps > 0 && !self.has_mutation(TxnMutation::OrderedAttemptWaits)
            }
            TxnStep::TimeOut(attempt) => {
                state.attempts[attempt].stage == Stage::Preparing
                    && !state.awaits_ticket(attempt)
                    && !self.has_mutation(TxnMutation::ParallelAttemptWaits)
            }
            TxnStep::Resume(attempt) | TxnStep::Forget(attempt) => {
                self.recovers(state, self.primary(attempt))
            }
            TxnStep::Deliver(Message::Inquire(id), _) => self.keeps_inquiring(state, id),
            TxnStep::Deliver(Message::Finish(id, verdict), _) => {
                verdict != Verdict::Abort && state.attempts[id.attempt].awaits(id)
                    || self.keeps_inquiring(state, id)
                        && self.inquire(&mut state.clone(), id, Route::LatestCopy) == Some(verdict)
            }
            _ => false,
        }
    }

    fn recovers(&self, state: &TxnState, shard: usize) -> bool {
        !(state.shards[shard].is_frozen && self.has_mutation(TxnMutation::FreezeStopsRecovery))
    }

    /// The primary's leader answers an inquiry about a running attempt without a verdict.
    fn keeps_inquiring(&self, state: &TxnState, id: IntentRef) -> bool {
        let is_asked_about = |attempt: &usize| match self.has_mutation(TxnMutation::RunningPerRequest) {
            true => self.request_index(*attempt) == self.request_index(id.attempt),
            false => *attempt == id.attempt,
        };
        state.shards[id.shard].has_intent(id)
            && self.recovers(state, id.shard)
            && !self.attempts().filter(is_asked_about).any(|attempt| state.attempts[attempt].is_running())
    }
}
