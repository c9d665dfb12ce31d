//! The shards' command handlers: the four steps of the two-phase commit, expiry and moves.

use std::array;

use flotilla_shardkv::api::txn::Verdict;

use super::request::{Lock, Locks, Op, ShardSet, conflict};
use super::state::{
    Attempt, Decision, Intent, IntentRef, Message, Phase, PrepareVote, Row, Shard, Ticket, TxnState, Values,
};
use super::steps::Route;
use super::{SHARD_KEYS, SHARDS, TxnModel, TxnMutation};

/// Whether the reply to a prepare reaches the coordinator.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum VoteDelivery {
    Delivered,
    Lost,
}

/// What the primary answers to a commit.
pub(super) enum CommitResult {
    /// This attempt has committed with this branch.
    Committed(Verdict),
    /// An earlier attempt has committed with this branch.
    Stored(Verdict),
    /// An intent locks a key of an inline shard.
    Locked,
    /// An inline shard is not served, the group is frozen or the epoch has passed.
    Refused,
}

impl TxnModel {
    /// Returns the locks that an attempt needs in a shard now.
    pub(super) fn needed_locks(&self, state: &TxnState, attempt: usize, shard: usize) -> Locks {
        let mut locks = self.request(attempt).access(shard);
        for (lock, value) in locks.iter_mut().zip(state.shards[shard].values()) {
            let has_ttl = value.is_some_and(|value| value.has_ttl);
            if *lock == Lock::Shared && has_ttl && !self.has_mutation(TxnMutation::ExpiringKeysShared) {
                *lock = Lock::Exclusive;
            }
        }
        locks
    }

    /// Returns whether an intent holds a lock that conflicts with those that the attempt needs.
    pub(super) fn is_locked(&self, state: &TxnState, attempt: usize, shards: ShardSet) -> bool {
        shards.iter().any(|shard| {
            let mut intents = state.shards[shard].intents.iter();
            intents.any(|intent| conflict(intent.locks, self.needed_locks(state, attempt, shard)))
        })
    }

    /// Returns the values of the keys that an attempt uses in a shard, and hides the others.
    fn used_values(&self, attempt: usize, shard: usize, values: Values) -> Values {
        let access = self.request(attempt).access(shard);
        array::from_fn(|index| values[index].filter(|_| access[index] != Lock::None))
    }

    /// Applies `Prepare` to all of `shards` or to none. A shard that has the attempt's intent votes again.
    pub(super) fn prepare(
        &self,
        state: &mut TxnState,
        attempt: usize,
        shards: ShardSet,
        delivery: VoteDelivery,
    ) -> Option<()> {
        let first = shards.iter().next()?;
        (!state.served(first)?.is_frozen || self.has_mutation(TxnMutation::FreezeAllowsPrepare))
            .then_some(())?;
        let served = state.served_with(first).filter(|shard| shards.contains(shard));
        (served == shards || self.has_mutation(TxnMutation::PrepareAcceptsMovedShard)).then_some(())?;
        let new = shards.filter(|shard| state.shards[shard].intent_of(attempt).is_none());
        let checked = match self.mutation {
            Some(TxnMutation::PrepareIgnoresLocks) => ShardSet::default(),
            Some(TxnMutation::PrepareChecksFirstShardLocks) => new.filter(|shard| shard == first),
            _ => new,
        };
        let is_locked = self.is_locked(state, attempt, checked);
        let queues = self.has_lock_queues
            && state.attempts[attempt].needs_votes(shards)
            && (new == shards || self.has_mutation(TxnMutation::RepeatedPrepareQueues));
        let ticket = Ticket { attempt, shards };
        if queues && (is_locked || self.is_behind_ticket(state, ticket)) {
            return (!state.tickets.contains(&ticket)).then(|| state.tickets.push(ticket));
        }
        (!is_locked).then_some(())?;
        let sender = &state.attempts[attempt];
        if new.iter().any(|shard| sender.was_prepared[shard] && !sender.needs_vote(shard)) {
            (state.late_prepares < self.late_prepares).then(|| state.late_prepares += 1)?;
        }
        state.dequeue(attempt, shards);
        for shard in shards.iter() {
            let existing = state.shards[shard].intent_of(attempt);
            let intent = existing.unwrap_or_else(|| self.create_intent(state, attempt, shard));
            if existing.is_none() && !served.contains(shard) {
                // The mutation has stored the intent in a copy that no group will serve.
                state.shards[shard].intents.pop();
            }
            if delivery == VoteDelivery::Delivered {
                let values = self.used_values(attempt, shard, state.shards[shard].values_at(intent.is_late));
                self.receive_vote(state, intent.id, PrepareVote { number: intent.id.number, values });
            }
        }
        Some(())
    }

