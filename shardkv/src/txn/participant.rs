//! A participant's commands: `Prepare` stores an intent and votes, and `Finish` applies or aborts it.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::shares::{self, Ledger, UNMETERED, Usage};
use flotilla_types::{EngineError, IndexedWriteBatch, ShardId};
use prost::Message;

use super::{OpenTxns, retry_later};
use crate::api::command::TxnResult;
use crate::api::op::Kind;
use crate::api::txn::{Finish, Intent, Prepare, PrepareVote, Verdict};
use crate::api::{Code, Op, Reply, Response};
use crate::state_machine::ShardKv;
use crate::validate::validate_part;
use crate::write_batch::ShardWriteBatch;
use crate::write_stager::{FeedEvents, StagedWrite, WriteStager};

impl ShardKv {
    pub(crate) fn prepare(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        prepare: Prepare,
    ) -> Result<Response, EngineError> {
        let shard = ShardId(prepare.shard);
        if let Some(refusal) = self.refuse_unless_serving(shard).or_else(|| self.refuse_if_invalid(&prepare))
        {
            return Ok(refusal.into());
        }
        let mut batch = self.shard_batch(rows, shard);
        let mut intents = self.served_txns(shard).into_iter().flat_map(|open| open.intents.values());
        let vote = match (batch.refuse_if_entry_is_full(), intents.find(|it| it.attempt == prepare.attempt)) {
            (Some(refusal), _) => Err(refusal),
            (None, Some(intent)) if intent.part != prepare.part => {
                Err(Reply::refused(Code::Invalid, "the attempt has already prepared other operations"))
            }
            (None, Some(intent)) => {
                Ok(batch.at_time_of(intent, |batch| batch.vote(&WriteStager::new(batch), intent))?)
            }
            (None, None) => self.prepare_new(batch, prepare)?,
        };
        Ok(match vote {
            Ok(vote) => Response {
                reply: Some(self.served_reply(shard, Reply::ok())),
                txn: Some(TxnResult::Vote(Box::new(vote))),
            },
            Err(refusal) => self.served_reply(shard, refusal).into(),
        })
    }

    fn refuse_if_invalid(&self, prepare: &Prepare) -> Option<Reply> {
        let shard = prepare.shard;
        let primary = prepare.attempt.primary;
        let shards = self.options.shards;
        if primary <= shard || primary >= shards {
            let message =
                format!("the primary of a transaction is its highest shard, which {primary} is not");
            return Some(self.with_gid(Reply::refused(Code::Invalid, message)));
        }
        validate_part(&prepare.part, ShardId(shard), shards).err().map(|refusal| self.with_gid(refusal))
    }

    fn prepare_new(
        &mut self,
        mut batch: ShardWriteBatch<'_, '_>,
        prepare: Prepare,
    ) -> Result<Result<PrepareVote, Reply>, EngineError> {
        if let Some(blocker) = self.served_txns(batch.shard).and_then(|open| open.txn_blocker(&prepare.part))
        {
            return Ok(Err(batch.key_locked(blocker)));
        }
        batch.advance_time(prepare.now_ms);
        let mut stager = WriteStager::new(&batch);
        if let Some(refusal) = batch.load_keys(&mut stager, prepare.part.keys())? {
            return Ok(Err(refusal));
        }
        let intent = batch.new_intent(&mut stager, prepare)?;
        if let Some(refusal) = self.refuse_if_too_many_intents(batch.shard, &intent) {
            return Ok(Err(refusal));
        }
        let vote = batch.vote(&stager, &intent)?;
        batch.state.prepares = intent.number;
        self.put_intent(&mut batch, intent);
        self.store_shard_deferred(batch.shard, batch.state);
        Ok(Ok(vote))
    }

    // The limits of a shard keep its final chunk within one message. That of the group bounds its memory, and
    // the values that the `Finish` commands of one log entry touch, which cannot be refused.
    fn refuse_if_too_many_intents(&self, shard: ShardId, new: &Intent) -> Option<Reply> {
        let limits = &self.options.limits;
        let none = OpenTxns::default();
        let open = self.served_txns(shard).unwrap_or(&none);
        let held: u64 = self.open_txns.values().map(|open| open.intent_bytes + open.touched_bytes).sum();
        let in_shard = || open.intents.values();
        let in_group = self.open_txns.values().flat_map(|open| open.intents.values());
        let keys = |intent: &Intent| intent.part.keys().count() as u64;
        let bytes = |intent: &Intent| intent.encoded_len() as u64;
        let all_bytes = |intent: &Intent| bytes(intent) + u64::from(intent.touched_bytes);
        let intents = open.intents.len() as u64;
        let (limit, unit) = [
            (reached_limit(new, in_shard(), |_| 1, intents, limits.intents_max), "transactions per shard"),
            (
                reached_limit(new, in_shard(), keys, open.locks.len() as u64, limits.locks_max),
                "locks per shard",
            ),
            (
                reached_limit(new, in_shard(), bytes, open.intent_bytes, limits.intent_bytes_max),
                "bytes per shard",
            ),
            (reached_limit(new, in_group, all_bytes, held, limits.group_intent_bytes_max), "bytes per group"),
        ]
        .into_iter()
        .find_map(|(limit, unit)| Some((limit?, unit)))?;
        let message = format!(
            "the prepared transactions of shard {shard} have reached {limit} {unit}; retry, and see \
             `flotilla status` if it lasts"
        );
        Some(retry_later(Code::Overloaded, message))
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
        let shard = ShardId(finish.shard);
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return Ok(refusal);
        }
        if finish.resolutions.iter().any(|resolution| resolution.verdict() == Verdict::Undecided) {
            return Ok(self.with_gid(Reply::refused(Code::Invalid, "an intent to finish has no verdict")));
        }
        let mut batch = self.shard_batch(rows, shard);
        let mut reply = Reply::ok();
        for resolution in finish.resolutions {
            let intent = self.served_txns(shard).and_then(|open| open.intents.get(&resolution.number));
            let Some(intent) = intent.filter(|it| it.attempt == resolution.attempt).map(Arc::clone) else {
                continue;
            };
            if resolution.verdict() != Verdict::Abort {
                let ops = intent.part.branch(resolution.verdict() == Verdict::Then);
                let Some(staged) = batch.at_time_of(&intent, |batch| batch.stage_writes(ops))? else {
                    // Deleting the intent would drop committed writes. The verdict comes from another node,
                    // so it must not stop the replica either: every replica would stop at this entry for
                    // good.
                    let message = format!(
                        "intent {} of shard {shard} cannot apply the committed branch, and keeps its locks",
                        intent.number
                    );
                    reply = Reply::refused(Code::Invalid, message);
                    continue;
                };
                let is_mutant = mutants::is_injected(Mutant::FinishWritesNoEvents);
                staged
                    .commit_with(&mut batch, if is_mutant { FeedEvents::Omit } else { FeedEvents::Record })?;
            }
            // `Expire` may have skipped the locked keys.
            batch.lower_next_expiry(intent.next_expiry_ms);
            self.delete_intent(&mut batch, intent.number);
        }
        for attempt in finish.forget {
            if self.decision(shard, attempt).is_some() {
                self.delete_decision(&mut batch, attempt);
            }
        }
        self.store_shard_deferred(shard, batch.state);
        Ok(self.served_reply(shard, reply))
    }
}

