//! A primary's part: it begins an attempt, records the decision of a commit, and answers `Inquire`.

use flotilla_types::limits::TXN_BYTES_MAX;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, IndexedWriteBatch, Reader, ShardId};

use super::evaluate::reads_too_large;
use super::{OpenTxns, retry_later};
use crate::api::command::{TxnResult, Write};
use crate::api::txn::{AttemptId, Commit, Decision, Evaluation, Inquire, PrepareVote, Verdict};
use crate::api::{Code, QueryResult, Reply, Response};
use crate::state_machine::ShardKv;
use crate::validate::validate_request;
use crate::write_batch::ShardWriteBatch;

/// Returns the [`Commit`] of an attempt from the votes of all its participants, in any order.
///
/// If the results of a branch exceed the limit on reads, they are replaced by the refusal that the primary
/// would give. That keeps the commit within one log entry.
pub fn build_commit(attempt: AttemptId, mut votes: Vec<PrepareVote>) -> Commit {
    votes.sort_unstable_by_key(|vote| vote.intent);
    let branches: [fn(&mut Evaluation) -> &mut Reply; 2] = [|it| &mut it.then_reply, |it| &mut it.else_reply];
    for branch in branches {
        let replies: Vec<_> = votes.iter_mut().map(|vote| branch(&mut vote.evaluation)).collect();
        let values =
            replies.iter().flat_map(|reply| &reply.results).filter_map(|result| result.value.as_ref());
        if values.map(|value| value.len()).sum::<usize>() > TXN_BYTES_MAX {
            let refusal = reads_too_large();
            let with_results = replies.into_iter().filter(|reply| !reply.results.is_empty());
            with_results.for_each(|reply| *reply = refusal.clone());
        }
    }
    Commit { attempt, votes, forget: Vec::new() }
}

impl ShardKv {
    /// Returns the epoch for a new attempt of `write`, or the reply that makes an attempt unnecessary.
    pub(crate) fn begin_attempt(&self, rows: &dyn Reader, write: Write) -> Result<QueryResult, EngineError> {
        let write = match validate_request(write, self.options.shards) {
            Ok(write) => write,
            Err(refusal) => return Ok(QueryResult::Reply(self.with_gid(refusal))),
        };
        let reply = match self.refuse_unless_serving(write.shard) {
            Some(refusal) => Some(refusal),
            None if self.is_frozen() => Some(self.stored_reply_or_read_only(rows, &write)?),
            None => self.stored_reply(rows, &write)?,
        };
        Ok(reply.map_or(QueryResult::TxnEpoch(self.state(write.shard).txn_epoch), QueryResult::Reply))
    }

    /// Returns the decision of `attempt`, if the group serves `shard` and the shard has it.
    pub(crate) fn decision(&self, shard: ShardId, attempt: AttemptId) -> Option<&Decision> {
        self.served_txns(shard)?.decisions.get(&attempt).map(AsRef::as_ref)
    }

    /// Stores the decision of a commit that has been applied with `reply`.
    pub(crate) fn record_decision(
        &mut self,
        batch: &mut ShardWriteBatch<'_, '_>,
        commit: &Commit,
        reply: &Reply,
    ) {
        assert!(reply.is_outcome(), "a refused commit must leave no decision");
        let verdict = if reply.code() == Code::Ok { Verdict::Then } else { Verdict::Else };
        let intents = commit.votes.iter().map(|vote| vote.intent).collect();
        self.put_decision(batch, Decision { attempt: commit.attempt, verdict: verdict.into(), intents });
    }

    /// Deletes the decisions of `attempts` that are in shards which the group serves.
    pub(crate) fn forget(&mut self, rows: &mut IndexedWriteBatch<'_>, attempts: &[AttemptId]) {
        for &attempt in attempts {
            let shard = ShardId(attempt.primary);
            if self.decision(shard, attempt).is_some() {
                let mut batch = self.shard_batch(rows, shard);
                self.delete_decision(&mut batch, attempt);
                self.store_shard_deferred(shard, batch.state);
            }
        }
    }

    pub(crate) fn inquire(&mut self, inquire: Inquire) -> Response {
        let Inquire { attempt, intent } = inquire;
        let shard = ShardId(attempt.primary);
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return refusal.into();
        }
        let verdict = match self.decision(shard, attempt) {
            Some(decision) if decision.intents.contains(&intent) => decision.verdict(),
            Some(_) => Verdict::Abort,
            // An attempt takes its epoch from applied state, so any other epoch has already ended.
            None if attempt.epoch != self.state(shard).txn_epoch => Verdict::Abort,
            None if mutants::is_injected(Mutant::InquireKeepsEpoch) => Verdict::Abort,
            None => {
                let mut state = self.state(shard).clone();
                state.txn_epoch = state.txn_epoch.saturating_add(1);
                self.store_shard_deferred(shard, state);
                Verdict::Abort
            }
        };
        let reply = Some(self.served_reply(shard, Reply::ok()));
        Response { reply, txn: Some(TxnResult::Verdict(verdict.into())) }
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Returns a refusal unless `attempt` may commit now. `open` are the shard's open transactions.
    pub(crate) fn refuse_commit(&self, attempt: AttemptId, open: Option<&OpenTxns>) -> Option<Reply> {
        let shard = self.shard;
        let epoch = self.state.txn_epoch;
        let max = self.limits.decisions_max;
        if attempt.epoch != epoch {
            let message = format!(
                "the attempt began in epoch {} of shard {shard}, which is now in epoch {epoch}; start another",
                attempt.epoch
            );
            return Some(Reply::refused(Code::OutDated, message));
        }
        let decisions = &open?.decisions;
        if decisions.contains_key(&attempt) {
            return Some(Reply::refused(Code::OutDated, "the attempt has already committed"));
        }
        let listed: usize = decisions.values().map(|decision| decision.intents.len()).sum();
        let listed_max = self.limits.locks_max;
        (decisions.len() as u64 >= max || listed as u64 >= listed_max).then(|| {
            let message = format!(
                "shard {shard} has reached the limit of {max} committed transactions, or {listed_max} of \
                 their parts, that other shards have yet to apply; retry, and see `flotilla status` if it lasts"
            );
            retry_later(Code::Overloaded, message)
        })
    }
}
