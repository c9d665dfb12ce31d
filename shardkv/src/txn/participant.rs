//! The participants' commands: `Prepare` stores intents and votes, and `Finish` applies or aborts them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::shares::{self, Account, Ledger, UNMETERED, Usage};
use flotilla_types::{EngineError, IndexedWriteBatch, ShardId};
use prost::Message;

use super::evaluate::Work;
use super::open::held_bytes;
use super::{OpenTxns, key_locked, retry_later};
use crate::api::command::TxnResult;
use crate::api::op::Kind;
use crate::api::txn::{Finish, Intent, Prepare, PrepareVote, PrepareVotes, Resolution, Verdict};
use crate::api::{Code, Op, Reply, Response, Txn};
use crate::expiry::Deadlines;
use crate::state_machine::ShardKv;
use crate::validate::{too_large, validate_txn};
use crate::write::refuse_if_entry_is_full;
use crate::write_batch::ShardWriteBatch;
use crate::write_stager::{Detail, FeedEvents, StagedWrite, WriteStager};

/// An intent that is stored once all shards of its `Prepare` have voted.
struct NewIntent {
    shard: ShardId,
    intent: Intent,
    /// The number of versions that either branch takes at most.
    versions: u64,
}

impl ShardKv {
    pub(crate) fn prepare(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        prepare: Prepare,
    ) -> Result<Response, EngineError> {
        Ok(match self.try_prepare(rows, &prepare)? {
            Ok(votes) => Response {
                reply: Some(self.with_gid(Reply::ok())),
                txn: Some(TxnResult::Votes(PrepareVotes { votes })),
            },
            Err(refusal) => self.with_gid(refusal).into(),
        })
    }

