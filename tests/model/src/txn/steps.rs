//! The stateright [`Model`] implementation of the transaction model.

use flotilla_shardkv::api::txn::Verdict;
use stateright::{Model, Property};

use super::commands::VoteDelivery;
use super::request::Read;
use super::state::{IntentRef, Message, Phase, Row, Shard, Stage, Value};
use super::{SHARD_KEYS, SHARDS, TxnModel, TxnMutation, TxnState, properties};

/// The copy of a shard that a message reaches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// The copy that serves, or that served last.
    LatestCopy,
    /// The copy that a move's target is pulling, or that its source has not deleted yet.
    OtherCopy,
}

/// A transition of the model. A number without a description is an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnStep {
    /// The client sends a request to the primary's leader.
    Begin(usize),
    /// `Prepare` reaches a participant, and the vote reaches the coordinator: (attempt, shard).
    Prepare(usize, usize),
    /// The same, but the vote is lost.
    PrepareUnanswered(usize, usize),
    /// The primary applies the commit.
    Commit(usize),
    /// The coordinator stops waiting for a vote or a lock.
    TimeOut(usize),
    /// The proposal of the commit fails, but the entry may still be committed.
    LoseOutcome(usize),
    /// The coordinator crashes or loses its leadership.
    Vanish(usize),
    /// The primary's leader finds a decision without a coordinator.
    Resume(usize),
    /// A message reaches a copy of its shard, and the reply reaches the sender.
    Deliver(Message, Route),
    /// The primary deletes the decision.
    Forget(usize),
    /// The time of this shard advances, or it removes its expired rows.
    Expire(usize),
    /// The move takes its next step.
    Move,
    /// The group of this shard is frozen.
    Freeze(usize),
    /// The read queries the shard of its first (0) or second (1) key.
    Query(usize),
}

impl Model for TxnModel {
    type State = TxnState;
    type Action = TxnStep;

    fn init_states(&self) -> Vec<TxnState> {
        let mut state = TxnState::default();
        for key in self.present.iter().chain(&self.expiring) {
            let value = Value { digits: 9, has_ttl: self.expiring.contains(key) };
            let shard = &mut state.shards[key.shard];
            shard.counter += 1;
            shard.rows[key.index] = Some(Row { value, version: shard.counter });
            state.oracle.store[key.shard][key.index] = Some(value);
        }
        state.other_copy =
            (self.moves > 0).then(|| Box::new(Shard { phase: Phase::Pulling, ..Shard::default() }));
        vec![state]
    }

    fn actions(&self, state: &TxnState, steps: &mut Vec<TxnStep>) {
        self.attempts().for_each(|attempt| self.push_attempt_steps(state, attempt, steps));
        for message in &state.messages {
            steps.push(TxnStep::Deliver(*message, Route::LatestCopy));
            steps.extend(state.other_copy.is_some().then_some(TxnStep::Deliver(*message, Route::OtherCopy)));
        }
        steps.extend(state.other_copy.is_some().then_some(TxnStep::Move));
        steps.extend(self.expiring_shard.map(TxnStep::Expire));
        if self.freezes {
            steps.extend(self.shards().filter(|shard| !state.shards[*shard].is_frozen).map(TxnStep::Freeze));
        }
        steps.extend(self.read.map(|_| TxnStep::Query(0)));
        steps.extend(matches!(self.read, Some(Read::Txn(_))).then_some(TxnStep::Query(1)));
    }

