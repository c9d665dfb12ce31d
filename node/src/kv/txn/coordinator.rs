//! Drives a client's transaction through attempts of a two-phase commit.
//!
//! The first attempt prepares all participants in parallel, and waits only briefly for locks. After a
//! conflict it releases its locks. Later attempts prepare one shard after the other, in ascending order, and
//! wait until shortly before the deadline. The primary is the highest shard and comes last, so every long
//! wait is for a shard above those that the attempt has locked, and no deadlock can form.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_env::memory::MemoryPermit;
use flotilla_proto::kv_v1::command::{self, TxnResult};
use flotilla_proto::kv_v1::txn::{AttemptId, Commit, Prepare, PrepareVote};
use flotilla_proto::kv_v1::txn_step::Kind;
use flotilla_proto::kv_v1::{Code, Query, QueryResult, Reply, Txn, op};
use flotilla_server::quota::Reservation;
use flotilla_server::shares::Charge;
use flotilla_shardkv::coordinator::{Coordinator, Effect, Event};
use flotilla_shardkv::{ShardKv, build_commit, validate_txn};
use flotilla_types::ShardId;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::participant::{apply, check_leader};
use super::routing::StepLimits;
use super::{Transactions, count, missing_result};
use crate::code_probe;
use crate::kv::command_handler::{CommandHandler, RoutedCommand};
use crate::kv::reply::{invalid, read_refusal, timed_out};
use crate::kv::shares::Activity;

/// How long a `Prepare` of a parallel attempt waits for locks.
const PARALLEL_LOCK_WAIT: Duration = Duration::from_millis(5);
/// How long a `Finish` is retried before it is left to the resolver.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// The retry delay suggested to a transaction that times out or is not admitted.
const RETRY_AFTER_MS: u64 = 10;

/// A client's transaction, from its arrival until its last attempt has ended.
pub(super) struct Request {
    pub handler: CommandHandler,
    pub routed: RoutedCommand,
    pub txn: Txn,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// The parts of the other shards, in ascending order.
    pub participants: Vec<(ShardId, Txn)>,
    pub primary_part: Txn,
    /// The limits of a step that may wait long. They leave time to tell the client that nothing was written.
    pub limits: StepLimits,
    /// The memory of the latest votes, in the client's quota.
    votes_memory: Mutex<Vec<Reservation>>,
    _permit: MemoryPermit,
    _charge: Charge,
    _in_flight: TaskTrackerToken,
}

/// Marks an attempt as running until it is dropped.
struct RunningAttempt(Transactions, AttemptId);

impl RunningAttempt {
    fn new(txns: &Transactions, attempt: AttemptId) -> Self {
        txns.0.running.lock().insert(attempt);
        Self(txns.clone(), attempt)
    }
}

impl Drop for RunningAttempt {
    fn drop(&mut self) {
        self.0.0.running.lock().remove(&self.1);
    }
}

impl CommandHandler {
    /// Returns whether a command is a transaction that is not a single write to the log.
    pub(in crate::kv) fn needs_coordinator(&self, routed: &RoutedCommand) -> bool {
        matches!(&routed.op.kind, Some(op::Kind::Txn(txn))
            if txn.is_read_only() || txn.spans_shards(self.topology.shard_count()))
    }

    /// Runs such a transaction in a task of its own, which releases its locks even if the caller is dropped.
    pub(in crate::kv) async fn coordinate(&self, routed: &RoutedCommand) -> Reply {
        let gid = routed.gid();
        let (sender, receiver) = oneshot::channel();
        let reply = match self.admit(routed) {
            Ok(request) => {
                self.spawner.spawn(async move {
                    let reply = match request.txn.is_read_only() {
                        true => Box::pin(request.read()).await,
                        false => Box::pin(request.run_attempts()).await,
                    };
                    // The client may have disconnected.
                    let _ = sender.send(reply);
                });
                receiver.await.unwrap_or_else(|_| timed_out(gid))
            }
            Err(refusal) => refusal,
        };
        Reply { gid: gid.get(), ..reply }
    }