    fn create_intent(&self, state: &mut TxnState, attempt: usize, shard: usize) -> Intent {
        state.attempts[attempt].was_prepared[shard] = true;
        let mut locks = self.needed_locks(state, attempt, shard);
        if self.has_mutation(TxnMutation::NoSharedLocks) {
            locks = locks.map(|lock| if lock == Lock::Shared { Lock::None } else { lock });
        }
        let own = &mut state.shards[shard];
        own.prepares += 1;
        let id = IntentRef { attempt, shard, number: own.prepares };
        let intent = Intent { id, locks, is_late: own.is_late, counter: own.counter };
        if !self.has_mutation(TxnMutation::PrepareReservesNoVersions) {
            own.counter += self.request(attempt).writes_max(shard);
        }
        own.intents.push(intent);
        state.send(Message::Inquire(id));
        intent
    }

    /// Applies the commit of an attempt, or a write within one group.
    pub(super) fn commit(&self, state: &mut TxnState, attempt: usize) -> CommitResult {
        let request = self.request(attempt);
        let index = self.request_index(attempt);
        let shard = self.primary(attempt);
        let Some(primary) = state.served(shard) else { return CommitResult::Refused };
        if let Some(stored) = primary.sessions[index] {
            return CommitResult::Stored(stored);
        }
        let Attempt { inline, votes, epoch, .. } = state.attempts[attempt];
        let has_votes = votes.iter().any(Option::is_some);
        let ignores_epoch = !has_votes
            || self.has_mutation(TxnMutation::CommitIgnoresEpoch)
            || self.has_mutation(TxnMutation::ReadOnlyCommitIgnoresEpoch) && request.is_read_only();
        let is_frozen = primary.is_frozen && !self.has_mutation(TxnMutation::FreezeAllowsCommit);
        if is_frozen || primary.epoch != epoch && !ignores_epoch {
            return CommitResult::Refused;
        }
        let served = state.served_with(shard);
        let has_left = inline.iter().any(|other| !served.contains(other));
        if has_left && !self.has_mutation(TxnMutation::CommitAcceptsMovedShard) {
            return CommitResult::Refused;
        }
        let checked = match self.mutation {
            Some(TxnMutation::WritesIgnoreLocks) => ShardSet::default(),
            Some(TxnMutation::CommitChecksPrimaryLocks) => ShardSet::of([shard]),
            _ => inline,
        };
        if self.is_locked(state, attempt, checked) {
            return CommitResult::Locked;
        }
        let at_primary_time = self.has_mutation(TxnMutation::InlineShardAtPrimaryTime);
        let times = state.shards.each_ref().map(|own| if at_primary_time { primary } else { own }.is_late);
        let mut seen = votes.map(|vote| vote.map_or(Values::default(), |vote| vote.values));
        for other in inline.iter() {
            seen[other] = self.used_values(attempt, other, state.shards[other].values_at(times[other]));
        }
        let holds = request.if_absent.is_none_or(|key| seen[key.shard][key.index].is_none());
        let verdict = if holds { Verdict::Then } else { Verdict::Else };
        let decision = Decision { verdict, numbers: votes.map(|vote| vote.map(|vote| vote.number)) };
        let applies_voted = self.has_mutation(TxnMutation::CommitAppliesVotedShard);
        for other in served.iter().filter(|other| inline.contains(*other) || applies_voted) {
            let own = &mut state.shards[other];
            self.run_branch(own, attempt, other, verdict, times[other], own.counter);
        }
        let primary = &mut state.shards[shard];
        primary.decisions[attempt] = has_votes.then_some(decision);
        let has_session = !request.is_read_only() && !self.has_mutation(TxnMutation::CommitIgnoresSession);
        primary.sessions[index] = has_session.then_some(verdict);
        self.commit_to_oracle(state, attempt, seen, decision);
        CommitResult::Committed(verdict)
    }