    fn next_state(&self, last: &TxnState, step: TxnStep) -> Option<TxnState> {
        let mut next = last.clone();
        let state = &mut next;
        match step {
            TxnStep::Begin(attempt) => self.begin(state, attempt)?,
            TxnStep::Prepare(attempt, shard) => {
                self.prepare(state, attempt, shard, VoteDelivery::Delivered)?
            }
            TxnStep::PrepareUnanswered(attempt, shard) => {
                self.prepare(state, attempt, shard, VoteDelivery::Lost)?
            }
            TxnStep::Commit(attempt) => self.apply_commit(state, attempt)?,
            TxnStep::TimeOut(attempt) => self.time_out(state, attempt)?,
            TxnStep::LoseOutcome(attempt) => self.lose_outcome(state, attempt),
            TxnStep::Vanish(attempt) => self.vanish(state, attempt),
            TxnStep::Resume(attempt) => self.resume(state, attempt)?,
            TxnStep::Deliver(Message::Finish(id, verdict), route) => {
                self.finish(state, id, verdict, route)?
            }
            TxnStep::Deliver(Message::Inquire(id), route) => {
                let verdict = self.inquire(state, id, route)?;
                state.send(Message::Finish(id, verdict));
            }
            TxnStep::Forget(attempt) => self.forget(state, attempt)?,
            TxnStep::Expire(shard) => self.expire(state, shard)?,
            TxnStep::Move => self.advance_move(state)?,
            TxnStep::Freeze(shard) => state.shards[shard].is_frozen = true,
            TxnStep::Query(position) => self.query(state, position)?,
        }
        self.drop_dead_messages(state);
        self.update_oracle(state);
        if next == *last {
            return None;
        }
        let must_progress = self.mutation.is_none() && step.can_be_retried();
        assert!(
            !must_progress || next.progress() > last.progress(),
            "{step:?} makes no progress in {last:?}"
        );
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl TxnModel {
    fn push_attempt_steps(&self, state: &TxnState, attempt: usize, steps: &mut Vec<TxnStep>) {
        let own = &state.attempts[attempt];
        let mut add = |is_enabled: bool, step| steps.extend(is_enabled.then_some(step));
        if own.stage == Stage::NotBegun {
            let may_begin = if attempt == self.requests.len() {
                state.attempts[0].stage != Stage::NotBegun
            } else {
                !self.is_sequential || attempt == 0 || state.oracle.outcomes[attempt - 1].is_some()
            };
            return add(may_begin, TxnStep::Begin(attempt));
        }
        for shard in (0..SHARDS).filter(|shard| own.is_sent[*shard]) {
            add(true, TxnStep::Prepare(attempt, shard));
            add(self.has_lock_queues && !own.was_prepared[shard], TxnStep::PrepareUnanswered(attempt, shard));
        }
        add(own.stage == Stage::Proposed, TxnStep::Commit(attempt));
        add(own.is_running(), TxnStep::TimeOut(attempt));
        add(own.is_running() && own.stage == Stage::Proposed, TxnStep::LoseOutcome(attempt));
        add(own.coordinator.is_some(), TxnStep::Vanish(attempt));
        let has_decision = state.shards.iter().any(|shard| shard.decisions[attempt].is_some());
        add(has_decision && own.coordinator.is_none() && !own.is_forgetting, TxnStep::Resume(attempt));
        add(own.is_forgetting, TxnStep::Forget(attempt));
    }

    /// Drops the messages about a participant that has no intent of their attempt and cannot get a late one,
    /// unless a coordinator needs the reply. Such an inquiry could still raise the epoch, but that only makes
    /// other attempts abort, which they may do at any time.
    fn drop_dead_messages(&self, state: &mut TxnState) {
        let TxnState { shards, attempts, messages, late_prepares, .. } = state;
        let may_have_intent = |id: IntentRef| {
            *late_prepares < self.late_prepares
                || shards[id.shard].intents.iter().any(|intent| intent.id.attempt == id.attempt)
        };
        messages.retain(|message| match *message {
            Message::Inquire(id) | Message::Finish(id, Verdict::Abort) => may_have_intent(id),
            Message::Finish(id, _) => may_have_intent(id) || attempts[id.attempt].awaits(id),
        });
    }

    /// Expires keys in the ideal store, takes the checkpoints, and shows the ideal store to the read.
    fn update_oracle(&self, state: &mut TxnState) {
        let oracle = &mut state.oracle;
        for (id, shard) in state.shards.iter().enumerate() {
            for index in
                (0..SHARD_KEYS).filter(|index| shard.is_late && shard.exclusive_lock(*index).is_none())
            {
                oracle.store[id][index].take_if(|value| value.has_ttl);
            }
            if shard.is_frozen
                && (shard.intents.is_empty() || self.has_mutation(TxnMutation::ProofIgnoresIntents))
            {
                oracle.checkpoints[id].get_or_insert(shard.values());
            }
        }
        if let Some(read) = self.read.filter(|_| !state.reader.moments.is_empty()) {
            Self::record_moment(state, read);
        }
    }
}