    fn admit(&self, routed: &RoutedCommand) -> Result<Arc<Request>, Reply> {
        let (Some(op::Kind::Txn(txn)), Some(_)) = (&routed.op.kind, routed.id) else {
            let message = "the transaction has no write id; set client, lane, seq and issued_at_ms";
            return Err(invalid(routed.gid(), message));
        };
        let shards = self.topology.shard_count();
        validate_txn(txn)?;
        check_leader(&routed.group)?;
        let _charge = self.pools.charge(Activity::Transaction, routed.account, txn.encoded_len())?;
        let permit =
            self.txns.0.coordinators.try_acquire(txn.encoded_len().max(crate::kv::REQUEST_BYTES_MIN));
        let _permit = permit.ok_or_else(|| overloaded("this node is coordinating too many transactions"))?;
        let mut parts = txn.split(shards);
        let lock_deadline = routed.time_at(8);
        let deadline = routed.wait_deadline();
        Ok(Arc::new(Request {
            handler: self.clone(),
            routed: routed.clone(),
            txn: txn.clone(),
            shards,
            primary_part: parts.remove(&routed.shard).unwrap_or_default(),
            participants: parts.into_iter().collect(),
            limits: StepLimits { lock_wait: Duration::MAX, lock_deadline, deadline },
            votes_memory: Mutex::default(),
            _permit,
            _charge,
            _in_flight: self.replicas.in_flight_calls().token(),
        }))
    }

    /// Sends the `Finish` commands among `effects`, and those that follow from their answers. Returns whether
    /// a decision was deleted.
    pub(super) async fn finish(&self, mut coordinator: Coordinator, mut effects: Vec<Effect>) -> bool {
        let mut sending = FuturesUnordered::new();
        let mut is_forgotten = false;
        loop {
            assert!(!effects.contains(&Effect::Commit), "an attempt that has ended must not commit");
            sending.extend(effects.drain(..).map(|effect| self.send_effect(effect)));
            match sending.next().await {
                Some(Some(Effect::Finish(finish))) => {
                    effects = coordinator.step(Event::Finished(ShardId(finish.shard)));
                }
                Some(Some(Effect::Forget(_))) => is_forgotten = true,
                Some(Some(Effect::Commit) | None) => {}
                None => return is_forgotten,
            }
        }
    }

    // Returns the effect if its shard has applied it.
    async fn send_effect(&self, effect: Effect) -> Option<Effect> {
        let (Effect::Finish(finish) | Effect::Forget(finish)) = &effect else { return None };
        let is_forget = matches!(effect, Effect::Forget(_));
        if is_forget {
            self.txns.hit(code_probe::TXN_FINISHED);
        }
        self.txns.inject_delay().await;
        if self.txns.fires(failpoint::ABANDONED_TXN) {
            return None;
        }
        let limits = StepLimits::within(FINISH_TIMEOUT);
        self.call_shard(ShardId(finish.shard), Kind::Finish(finish.clone()), limits).await.ok()?;
        if is_forget {
            self.txns.hit(code_probe::TXN_FORGOTTEN);
        }
        Some(effect)
    }
}

impl Request {
    /// Makes attempts until one ends without a conflict, or the time is over.
    pub async fn run_attempts(self: &Arc<Self>) -> Reply {
        // One participant is always in ascending order.
        let mut is_parallel = self.participants.len() > 1;
        loop {
            let reply = match self.begin() {
                Ok(attempt) => self.attempt(attempt, is_parallel).await,
                Err(reply) => return reply,
            };
            match reply.code() {
                Code::KeyLocked if is_parallel && self.has_time() => {}
                Code::OutDated if self.has_time() => {}
                Code::OutDated => {
                    return overloaded("the transaction was aborted to release abandoned locks");
                }
                _ => return reply,
            }
            self.handler.txns.hit(code_probe::TXN_CONFLICT);
            is_parallel = false;
        }
    }