    fn commit_to_oracle(
        &self,
        state: &mut TxnState,
        attempt: usize,
        seen: [Values; SHARDS],
        decision: Decision,
    ) {
        let oracle = &mut state.oracle;
        let index = self.request_index(attempt);
        oracle.wrong_reply |=
            seen != array::from_fn(|shard| self.used_values(attempt, shard, oracle.store[shard]));
        let is_repeat = oracle.outcomes[index].replace(decision.verdict).is_some();
        oracle.committed_twice |= is_repeat && !self.request(attempt).is_read_only();
        oracle.decisions[attempt] = Some(decision);
        for op in self.branch(attempt, decision.verdict) {
            let key = op.key();
            oracle.store[key.shard][key.index] = op.apply(index, oracle.get(key));
        }
    }

    fn branch(&self, attempt: usize, verdict: Verdict) -> &[Op] {
        let request = self.request(attempt);
        if verdict == Verdict::Then { &request.then_ops } else { &request.else_ops }
    }

    /// Applies the writes with the versions after `version`. Each also advances the counter, for its event.
    fn run_branch(
        &self,
        own: &mut Shard,
        attempt: usize,
        shard: usize,
        verdict: Verdict,
        is_late: bool,
        mut version: u8,
    ) {
        for op in self.branch(attempt, verdict).iter().filter(|op| op.key().shard == shard && op.is_write()) {
            let index = op.key().index;
            let old = own.values_at(is_late)[index];
            let new = op.apply(self.request_index(attempt), old);
            if old.is_none() && new.is_none() {
                continue;
            }
            own.counter += 1;
            version += 1;
            match new {
                Some(value) => own.rows[index] = Some(Row { value, version }),
                None => self.remove_row(own, index, TxnMutation::DeleteKeepsRemoved),
            }
        }
    }

    fn remove_row(&self, shard: &mut Shard, index: usize, keeps_removed: TxnMutation) {
        if let Some(row) = shard.rows[index].take().filter(|_| !self.has_mutation(keeps_removed)) {
            shard.removed[index] = shard.removed[index].max(row.version);
        }
    }

