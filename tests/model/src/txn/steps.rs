//! The stateright [`Model`] implementation of the transaction model.

use flotilla_shardkv::api::txn::Verdict;
use stateright::{Model, Property};

use super::commands::VoteDelivery;
use super::request::{Read, ShardSet};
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
    /// `Prepare` reaches the group of these shards, and their votes reach the coordinator.
    Prepare(usize, ShardSet),
    /// The same, but the votes are lost.
    PrepareUnanswered(usize, ShardSet),
    /// The coordinator finds the keys of its own group free.
    PassTicket(usize),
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
    /// The read asks the group of its second key for both keys.
    QueryGroup,
}

impl Model for TxnModel {
    type State = TxnState;
    type Action = TxnStep;

    fn init_states(&self) -> Vec<TxnState> {
        let mut state = TxnState::default();
        for (id, shard) in state.shards.iter_mut().enumerate() {
            shard.group = self.groups.map_or(id as u8, |groups| groups[id]);
        }
        for key in self.present.iter().chain(&self.expiring) {
            let value = Value { digits: 9, has_ttl: self.expiring.contains(key) };
            let shard = &mut state.shards[key.shard];
            shard.counter += 1;
            shard.rows[key.index] = Some(Row { value, version: shard.counter });
            state.oracle.store[key.shard][key.index] = Some(value);
        }
        let group = self.target_group.unwrap_or(SHARDS as u8);
        state.other_copy =
            (self.moves > 0).then(|| Box::new(Shard { group, phase: Phase::Pulling, ..Shard::default() }));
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
        if matches!(self.read, Some(Read::Txn(_))) {
            steps.push(TxnStep::Query(1));
            steps.extend(
                (self.groups.is_some() && state.reader.moments.is_empty()).then_some(TxnStep::QueryGroup),
            );
        }
    }

    fn next_state(&self, last: &TxnState, step: TxnStep) -> Option<TxnState> {
        let mut next = last.clone();
        let state = &mut next;
        match step {
            TxnStep::Begin(attempt) => self.begin(state, attempt)?,
            TxnStep::Prepare(attempt, shards) => {
                self.prepare(state, attempt, shards, VoteDelivery::Delivered)?
            }
            TxnStep::PrepareUnanswered(attempt, shards) => {
                self.prepare(state, attempt, shards, VoteDelivery::Lost)?
            }
            TxnStep::PassTicket(attempt) => self.pass_ticket(state, attempt)?,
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
            TxnStep::Freeze(shard) => {
                last.served_with(shard).iter().for_each(|id| state.shards[id].is_frozen = true)
            }
            TxnStep::Query(position) => self.query(state, position)?,
            TxnStep::QueryGroup => self.query_group(state)?,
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
        let mut add_prepare = |shards: ShardSet| {
            let is_first = shards.iter().any(|shard| !own.was_prepared[shard]);
            add(true, TxnStep::Prepare(attempt, shards));
            add(self.has_lock_queues && is_first, TxnStep::PrepareUnanswered(attempt, shards));
        };
        for part in own.sent_parts() {
            add_prepare(part);
            if state.move_steps > 0 && part.count() > 1 && part.contains(self.moving_shard) {
                add_prepare(ShardSet::of([self.moving_shard]));
                add_prepare(part.filter(|shard| shard != self.moving_shard));
            }
        }
        let awaits_ticket = state.awaits_ticket(attempt);
        let is_proposed = own.stage == Stage::Proposed && !awaits_ticket;
        add(awaits_ticket, TxnStep::PassTicket(attempt));
        add(is_proposed, TxnStep::Commit(attempt));
        add(own.is_running(), TxnStep::TimeOut(attempt));
        add(own.is_running() && is_proposed, TxnStep::LoseOutcome(attempt));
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
    ///
    /// A key that is created after a miss must get a higher version than the miss reported, or `AbsentSince`
    /// would overlook it.
    fn update_oracle(&self, state: &mut TxnState) {
        let oracle = &mut state.oracle;
        for (id, shard) in state.shards.iter().enumerate() {
            for index in
                (0..SHARD_KEYS).filter(|index| shard.is_late && shard.exclusive_lock(*index).is_none())
            {
                oracle.store[id][index].take_if(|value| value.has_ttl);
            }
            let mut in_group = state.shards.iter().filter(|other| other.group == shard.group);
            if shard.is_frozen
                && (in_group.all(|other| other.intents.is_empty())
                    || self.has_mutation(TxnMutation::ProofIgnoresIntents))
            {
                oracle.checkpoints[id].get_or_insert(shard.values());
            }
        }
        if let Some(Read::Get(key)) = self.read
            && state.shards[key.shard].exclusive_lock(key.index).is_none()
            && let Some(missed_at) = oracle.missed_at.take()
        {
            let shard = &state.shards[key.shard];
            let created = shard.values()[key.index].and(shard.rows[key.index]);
            oracle.wrong_reply |= created.is_some_and(|row| row.version <= missed_at);
        }
        if let Some(read) = self.read.filter(|_| !state.reader.moments.is_empty()) {
            Self::record_moment(state, read);
        }
    }
}