    /// Returns whether there is time for another attempt.
    pub fn has_time(&self) -> bool {
        Instant::now() < self.limits.lock_deadline
    }

    /// Counts a vote in the client's quota, until [`Request::release_votes`].
    pub fn hold_vote(&self, vote: &impl Message) {
        self.votes_memory.lock().extend(self.handler.quota.reserve(vote.encoded_len()));
    }

    pub fn release_votes(&self) {
        self.votes_memory.lock().clear();
    }

    // Returns a new attempt in the current epoch, or the reply if the request needs none. That may be the
    // stored outcome of an earlier attempt.
    fn begin(&self) -> Result<AttemptId, Reply> {
        let RoutedCommand { group, shard, .. } = &self.routed;
        let began = group.read_local(Query::BeginTxn(self.routed.to_write(0)));
        let epoch = match began.map_err(|error| read_refusal(self.routed.gid(), error))? {
            QueryResult::TxnEpoch(epoch) => epoch,
            QueryResult::Reply(reply) => return Err(reply),
            _ => return Err(missing_result()),
        };
        if let Some(refusal) = crate::disk::txn_refusal(group, *shard, &self.primary_part) {
            return Err(refusal);
        }
        Ok(AttemptId { primary: shard.get(), epoch, nonce: self.handler.txns.0.env.random.next_u64() })
    }

    // Returns the reply as soon as it is known. The participants are finished in the background.
    async fn attempt(self: &Arc<Self>, attempt: AttemptId, is_parallel: bool) -> Reply {
        let txns = &self.handler.txns;
        let running = RunningAttempt::new(txns, attempt);
        txns.hit(code_probe::TXN_BEGAN);
        let (votes, refusal) = self.collect_votes(attempt, is_parallel).await;
        let mut coordinator = Coordinator::new(attempt, self.participants.len());
        let effects: Vec<_> =
            votes.iter().flat_map(|vote| coordinator.step(Event::Voted(vote.intent))).collect();
        let may_commit = effects.contains(&Effect::Commit);
        assert!(
            !may_commit || votes.len() == self.participants.len(),
            "a commit needs every participant's vote"
        );
        let (reply, event) = match may_commit {
            true => self.commit(build_commit(attempt, votes)).await,
            false => (from_participant(refusal.unwrap_or_else(missing_result)), Event::PrepareFailed),
        };
        self.release_votes();
        let counters = txns.counters();
        count(match (event, reply.code()) {
            (Event::Committed(_), _) => &counters.committed,
            (Event::OutcomeUnknown, _) => &counters.unknown,
            (_, Code::KeyLocked | Code::OutDated) => &counters.conflicts,
            _ => &counters.aborted,
        });
        let effects = coordinator.step(event);
        let request = self.clone();
        self.handler.spawner.spawn(async move {
            request.handler.finish(coordinator, effects).await;
            drop(running);
        });
        reply
    }

    // Returns the votes, and the refusal that kept a participant from voting. A lock conflict, which another
    // attempt may overcome, is returned only if there is no other refusal.
    async fn collect_votes(
        &self,
        attempt: AttemptId,
        is_parallel: bool,
    ) -> (Vec<PrepareVote>, Option<Reply>) {
        for (shard, part) in &self.participants {
            if let Err(refusal) = self.handler.probe_if_suspect(*shard, part, self.limits).await {
                return (Vec::new(), Some(refusal));
            }
        }
        let mut votes = Vec::new();
        let mut refusals = Vec::new();
        let (step, lock_wait) = match is_parallel {
            true => (self.participants.len(), PARALLEL_LOCK_WAIT),
            false => (1, self.limits.lock_wait),
        };
        for parts in self.participants.chunks(step) {
            let limits = StepLimits { lock_wait, ..self.limits };
            let prepares: Vec<_> =
                parts.iter().map(|(shard, part)| self.prepare(attempt, *shard, part, limits)).collect();
            for result in join_all(prepares).await {
                match result {
                    Ok(vote) => votes.push(vote),
                    Err(refusal) => refusals.push(refusal),
                }
            }
            if !refusals.is_empty() {
                break;
            }
        }
        (votes, refusals.into_iter().min_by_key(|refusal| refusal.code() == Code::KeyLocked))
    }