impl ShardWriteBatch<'_, '_> {
    fn new_intent(
        &self,
        stager: &mut WriteStager<'_, '_, '_>,
        prepare: Prepare,
    ) -> Result<Intent, EngineError> {
        let Prepare { attempt, part, now_ms, account, .. } = prepare;
        let mut expiring_keys = BTreeSet::new();
        let mut expiries = Vec::new();
        for key in part.keys() {
            let Some(row) = stager.stored_row(key)?.filter(|row| row.expires_at_ms != 0) else { continue };
            expiries.push(row.expires_at_ms);
            if !row.is_expired(self.state.time_ms) {
                expiring_keys.insert(key.clone());
            }
        }
        Ok(Intent {
            number: self.state.prepares.saturating_add(1),
            attempt,
            compares_hold: stager.all_hold(&part)?,
            part,
            time_ms: self.state.time_ms,
            prepared_at_ms: now_ms,
            counter: self.state.counter,
            expiring_keys: expiring_keys.into_iter().collect(),
            next_expiry_ms: expiries.into_iter().min().unwrap_or(0),
            touched_bytes: u32::try_from(stager.touched_bytes()).unwrap_or(u32::MAX),
            offset_ms: self.state.clock.offset_ms,
            account,
        })
    }

    fn vote(&self, stager: &WriteStager<'_, '_, '_>, intent: &Intent) -> Result<PrepareVote, EngineError> {
        let evaluation = self.evaluate(stager, &intent.part, intent.compares_hold, intent.counter)?;
        Ok(PrepareVote { intent: intent.id(self.shard), evaluation })
    }

    // Calls `stage` with the shard's time set back to when `intent` was prepared. The offset is set back too,
    // or after a clock reset a Unix expiry time that had passed for the vote could be in the future.
    fn at_time_of<T>(&mut self, intent: &Intent, stage: impl FnOnce(&Self) -> T) -> T {
        let current = (self.state.time_ms, self.state.clock.offset_ms, self.has_timestamp);
        self.state.time_ms = intent.time_ms;
        self.state.clock.offset_ms = intent.offset_ms;
        self.has_timestamp = intent.prepared_at_ms != 0;
        let staged = stage(self);
        (self.state.time_ms, self.state.clock.offset_ms, self.has_timestamp) = current;
        staged
    }

    // Executes the writes of a branch. No limit applies, because the vote has checked them all. Returns
    // `None` if the vote refused the branch, which no primary then chooses.
    fn stage_writes(&self, ops: &[Op]) -> Result<Option<StagedWrite>, EngineError> {
        let mut stager = WriteStager::new(self);
        for op in ops.iter().filter_map(|op| op.kind.as_ref()).filter(|op| !matches!(op, Kind::Get(_))) {
            if !stager.run(op)?.is_outcome() {
                return Ok(None);
            }
        }
        Ok(Some(stager.finish()))
    }
}

/// Describes the limit that keeps `new` from joining the `open` intents, whose sizes add up to `used`.
fn reached_limit<'a>(
    new: &Intent,
    open: impl Iterator<Item = &'a Arc<Intent>>,
    size: impl Fn(&Intent) -> u64,
    used: u64,
    capacity: u64,
) -> Option<String> {
    if used + size(new) > capacity {
        return Some(format!("the limit of {capacity}"));
    }
    // Usually all intents together are within one share, and need not be counted.
    if new.account == UNMETERED || used < shares::share(capacity, 0) {
        return None;
    }
    let usage = shares::check(&ledger(open, size), new.account, capacity).err()?;
    Some(format!("this user's share of {}", usage.share))
}

fn ledger<'a>(intents: impl Iterator<Item = &'a Arc<Intent>>, size: impl Fn(&Intent) -> u64) -> Ledger {
    let mut ledger = Ledger::new();
    intents.for_each(|intent| shares::charge(&mut ledger, intent.account, size(intent)));
    ledger
}
