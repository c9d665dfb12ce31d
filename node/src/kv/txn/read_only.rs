//! Runs a transaction that writes nothing without locks and without the log.
//!
//! The first round reads every shard with ReadIndex. The second begins after all of them have answered, and
//! checks that no key has changed. Both wait for exclusive locks. All keys then had the values that were read
//! at the instant between the rounds. This is the protocol of DynamoDB's read transactions (Idziorek et al.,
//! *Distributed Transactions at Scale in Amazon DynamoDB*, ATC 2023). One shard needs only the first round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::txn::ReadVote;
use flotilla_proto::kv_v1::txn_step::Kind;
use flotilla_proto::kv_v1::{Code, ReadRound, Reply, Txn};
use flotilla_shardkv::merge_evaluations;
use flotilla_types::ShardId;
use flotilla_types::mutants::{self, Mutant};
use futures::stream::{FuturesUnordered, TryStreamExt};

use super::coordinator::{Request, from_participant, overloaded};
use super::routing::StepLimits;
use super::{count, missing_result};
use crate::code_probe;

/// How long the rounds after the first wait for locks. On a hot key, each would otherwise wait for the whole
/// queue, only to find that the key has changed. The first waits long, so that a transaction takes no locks
/// while one of its keys is locked for an unavailable primary.
const LATER_LOCK_WAIT: Duration = Duration::from_millis(50);

impl Request {
    /// Runs a read-only transaction. After two tries in which its keys changed, it locks them.
    pub async fn read(self: &Arc<Self>) -> Reply {
        loop {
            for lock_wait in [self.limits.lock_wait, LATER_LOCK_WAIT] {
                let result = self.read_twice(lock_wait).await;
                self.release_votes();
                match result {
                    Ok(Some(reply)) | Err(reply) => return reply,
                    Ok(None) => {
                        count(&self.handler.txns.counters().reads_changed);
                        self.handler.txns.hit(code_probe::TXN_READ_RETRIED);
                    }
                }
            }
            match self.run_attempts().await {
                // A frozen group grants no locks, but its keys have stopped changing.
                reply if reply.code() != Code::ReadOnly => return reply,
                _ if !self.has_time() => return overloaded("the keys of the transaction kept changing"),
                _ => {}
            }
        }
    }

    // Returns `None` if a key changed between the rounds or is about to. `lock_wait` is for the first round.
    async fn read_twice(&self, lock_wait: Duration) -> Result<Option<Reply>, Reply> {
        let mut parts = self.participants.clone();
        parts.push((self.routed.shard, self.primary_part.clone()));
        let mut evaluations = BTreeMap::new();
        let mut checks = Vec::new();
        let Some(votes) = self.round(parts, lock_wait).await? else { return Ok(None) };
        for (shard, ReadVote { evaluation, unchanged }) in votes {
            evaluations.insert(shard, evaluation);
            checks.push((shard, Txn { compares: unchanged, ..Txn::default() }));
        }
        if checks.len() > 1 && !mutants::is_injected(Mutant::ReadTxnSkipsValidation) {
            let txns = &self.handler.txns;
            txns.inject_delay().await;
            let votes = self.round(checks, LATER_LOCK_WAIT).await?;
            if !votes.is_some_and(|votes| votes.iter().all(|(_, vote)| vote.evaluation.compares_hold)) {
                return Ok(None);
            }
            count(&txns.counters().reads_confirmed);
        }
        Ok(Some(merge_evaluations(&self.txn, self.shards, &evaluations)))
    }

    // Returns `None` if a key stayed locked for a short `lock_wait`.
    async fn round(
        &self,
        parts: Vec<(ShardId, Txn)>,
        lock_wait: Duration,
    ) -> Result<Option<Vec<(ShardId, ReadVote)>>, Reply> {
        let limits = StepLimits { lock_wait, ..self.limits };
        let reads: FuturesUnordered<_> =
            parts.into_iter().map(|(shard, part)| self.read_shard(shard, part, limits)).collect();
        match reads.try_collect().await {
            Err(refusal) if refusal.code() == Code::KeyLocked && lock_wait == LATER_LOCK_WAIT => Ok(None),
            result => result.map(Some),
        }
    }

    // The primary is read only on this node, so that its redirects reach the client.
    async fn read_shard(
        &self,
        shard: ShardId,
        part: Txn,
        limits: StepLimits,
    ) -> Result<(ShardId, ReadVote), Reply> {
        self.handler.txns.inject_delay().await;
        let round = ReadRound { shard: shard.get(), part: Some(part) };
        let vote = if shard == self.routed.shard {
            let lock_wait = Duration::from_millis(limits.lock_wait_ms().into());
            self.handler.read_round(&self.routed.group, round, lock_wait).await?
        } else {
            let result = self.handler.call_shard(shard, Kind::Read(round), limits).await;
            result.map_err(from_participant)?.read_vote.ok_or_else(missing_result)?
        };
        self.hold_vote(&vote);
        Ok((shard, vote))
    }
}
