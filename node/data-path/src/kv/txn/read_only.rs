//! Runs a transaction that writes nothing without locks and without the log.
//!
//! The first round reads every group with ReadIndex. The second begins after all of them have answered, and
//! checks that no key has changed. Both wait for exclusive locks. All keys then had the values that were read
//! at the instant between the rounds. This is the protocol of DynamoDB's read transactions (Idziorek et al.,
//! *Distributed Transactions at Scale in Amazon DynamoDB*, ATC 2023). One group needs only the first round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::txn::ReadVote;
use flotilla_proto::kv_v1::{Code, Reply, Txn};
use flotilla_shardkv::merge_evaluations;
use flotilla_types::ShardId;
use flotilla_types::mutants::{self, Mutant};
use futures::future::try_join;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::coordinator::{Request, VoteMemory, overloaded};
use super::routing::{Groups, Parts, Step, StepLimits, join_parts};
use super::{count, missing_result};
use crate::code_probe;

/// How long the rounds after the first wait for locks. On a hot key, each would otherwise wait for the whole
/// queue, only to find that the key has changed. The first waits long, so that a transaction takes no locks
/// while one of its keys is locked for an unavailable primary.
const LATER_LOCK_WAIT: Duration = Duration::from_millis(50);

impl Request {
    /// Runs a read-only transaction. If its keys change in two tries, or in a slow one, it locks them.
    pub async fn read(self: &Arc<Self>) -> Reply {
        match self.read_gets().await {
            Some(reply) => reply,
            None => Box::pin(self.read_in_rounds()).await,
        }
    }

    async fn read_in_rounds(self: &Arc<Self>) -> Reply {
        loop {
            for lock_wait in [self.limits.lock_wait, LATER_LOCK_WAIT] {
                match self.read_twice(lock_wait).await {
                    Ok(Some(reply)) | Err(reply) => return reply,
                    Ok(None) => {
                        count(&self.handler.context.transactions.counters().reads_changed);
                        self.handler.context.transactions.hit(code_probe::TXN_READ_RETRIED);
                    }
                }
                // A large read would otherwise use up the time of each request before it takes locks.
                if Instant::now() >= self.routed.time_at(1) {
                    break;
                }
            }
            match Box::pin(self.run_attempts()).await {
                // A frozen group grants no locks, but its keys have stopped changing.
                reply if reply.code() != Code::ReadOnly => return reply,
                _ if !self.has_time() => return overloaded("the keys of the transaction kept changing"),
                _ => {}
            }
        }
    }

    // Returns `None` if a key changed between the rounds or is about to. `lock_wait` is for the first round.
    async fn read_twice(&self, lock_wait: Duration) -> Result<Option<Reply>, Reply> {
        let memory = Mutex::new(self.vote_memory());
        let (inline, groups) = self.locate();
        let is_one_group = groups.is_empty();
        let Some(votes) = self.round(self.parts(), &inline, groups, lock_wait, &memory).await? else {
            return Ok(None);
        };
        let mut evaluations = BTreeMap::new();
        let mut checks = Parts::new();
        let large_bytes_max = self.txn.large_bytes_max;
        for ReadVote { shard, evaluation, unchanged } in votes {
            evaluations.insert(ShardId(shard), evaluation);
            checks.insert(ShardId(shard), Txn { compares: unchanged, large_bytes_max, ..Txn::default() });
        }
        if !is_one_group && !mutants::is_injected(Mutant::ReadTxnSkipsValidation) {
            let txns = &self.handler.context.transactions;
            txns.inject_delay().await;
            let (inline, groups) = self.locate();
            let votes = self.round(&checks, &inline, groups, LATER_LOCK_WAIT, &memory).await?;
            if !votes.is_some_and(|votes| votes.iter().all(|vote| vote.evaluation.compares_hold)) {
                return Ok(None);
            }
            count(&txns.counters().reads_confirmed);
        }
        Ok(Some(merge_evaluations(&self.txn, self.shards, &evaluations)))
    }

    // Returns the vote of each shard of `parts`. Returns `None` if a key stayed locked for a short
    // `lock_wait`, or if an inline shard has moved away from the primary.
    async fn round(
        &self,
        parts: &Parts,
        inline: &[ShardId],
        groups: Groups,
        lock_wait: Duration,
        memory: &Mutex<VoteMemory>,
    ) -> Result<Option<Vec<ReadVote>>, Reply> {
        let limits = StepLimits { lock_wait, ..self.limits };
        let own = self.read_inline(join_parts(parts, inline), limits, memory);
        match try_join(own, self.read_groups(parts, groups, limits, memory)).await {
            Ok((mut votes, others)) => {
                votes.extend(others);
                votes.sort_unstable_by_key(|vote| vote.shard);
                let is_complete = votes.iter().map(|vote| ShardId(vote.shard)).eq(parts.keys().copied());
                if is_complete { Ok(Some(votes)) } else { Err(missing_result()) }
            }
            Err(refusal) if refusal.code() == Code::KeyLocked && lock_wait == LATER_LOCK_WAIT => Ok(None),
            Err(refusal) => {
                let machine = self.routed.group.machine();
                match machine.refuse_unless_serving(self.routed.shard) {
                    _ if inline.iter().all(|shard| machine.serves(*shard)) => Err(refusal),
                    Some(redirect) => Err(redirect),
                    None => Ok(None),
                }
            }
        }
    }

    async fn read_inline(
        &self,
        part: Txn,
        limits: StepLimits,
        memory: &Mutex<VoteMemory>,
    ) -> Result<Vec<ReadVote>, Reply> {
        self.handler.context.transactions.inject_delay().await;
        let lock_wait = Duration::from_millis(limits.lock_wait_ms().into());
        let votes = self
            .handler
            .read_round(&self.routed.group, &part, Some(self.routed.contender()), lock_wait)
            .await?;
        memory.lock().hold(votes.iter().map(|vote| &vote.evaluation))?;
        Ok(votes)
    }

    async fn read_groups(
        &self,
        parts: &Parts,
        groups: Groups,
        limits: StepLimits,
        memory: &Mutex<VoteMemory>,
    ) -> Result<Vec<ReadVote>, Reply> {
        let mut calls = self.handler.call(groups, Step::Read(parts, Some(&self.routed)), limits);
        let mut all = Vec::new();
        while let Some((_, result)) = calls.next().await {
            let votes = result?.read_votes;
            memory.lock().hold(votes.iter().map(|vote| &vote.evaluation))?;
            all.extend(votes);
        }
        Ok(all)
    }
}