    async fn prepare(
        &self,
        attempt: AttemptId,
        shard: ShardId,
        part: &Txn,
        limits: StepLimits,
    ) -> Result<PrepareVote, Reply> {
        self.handler.txns.inject_delay().await;
        let prepare = Prepare {
            shard: shard.get(),
            attempt,
            part: part.clone(),
            now_ms: 0,
            account: self.routed.account,
        };
        let vote = self.handler.call_shard(shard, Kind::Prepare(prepare), limits).await?.vote;
        vote.inspect(|vote| self.hold_vote(vote)).ok_or_else(missing_result)
    }

    async fn commit(&self, commit: Commit) -> (Reply, Event) {
        let txns = &self.handler.txns;
        let shard = self.routed.shard;
        txns.hit(code_probe::TXN_PREPARED);
        txns.inject_delay().await;
        if txns.fires(failpoint::ABANDONED_TXN) {
            return (timed_out(self.routed.gid()), Event::OutcomeUnknown);
        }
        match self.propose_commit(commit).await {
            Ok((reply, Some(TxnResult::Committed(decision)))) => {
                self.primary_part.ops().for_each(|op| self.handler.expiry.record_write(shard, op));
                txns.hit(code_probe::TXN_COMMITTED);
                (reply, Event::Committed(decision.verdict()))
            }
            // Atomicity relies on `Group::propose`: after any other error the commit is never applied.
            Ok((reply, _)) if reply.code() == Code::Timeout => (reply, Event::OutcomeUnknown),
            Ok((reply, _)) | Err(reply) => (reply, Event::NotCommitted),
        }
    }

    // Proposes the commit once the primary's own keys are unlocked, and again only after `KeyLocked`. The
    // error is the refusal of the lock queue.
    async fn propose_commit(&self, commit: Commit) -> Result<(Reply, Option<TxnResult>), Reply> {
        let RoutedCommand { group, shard, .. } = &self.routed;
        let part = &self.primary_part;
        let find_conflict = |machine: &ShardKv| machine.part_lock_conflict(*shard, part);
        let propose = || async {
            let write = self.routed.to_write(group.command_timestamp().await);
            let write = command::Write { commit: Some(Box::new(commit.clone())), ..write };
            // The first poll queues the proposal.
            let proposed = async { self.handler.txns.hit(code_probe::TXN_COMMIT_PROPOSED) };
            let (applied, ()) =
                futures::future::join(apply(group, command::Kind::Write(write)), proposed).await;
            Some(applied).filter(|(reply, _)| reply.code() != Code::KeyLocked)
        };
        let is_locked = find_conflict(&group.machine()).is_some();
        if !is_locked && let Some(applied) = propose().await {
            return Ok(applied);
        }
        let mut ticket = self.handler.txns.locks().enter(part.keys(), 0, self.limits.lock_deadline)?;
        loop {
            ticket.wait(group, find_conflict).await?;
            if let Some(applied) = propose().await {
                return Ok(applied);
            }
        }
    }
}

/// Removes from a participant's refusal what the client would take to be about the primary.
pub(super) fn from_participant(refusal: Reply) -> Reply {
    Reply { hint: None, config: 0, time_ms: 0, ..refusal }
}

pub(super) fn overloaded(cause: &str) -> Reply {
    let message = format!("{cause}, and nothing was written: retry");
    Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
}