    // Changes nothing but holds until every shard has voted.
    fn try_prepare(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        prepare: &Prepare,
    ) -> Result<Result<Vec<PrepareVote>, Reply>, EngineError> {
        let parts = match self.split_served(&prepare.part) {
            Ok(parts) => parts,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let refusal = self
            .refuse_wrong_primary(prepare.attempt.primary, &parts)
            .or_else(|| refuse_if_entry_is_full(rows, &self.options.limits))
            .or_else(|| self.prepare_lock_conflict(prepare).map(key_locked))
            .or_else(|| self.refuse_second_large_txn(prepare));
        if let Some(refusal) = refusal {
            return Ok(Err(refusal));
        }
        let mut work = Work::default();
        let mut votes = Vec::with_capacity(parts.len());
        let mut created = Vec::with_capacity(parts.len());
        for (shard, part) in parts {
            self.release_holds(shard, part.keys(), prepare.now_ms);
            let mut batch = self.shard_batch(rows, shard);
            let mut intents = self.served_txns(shard).into_iter().flat_map(|open| open.intents.values());
            // After a move, a repeated `Prepare` may find its intents in only some of its shards.
            let vote = match intents.find(|intent| intent.attempt == prepare.attempt) {
                Some(intent) if intent.part != part => {
                    Err(Reply::refused(Code::Invalid, "the attempt has already prepared other operations"))
                }
                Some(intent) => batch.at_time_of(intent, |batch| batch.vote_again(intent, &mut work))?,
                None => batch.vote_first(prepare, part, &mut work)?.map(|(vote, new)| {
                    created.push(new);
                    vote
                }),
            };
            match vote {
                Ok(vote) => votes.push(vote),
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
        if let Some(refusal) = self.refuse_if_too_many_intents(&created) {
            return Ok(Err(refusal));
        }
        for NewIntent { shard, intent, versions } in created {
            let mut batch = self.shard_batch(rows, shard);
            batch.advance_time(prepare.now_ms);
            batch.state.prepares = intent.number;
            batch.state.counter = intent.counter.saturating_add(versions);
            batch.record_events(intent.counter, Vec::new());
            self.put_intent(&mut batch, intent);
            self.store_shard_deferred(shard, batch.state);
        }
        Ok(Ok(votes))
    }

    /// Validates a group's part of a transaction and returns the part of each shard, or the redirect of the
    /// first shard that the group does not serve.
    pub(super) fn split_served(&self, part: &Txn) -> Result<BTreeMap<ShardId, Txn>, Reply> {
        validate_txn(part)?;
        let parts = part.split(self.options.shards);
        let refusal = parts.keys().find_map(|shard| self.refuse_unless_serving(*shard));
        refusal.map_or(Ok(parts), Err)
    }

    fn refuse_wrong_primary(&self, primary: u32, parts: &BTreeMap<ShardId, Txn>) -> Option<Reply> {
        (primary >= self.options.shards || parts.keys().any(|shard| shard.get() >= primary)).then(|| {
            let message =
                format!("the primary of a transaction is its highest shard, which {primary} is not");
            Reply::refused(Code::Invalid, message)
        })
    }

    // The limits of a shard keep its final chunk within one message. That of the group bounds its memory, and
    // the values that the `Finish` commands of one log entry touch, which cannot be refused. A large
    // transaction needs neither, because its intents never move and a group has only one such transaction.
    fn refuse_if_too_many_intents(&self, created: &[NewIntent]) -> Option<Reply> {
        let first = created.first().filter(|new| !new.intent.part.is_large())?;
        // An intent repeats the keys that have a TTL, so one with long keys may never fit.
        let largest = created.iter().map(|new| new.intent.encoded_len()).max()?;
        let max = self.options.limits.intent_bytes_max as usize;
        if largest > max {
            return Some(too_large("the transaction with its locks in one shard", largest, max));
        }
        let in_shards = created.iter().find_map(|new| Some((new.shard, self.reached_shard_limit(new)?)));
        let (shard, limit) = in_shards.or_else(|| {
            let added = created.iter().map(|new| held_bytes(&new.intent)).sum();
            let open = self.open_txns.values().flat_map(|open| open.small_intents());
            let used = self.open_txns.values().map(|open| open.held_bytes).sum();
            let capacity = self.options.limits.group_intent_bytes_max;
            let limit = reached_limit(first.intent.account, added, open, held_bytes, used, capacity)?;
            Some((first.shard, format!("{limit} bytes per group")))
        })?;
        let message = format!(
            "the prepared transactions of shard {shard} have reached {limit}; retry, and see \
             `flotilla status` if it lasts"
        );
        Some(retry_later(Code::Overloaded, message))
    }

    fn reached_shard_limit(&self, new: &NewIntent) -> Option<String> {
        let limits = &self.options.limits;
        let none = OpenTxns::default();
        let open = self.served_txns(new.shard).unwrap_or(&none);
        let check = |size: fn(&Intent) -> u64, used: u64, capacity: u64, unit: &str| {
            let added = size(&new.intent);
            let limit = reached_limit(new.intent.account, added, open.small_intents(), size, used, capacity)?;
            Some(format!("{limit} {unit} per shard"))
        };
        check(|_| 1, open.intents.len() as u64, limits.intents_max, "transactions")
            .or_else(|| {
                check(
                    |it| it.part.keys().count() as u64,
                    open.locks.len() as u64 - open.large_locks,
                    limits.locks_max,
                    "locks",
                )
            })
            .or_else(|| {
                check(|it| it.encoded_len() as u64, open.intent_bytes, limits.intent_bytes_max, "bytes")
            })
    }

    /// Returns the usage of the user with the most intents in `shard`.
    pub(crate) fn largest_intent_usage(&self, shard: ShardId) -> Option<Usage> {
        Usage::largest(
            &ledger(self.served_txns(shard)?.intents.values(), |_| 1),
            self.options.limits.intents_max,
        )
    }

    pub(crate) fn finish(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        finish: Finish,
    ) -> Result<Reply, EngineError> {
        if finish.resolutions.iter().any(|resolution| resolution.verdict() == Verdict::Undecided) {
            return Ok(self.with_gid(Reply::refused(Code::Invalid, "an intent to finish has no verdict")));
        }
        let mut first_refusal = None;
        for resolution in finish.resolutions {
            let refusal = self.finish_intent(rows, resolution)?;
            first_refusal = first_refusal.or(refusal);
        }
        self.forget(rows, &finish.forget);
        Ok(self.with_gid(first_refusal.unwrap_or_else(Reply::ok)))
    }

    // Returns a refusal if the intent may still be open.
    fn finish_intent(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        resolution: Resolution,
    ) -> Result<Option<Reply>, EngineError> {
        let shard = ShardId(resolution.shard);
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return Ok(Some(refusal));
        }
        let intent = self.served_txns(shard).and_then(|open| open.intents.get(&resolution.number));
        let Some(intent) = intent.filter(|it| it.attempt == resolution.attempt).map(Arc::clone) else {
            return Ok(None);
        };
        let mut batch = self.shard_batch(rows, shard);
        if resolution.verdict() != Verdict::Abort {
            let ops = intent.part.branch(resolution.verdict() == Verdict::Then);
            let is_halved = intent.part.is_large() && mutants::is_injected(Mutant::LargeTxnPartlyApplied);
            let ops = if is_halved { &ops[..ops.len() / 2] } else { ops };
            let Some(staged) = batch.at_time_of(&intent, |batch| batch.stage_writes(&intent, ops))? else {
                // Deleting the intent would drop committed writes. The verdict comes from another node, so it
                // must not stop the replica either: every replica would stop at this entry for good.
                let message = format!(
                    "intent {} of shard {shard} cannot apply the committed branch, and keeps its locks",
                    intent.number
                );
                return Ok(Some(Reply::refused(Code::Invalid, message)));
            };
            let is_mutant = mutants::is_injected(Mutant::FinishWritesNoEvents);
            staged.commit_with(&mut batch, if is_mutant { FeedEvents::Omit } else { FeedEvents::Record })?;
        }
        // `Expire` may have skipped the locked keys.
        batch.state.lower_next_expiry(intent.next_expiry_ms);
        self.delete_intent(&mut batch, intent.number);
        self.store_shard_deferred(shard, batch.state);
        Ok(None)
    }
}

impl ShardWriteBatch<'_, '_> {
    // Returns the vote of a shard that has no intent of the attempt, and the intent that it needs.
    fn vote_first(
        &mut self,
        prepare: &Prepare,
        part: Txn,
        work: &mut Work,
    ) -> Result<Result<(PrepareVote, NewIntent), Reply>, EngineError> {
        self.advance_time(prepare.now_ms);
        let mut stager = WriteStager::new(self).after_touching(work.touched_bytes);
        if let Some(refusal) = self.load_part(&mut stager, &part)? {
            return Ok(Err(refusal));
        }
        let writes = |ops: &[Op]| ops.iter().filter(|op| !op.is_read_only()).count() as u64;
        let mut versions = writes(&part.then_ops).max(writes(&part.else_ops));
        let mut expiring_keys = BTreeSet::new();
        let mut expiries = Vec::new();
        for (key, is_written) in part.accesses() {
            let Some(row) = stager.stored_row(key, Detail::Header)?.filter(|row| row.expires_at_ms != 0)
            else {
                continue;
            };
            expiries.push(row.expires_at_ms);
            if !row.is_expired(self.state.time_of(key)) {
                expiring_keys.insert(key.clone());
            } else if is_written && self.is_watched() {
                versions += 1;
            }
        }
        let deadlines = stager.deadlines(&part, prepare.now_ms);
        let intent = Intent {
            number: self.state.prepares.saturating_add(1),
            attempt: prepare.attempt,
            compares_hold: stager.all_hold(&part)?,
            holds: self.state.holds_of(part.keys()),
            part,
            time_ms: self.state.time_ms,
            prepared_at_ms: prepare.now_ms,
            counter: self.state.counter,
            expiring_keys: expiring_keys.into_iter().collect(),
            next_expiry_ms: expiries.into_iter().min().unwrap_or(0),
            touched_bytes: u32::try_from(stager.touched_bytes() - work.touched_bytes).unwrap_or(u32::MAX),
            offset_ms: self.state.clock.offset_ms,
            account: prepare.account,
            was_watched: self.is_watched(),
            passed_deadline_ms: deadlines.passed_ms,
            next_deadline_ms: deadlines.next_ms,
        };
        let vote = self.vote(&stager, &intent, work)?;
        Ok(Ok((vote, NewIntent { shard: self.shard, intent, versions })))
    }

    fn vote_again(
        &self,
        intent: &Intent,
        work: &mut Work,
    ) -> Result<Result<PrepareVote, Reply>, EngineError> {
        let mut stager = WriteStager::for_intent(self, intent).after_touching(work.touched_bytes);
        if let Some(refusal) = self.load_part(&mut stager, &intent.part)? {
            return Ok(Err(refusal));
        }
        self.vote(&stager, intent, work).map(Ok)
    }

    fn vote(
        &self,
        stager: &WriteStager<'_, '_, '_>,
        intent: &Intent,
        work: &mut Work,
    ) -> Result<PrepareVote, EngineError> {
        let deadlines = Deadlines { passed_ms: intent.passed_deadline_ms, next_ms: intent.next_deadline_ms };
        let evaluation = self.evaluate(stager, &intent.part, intent.compares_hold, deadlines, work)?;
        Ok(PrepareVote { intent: intent.id(self.shard), evaluation })
    }

    // Calls `stage` with the shard's time set back to when `intent` was prepared. The offset is set back too,
    // or after a clock reset a Unix expiry time that had passed for the vote could be in the future.
    fn at_time_of<T>(&mut self, intent: &Intent, stage: impl FnOnce(&Self) -> T) -> T {
        let current = (self.state.time_ms, self.state.clock.offset_ms, self.has_timestamp);
        self.state.time_ms = intent.time_ms;
        self.state.clock.offset_ms = intent.offset_ms;
        self.has_timestamp = intent.prepared_at_ms != 0;
        let holds = std::mem::replace(&mut self.state.holds, intent.holds.clone());
        let staged = stage(self);
        self.state.holds = holds;
        (self.state.time_ms, self.state.clock.offset_ms, self.has_timestamp) = current;
        staged
    }

    // Executes the writes of a branch. No limit applies, because the vote has checked them all. Returns
    // `None` if the vote refused the branch, which no primary then chooses.
    fn stage_writes(&self, intent: &Intent, ops: &[Op]) -> Result<Option<StagedWrite>, EngineError> {
        let mut stager = WriteStager::for_intent(self, intent);
        for op in ops.iter().filter_map(|op| op.kind.as_ref()).filter(|op| !matches!(op, Kind::Get(_))) {
            if !stager.run(op)?.is_outcome() {
                return Ok(None);
            }
        }
        Ok(Some(stager.finish()))
    }
}

/// Describes the limit that keeps `account` from adding intents of size `added` to the `open` ones, whose
/// sizes add up to `used`.
fn reached_limit<'a>(
    account: Account,
    added: u64,
    open: impl Iterator<Item = &'a Arc<Intent>>,
    size: impl Fn(&Intent) -> u64,
    used: u64,
    capacity: u64,
) -> Option<String> {
    if used + added > capacity {
        return Some(format!("the limit of {capacity}"));
    }
    // Usually all intents together are within one share, and need not be counted.
    if account == UNMETERED || used < shares::share(capacity, 0) {
        return None;
    }
    let usage = shares::check(&ledger(open, size), account, capacity).err()?;
    Some(format!("this user's share of {}", usage.share))
}

fn ledger<'a>(intents: impl Iterator<Item = &'a Arc<Intent>>, size: impl Fn(&Intent) -> u64) -> Ledger {
    let mut ledger = Ledger::new();
    intents.for_each(|intent| shares::charge(&mut ledger, intent.account, size(intent)));
    ledger
}