    /// Returns the copy of a shard that a message reaches, if that copy applies it. The mutations make a
    /// sealed copy and a pulling copy apply it, and a frozen group refuse it.
    fn receiver<'s>(
        &self,
        state: &'s mut TxnState,
        shard: usize,
        route: Route,
        [sealed, pulling, frozen]: [TxnMutation; 3],
    ) -> Option<&'s mut Shard> {
        let copy = match route {
            Route::LatestCopy => &mut state.shards[shard],
            Route::OtherCopy => state.other_copy.as_deref_mut().filter(|_| shard == self.moving_shard)?,
        };
        let applies = match copy.phase {
            Phase::Serving => !(copy.is_frozen && self.has_mutation(frozen)),
            Phase::Sealed => self.has_mutation(sealed),
            Phase::Pulling => self.has_mutation(pulling),
        };
        applies.then_some(copy)
    }

    pub(super) fn finish(
        &self,
        state: &mut TxnState,
        id: IntentRef,
        verdict: Verdict,
        route: Route,
    ) -> Option<()> {
        use TxnMutation::{FreezeRefusesFinish, PullingShardAnswersFinish, SealedShardAnswersFinish};
        let mutations = [SealedShardAnswersFinish, PullingShardAnswersFinish, FreezeRefusesFinish];
        let shard = self.receiver(state, id.shard, route, mutations)?;
        let is_named = |intent: &Intent| {
            intent.id == id
                || intent.id.attempt == id.attempt && self.has_mutation(TxnMutation::FinishIgnoresNumber)
        };
        let intent = shard.intents.iter().position(is_named).map(|position| shard.intents.remove(position));
        if verdict == Verdict::Abort {
            return Some(());
        }
        if let Some(intent) = intent {
            let is_late = if self.has_mutation(TxnMutation::FinishAtShardTime) {
                shard.is_late
            } else {
                intent.is_late
            };
            self.run_branch(shard, id.attempt, id.shard, verdict, is_late, intent.counter);
            let oracle = &mut state.oracle;
            oracle.applied_twice |= oracle.applied[id.attempt][id.shard].replace(verdict).is_some();
        }
        if state.attempts[id.attempt].awaits(id) {
            self.receive_finished(state, id);
        }
        Some(())
    }

    /// Applies `Inquire` at the primary, and returns the verdict.
    pub(super) fn inquire(&self, state: &mut TxnState, id: IntentRef, route: Route) -> Option<Verdict> {
        use TxnMutation::{FreezeRefusesInquire, PullingShardAnswersInquire, SealedShardAnswersInquire};
        let mutations = [SealedShardAnswersInquire, PullingShardAnswersInquire, FreezeRefusesInquire];
        let epoch = state.attempts[id.attempt].epoch;
        let primary = self.receiver(state, self.primary(id.attempt), route, mutations)?;
        let Some(decision) = primary.decisions[id.attempt] else {
            if !self.has_mutation(TxnMutation::InquireKeepsEpoch) {
                primary.epoch = primary.epoch.max(epoch + 1);
            }
            return Some(Verdict::Abort);
        };
        let is_listed = decision.numbers[id.shard] == Some(id.number)
            || self.has_mutation(TxnMutation::InquireIgnoresNumber);
        Some(if is_listed { decision.verdict } else { Verdict::Abort })
    }

    pub(super) fn forget(&self, state: &mut TxnState, attempt: usize) -> Option<()> {
        let primary = self.primary(attempt);
        state.served(primary)?;
        state.shards[primary].decisions[attempt] = None;
        state.attempts[attempt].is_forgetting = false;
        Some(())
    }

    /// Advances a shard's time or, once it has advanced, removes the expired rows that are not locked.
    pub(super) fn expire(&self, state: &mut TxnState, shard: usize) -> Option<()> {
        state.served(shard).filter(|shard| !shard.is_frozen)?;
        let own = &mut state.shards[shard];
        if !std::mem::replace(&mut own.is_late, true) {
            return Some(());
        }
        for index in 0..SHARD_KEYS {
            let is_locked = own.intents.iter().any(|intent| intent.locks[index] != Lock::None);
            if own.values()[index].is_none()
                && (!is_locked || self.has_mutation(TxnMutation::ExpireIgnoresLocks))
            {
                self.remove_row(own, index, TxnMutation::ExpireKeepsRemoved);
            }
        }
        Some(())
    }

    /// Takes the next step of a move: the seal, the final chunk, or the deletion at the source.
    pub(super) fn advance_move(&self, state: &mut TxnState) -> Option<()> {
        let latest = &mut state.shards[self.moving_shard];
        let other = state.other_copy.as_deref_mut()?;
        state.move_steps += 1;
        if other.phase == Phase::Sealed {
            let keeps = self.has_mutation(TxnMutation::SourceKeepsIntents);
            let intents = if keeps { std::mem::take(&mut other.intents) } else { Vec::new() };
            let next_target =
                Shard { group: other.group, phase: Phase::Pulling, intents, ..Shard::default() };
            state.other_copy = (state.move_steps < 3 * self.moves).then(|| Box::new(next_target));
        } else if latest.phase == Phase::Serving {
            latest.phase = Phase::Sealed;
            state.tickets.retain(|ticket| !ticket.shards.contains(self.moving_shard));
        } else {
            let installed = self.install(latest, other);
            *other = std::mem::replace(latest, installed);
        }
        Some(())
    }

    fn install(&self, source: &Shard, target: &Shard) -> Shard {
        let mut shard = Shard { group: target.group, phase: Phase::Serving, ..source.clone() };
        match self.mutation {
            Some(TxnMutation::IntentsNotMoved) => shard.intents.clear(),
            Some(TxnMutation::DecisionsNotMoved) => shard.decisions = target.decisions,
            Some(TxnMutation::PrepareNumberNotMoved) => shard.prepares = target.prepares,
            Some(TxnMutation::EpochNotMoved) => shard.epoch = target.epoch,
            Some(TxnMutation::RemovedNotMoved) => shard.removed = target.removed,
            _ => {}
        }
        shard.intents.extend(target.intents.iter().filter(|intent| !source.has_intent(intent.id)));
        shard
    }
}
