//! Drives a client's transaction through attempts of a two-phase commit.
//!
//! Every other group gets one `Prepare`. The shards of the coordinator's own group are *inline*: the commit
//! evaluates them, and they need no intents.
//!
//! An *ordered* attempt visits the groups in ascending order of their ids. At its own group it takes a ticket
//! in the lock queue, which keeps later prepares off the inline keys until the commit. So it only ever waits
//! in a group above those in which it holds keys, and no deadlock can form. A shard that moves takes its
//! locks out of that order, which is why such a wait is limited all the same.
//!
//! With several other groups, the first attempt is *parallel*. It prepares them all at once, and waits only
//! briefly for locks.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::Backoff;
use flotilla_env::failpoints::failpoint;
use flotilla_proto::kv_v1::command::{self, TxnResult};
use flotilla_proto::kv_v1::txn::{AttemptId, Commit, Evaluation, IntentId, PrepareVote};
use flotilla_proto::kv_v1::{Code, Query, QueryResult, Reply, Txn, op};
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_resources::resource::{Permit, Resource};
use flotilla_shardkv::coordinator::{Coordinator, Effect, Event};
use flotilla_shardkv::{ShardKv, build_commit, is_expiry_conflict, validate_txn};
use flotilla_types::limits::COMMAND_BYTES_MAX;
use flotilla_types::shares::UNMETERED;
use flotilla_types::{ShardId, shard_of_key};
use futures::FutureExt;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::participant::check_leader;
use super::routing::{Groups, HOLDER_LOCK_WAIT, Parts, Step, StepLimits, join_parts};
use super::{count, missing_result, results_too_large};
use crate::code_probe;
use crate::kv::REQUEST_BYTES_MIN;
use crate::kv::command_handler::{CommandHandler, RoutedCommand, TIMEOUT_MAX};
use crate::kv::lock_queue::Ticket;
use crate::kv::quota::with_counted_reply;
use crate::kv::reply::{invalid, read_refusal, timed_out};
use crate::kv::shares::{pool_refusal, try_acquire};

/// The bounds on how long a parallel attempt waits for locks. Within them it outwaits a `Finish` in flight.
const PARALLEL_LOCK_WAIT_MIN: Duration = Duration::from_millis(5);
const PARALLEL_LOCK_WAIT_MAX: Duration = Duration::from_millis(100);
/// The pause, without locks, after an attempt that met a reservation.
const RESERVED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));
/// A node that runs fewer attempts admits another however slow its participants are.
const ATTEMPTS_GUARANTEED: usize = 64;
/// Any other node requires that the request has time for this many commits of its slowest participant.
const COMMITS_NEEDED: u32 = 4;
/// The size of votes that a request may hold however much memory the others use.
const VOTE_BYTES_GUARANTEED: usize = 256 * 1024;
/// The retry delay suggested to a transaction that times out or is not admitted.
const RETRY_AFTER_MS: u64 = 10;

/// A client's transaction, from its arrival until its last attempt has ended.
pub(super) struct Request {
    pub handler: CommandHandler,
    pub routed: RoutedCommand,
    pub txn: Txn,
    /// The number of shards in the cluster.
    pub shards: u32,
    parts: OnceLock<Parts>,
    /// The limits of a step that may wait long. They leave time to tell the client that nothing was written.
    pub limits: StepLimits,
    /// The size for which it has `_permit`.
    bytes: usize,
    _permit: Permit,
    _in_flight: TaskTrackerToken,
}

/// How an attempt takes its locks, and how long it waits for one while it holds others.
#[derive(Clone, Copy)]
enum Locking {
    Parallel(Duration),
    Ordered(Duration),
}

/// What an attempt has collected.
struct Prepared {
    /// All intents that have voted, even if there was no memory for their votes.
    intents: Vec<IntentId>,
    votes: Vec<PrepareVote>,
    memory: VoteMemory,
    /// Keeps prepares off the inline keys.
    ticket: Option<Ticket>,
}

/// Counts the votes of one attempt or read in the memory pool of coordinators.
pub(super) struct VoteMemory {
    pool: Resource,
    request_bytes: usize,
    bytes: usize,
    permits: Vec<Permit>,
}

impl VoteMemory {
    /// Counts the evaluations of votes, or returns the refusal of their request.
    pub fn hold<'v>(&mut self, evaluations: impl Iterator<Item = &'v Evaluation>) -> Result<(), Reply> {
        let added: usize = evaluations.map(Evaluation::encoded_len).sum();
        let total = self.bytes + added;
        if total > COMMAND_BYTES_MAX {
            return Err(results_too_large());
        }
        // A request is checked only once, so that large ones do not all fail halfway.
        let becomes_large = self.bytes <= VOTE_BYTES_GUARANTEED && total > VOTE_BYTES_GUARANTEED;
        let of_others = self.pool.used().saturating_sub(self.request_bytes + self.bytes);
        if becomes_large && of_others > 2 * self.pool.usable() {
            return Err(overloaded("this node holds too many results of transactions"));
        }
        self.bytes = total;
        self.permits.push(self.pool.force_acquire(UNMETERED, added));
        Ok(())
    }
}

impl CommandHandler {
    /// Returns whether a command is a transaction that is not a single write to its group's log.
    pub(in crate::kv) fn needs_coordinator(&self, routed: &RoutedCommand) -> bool {
        let Some(op::Kind::Txn(txn)) = &routed.op.kind else { return false };
        let shards = self.context.topology.shard_count();
        let machine = routed.group.machine();
        let is_inline = |shard| shard == routed.shard || machine.serves(shard);
        txn.is_read_only() || !txn.keys().all(|key| is_inline(shard_of_key(key, shards)))
    }

    /// Runs such a transaction in a task of its own, which releases its locks even if the caller is dropped.
    pub(in crate::kv) async fn coordinate(&self, routed: &RoutedCommand) -> Reply {
        let gid = routed.gid();
        let (sender, receiver) = oneshot::channel();
        let reply = match self.admit(routed) {
            Ok(request) => {
                self.context.env.spawner.spawn(async move {
                    let work = match request.txn.is_read_only() {
                        true => request.read().boxed(),
                        false => request.run_attempts().boxed(),
                    };
                    let work = poll_blocking_if(request.txn.is_large(), work).boxed();
                    let reply =
                        with_counted_reply(&request.handler.quota, gid, &request.routed.op, work).await;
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
        let shards = self.context.topology.shard_count();
        validate_txn(txn)?;
        check_leader(&routed.group)?;
        let bytes = txn.footprint().max(REQUEST_BYTES_MIN);
        let full = || overloaded("this node is coordinating too many transactions");
        let permit = try_acquire(&self.context.transactions.0.coordinators, routed.account, bytes);
        let _permit = permit.map_err(|exhausted| pool_refusal(&exhausted, full))?;
        let lock_deadline = routed.time_at(8);
        let deadline = routed.wait_deadline();
        Ok(Arc::new(Request {
            handler: self.clone(),
            routed: routed.clone(),
            txn: txn.clone(),
            shards,
            parts: OnceLock::new(),
            limits: StepLimits { lock_wait: TIMEOUT_MAX, lock_deadline, deadline },
            bytes,
            _permit,
            _in_flight: self.context.replicas.in_flight_calls().token(),
        }))
    }
}

impl Request {
    /// Returns the part of each shard.
    pub fn parts(&self) -> &Parts {
        self.parts.get_or_init(|| self.txn.split(self.shards))
    }

    /// Makes attempts until one ends without a conflict, or the time is over.
    pub async fn run_attempts(self: &Arc<Self>) -> Reply {
        let txns = &self.handler.context.transactions;
        // The parallel prepares of a large transaction could take each other's memory.
        let mut may_be_parallel = self.bytes <= txns.0.coordinators.usable() / 8;
        let mut ordered_wait = HOLDER_LOCK_WAIT;
        let mut pauses = 0;
        loop {
            let (inline, groups) = self.locate();
            let inline = join_parts(self.parts(), &inline);
            let latency = groups.keys().map(|gid| txns.0.latencies.of(*gid)).max().unwrap_or_default();
            let locking = match may_be_parallel && groups.len() > 1 {
                true => {
                    Locking::Parallel((latency * 2).clamp(PARALLEL_LOCK_WAIT_MIN, PARALLEL_LOCK_WAIT_MAX))
                }
                false => Locking::Ordered(ordered_wait),
            };
            let attempt = match self.begin(&inline, latency) {
                Ok(attempt) => attempt,
                Err(reply) => return reply,
            };
            self.handler.record_attempt(&self.routed.group, &inline);
            let reply = if groups.is_empty() {
                // All shards have moved into this group since the request arrived.
                Box::pin(self.write(None, &inline, TIMEOUT_MAX)).await.0
            } else {
                self.attempt(attempt, &inline, groups, locking).await
            };
            match (reply.code(), locking) {
                (Code::OutDated, _) if !self.has_time() => {
                    return overloaded(
                        "a shard move or the release of abandoned locks aborted the transaction",
                    );
                }
                _ if !self.has_time() => return reply,
                // The next attempt waits for that shard before it takes any locks.
                (Code::NotReady, _) if self.has_suspect_shard() => continue,
                (Code::OutDated, _) => {}
                (Code::KeyLocked, Locking::Parallel(_)) => may_be_parallel = false,
                (Code::KeyLocked, Locking::Ordered(_)) => ordered_wait = TIMEOUT_MAX.min(2 * ordered_wait),
                (Code::KeyReserved, _) => {
                    if reply.write_hold {
                        Box::pin(self.handler.protect_renewals(&self.routed.group, &inline)).await;
                    }
                    if pauses == 0 {
                        count(&txns.counters().reservation_waits);
                    }
                    pauses += 1;
                    let pause = RESERVED_BACKOFF.delay_after(pauses, &*txns.0.env.random);
                    if Instant::now() + pause >= self.limits.lock_deadline {
                        return reply;
                    }
                    sleep(pause).await;
                }
                _ => return reply,
            }
            txns.hit(code_probe::TXN_CONFLICT);
        }
    }

    fn has_suspect_shard(&self) -> bool {
        let (_, groups) = self.locate();
        groups.values().any(|shards| self.handler.find_suspect(shards).is_some())
    }

    /// Returns whether there is time for another attempt.
    pub fn has_time(&self) -> bool {
        self.limits.lock_wait_ms() > 0
    }

    /// Returns the inline shards, and the others by group. The primary is always inline, so that its
    /// redirects reach the client.
    pub fn locate(&self) -> (Vec<ShardId>, Groups) {
        let machine = self.routed.group.machine();
        let is_inline = |shard: &ShardId| *shard == self.routed.shard || machine.serves(*shard);
        let (inline, others): (Vec<_>, Vec<_>) = self.parts().keys().copied().partition(is_inline);
        (inline, self.handler.locate(others))
    }

    pub fn vote_memory(&self) -> VoteMemory {
        let pool = self.handler.context.transactions.0.coordinators.clone();
        VoteMemory { pool, request_bytes: self.bytes, bytes: 0, permits: Vec::new() }
    }

    // Returns a new attempt in the current epoch, or the reply if the request gets none. That may be the
    // stored outcome of an earlier attempt. `latency` is that of the slowest participant.
    fn begin(&self, inline: &Txn, latency: Duration) -> Result<AttemptId, Reply> {
        let txns = &self.handler.context.transactions;
        let RoutedCommand { group, shard, .. } = &self.routed;
        let began = group.read_local(Query::BeginTxn(self.routed.to_write(0)));
        let epoch = match began.map_err(|error| read_refusal(self.routed.gid(), error))? {
            QueryResult::TxnEpoch(epoch) => epoch,
            QueryResult::Reply(reply) => return Err(reply),
            _ => return Err(missing_result()),
        };
        if let Some(refusal) = crate::disk::txn_refusal(group, inline, self.shards) {
            return Err(refusal);
        }
        // An attempt that runs out of time costs as much as one that commits, and a refusal costs nothing.
        let is_too_slow = Instant::now() + COMMITS_NEEDED * latency > self.limits.deadline;
        if is_too_slow && txns.0.running.lock().len() >= ATTEMPTS_GUARANTEED {
            txns.hit(code_probe::TXN_SHED);
            let retry_after_ms = RETRY_AFTER_MS.max(latency.as_millis() as u64);
            let refusal =
                overloaded("a group of the transaction is too busy to commit it within its timeout");
            return Err(Reply { retry_after_ms, ..refusal });
        }
        Ok(AttemptId { primary: shard.get(), epoch, nonce: txns.0.env.random.next_u64() })
    }

    // Returns the reply as soon as it is known. The participants are finished in the background.
    async fn attempt(
        self: &Arc<Self>,
        attempt: AttemptId,
        inline: &Txn,
        groups: Groups,
        locking: Locking,
    ) -> Reply {
        let txns = &self.handler.context.transactions;
        let running = txns.mark_running(attempt);
        txns.hit(code_probe::TXN_BEGAN);
        let mut coordinator = Coordinator::new(attempt, groups.values().map(Vec::len).sum());
        let mut prepared =
            Prepared { intents: Vec::new(), votes: Vec::new(), memory: self.vote_memory(), ticket: None };
        let locked = self.lock(attempt, inline, groups, locking, &mut prepared).await;
        let effects: Vec<_> =
            prepared.intents.iter().flat_map(|intent| coordinator.step(Event::Voted(*intent))).collect();
        let (reply, event) = match (locked, effects.contains(&Effect::Commit)) {
            (Ok(()), true) => {
                // With a ticket, the attempt may hold locks in higher groups.
                let lock_wait = match locking {
                    Locking::Ordered(wait) if prepared.ticket.is_none() => wait,
                    _ => Duration::ZERO,
                };
                let commit = build_commit(attempt, std::mem::take(&mut prepared.votes));
                self.commit(commit, inline, lock_wait).await
            }
            (Err(refusal), true) => (refusal, Event::NotCommitted),
            (locked, false) => (locked.err().unwrap_or_else(missing_result), Event::PrepareFailed),
        };
        drop(prepared);
        let counters = txns.counters();
        count(match (event, reply.code()) {
            (Event::Committed(_), _) => &counters.committed,
            (Event::OutcomeUnknown, _) => &counters.unknown,
            (_, Code::KeyLocked | Code::KeyReserved | Code::OutDated) => &counters.conflicts,
            _ if is_expiry_conflict(&reply) => &counters.conflicts,
            _ => &counters.aborted,
        });
        if matches!(event, Event::PrepareFailed | Event::NotCommitted) {
            txns.remember_end(attempt);
        }
        let effects = coordinator.step(event);
        let request = self.clone();
        self.handler.context.env.spawner.spawn(async move {
            let group = &request.routed.group;
            if request.handler.finish(group, coordinator, effects).await {
                request.handler.context.transactions.forget(group, running);
            }
        });
        reply
    }

    // Collects the votes of `groups`. The first wait may be long, because the attempt holds nothing yet.
    async fn lock(
        &self,
        attempt: AttemptId,
        inline: &Txn,
        groups: Groups,
        locking: Locking,
        prepared: &mut Prepared,
    ) -> Result<(), Reply> {
        let mut groups = self.handler.probe_suspects(groups, self.parts(), self.limits).await?;
        let mut lock_wait = self.limits.lock_wait;
        match locking {
            Locking::Parallel(later_wait) => {
                prepared.ticket = Some(self.wait_for_inline_keys(inline, lock_wait).await?);
                self.prepare(attempt, groups, later_wait, prepared).await?;
            }
            Locking::Ordered(later_wait) => {
                while let Some((gid, shards)) = groups.pop_first() {
                    if gid > self.routed.gid() && prepared.ticket.is_none() {
                        prepared.ticket = Some(self.wait_for_inline_keys(inline, lock_wait).await?);
                        lock_wait = later_wait;
                    }
                    let group = Groups::from([(gid, shards)]);
                    if let Err(refusal) = self.prepare(attempt, group, lock_wait, prepared).await {
                        if refusal.write_hold {
                            // The later groups refuse too, but must learn which renewals are waiting.
                            let _ = self.prepare(attempt, groups, Duration::ZERO, prepared).await;
                        }
                        return Err(refusal);
                    }
                    lock_wait = later_wait;
                }
            }
        }
        Ok(())
    }

    async fn wait_for_inline_keys(&self, inline: &Txn, lock_wait: Duration) -> Result<Ticket, Reply> {
        let wait_deadline = self.limits.lock_deadline.min(Instant::now() + lock_wait);
        let mut ticket = self.handler.context.transactions.locks().enter_commit(inline, wait_deadline);
        ticket.wait(&self.routed.group, |machine: &ShardKv| machine.part_lock_conflict(inline)).await?;
        Ok(ticket)
    }

    // Awaits every answer, so that an abort knows the intents of all reachable shards. A conflict, which
    // another attempt may overcome, is returned only if there is no other refusal.
    async fn prepare(
        &self,
        attempt: AttemptId,
        groups: Groups,
        lock_wait: Duration,
        prepared: &mut Prepared,
    ) -> Result<(), Reply> {
        let step = Step::Prepare { attempt, request: &self.routed, parts: self.parts() };
        let mut calls = self.handler.call(groups, step, StepLimits { lock_wait, ..self.limits });
        let mut refusals = Vec::new();
        while let Some((_, result)) = calls.next().await {
            let held = result.and_then(|result| {
                prepared.intents.extend(result.votes.iter().map(|vote| vote.intent));
                prepared.memory.hold(result.votes.iter().map(|vote| &vote.evaluation))?;
                prepared.votes.extend(result.votes);
                Ok(())
            });
            refusals.extend(held.err());
        }
        let is_conflict = |refusal: &Reply| matches!(refusal.code(), Code::KeyLocked | Code::KeyReserved);
        refusals.into_iter().min_by_key(|it| (is_conflict(it), !it.write_hold)).map_or(Ok(()), Err)
    }

    async fn commit(&self, commit: Commit, inline: &Txn, lock_wait: Duration) -> (Reply, Event) {
        let txns = &self.handler.context.transactions;
        txns.hit(code_probe::TXN_PREPARED);
        txns.inject_delay().await;
        if txns.fires(failpoint::ABANDONED_TXN) {
            return (timed_out(self.routed.gid()), Event::OutcomeUnknown);
        }
        match self.write(Some(&commit), inline, lock_wait).await {
            (reply, Some(TxnResult::Committed(decision))) => {
                txns.hit(code_probe::TXN_COMMITTED);
                (reply, Event::Committed(decision.verdict()))
            }
            // Atomicity relies on `Group::propose`: after any other error the commit is never applied.
            (reply, _) if reply.code() == Code::Timeout => (reply, Event::OutcomeUnknown),
            (reply, _) => (reply, Event::NotCommitted),
        }
    }

    // Proposes the transaction once the inline keys are unlocked, and again only after `KeyLocked`.
    async fn write(
        &self,
        commit: Option<&Commit>,
        inline: &Txn,
        lock_wait: Duration,
    ) -> (Reply, Option<TxnResult>) {
        let is_locked = self.routed.group.machine().part_lock_conflict(inline).is_some();
        if !is_locked {
            let applied = self.propose(commit, inline).await;
            if applied.0.code() != Code::KeyLocked {
                return applied;
            }
        }
        match self.wait_for_inline_keys(inline, lock_wait).await {
            Ok(_ticket) => self.propose(commit, inline).await,
            Err(refusal) => (refusal, None),
        }
    }

    async fn propose(&self, commit: Option<&Commit>, inline: &Txn) -> (Reply, Option<TxnResult>) {
        let txns = &self.handler.context.transactions;
        let group = &self.routed.group;
        let now_ms = group.command_timestamp().await;
        let now_ms = txns.reservations().timestamp(self.routed.gid(), self.routed.holder, now_ms);
        let write = self.routed.to_write(now_ms);
        let finished = if commit.is_some() { txns.take_finished(self.routed.gid()) } else { Vec::new() };
        let forget = finished.iter().map(|running| running.attempt).collect();
        let commit = commit.map(|commit| Box::new(Commit { forget, ..commit.clone() }));
        let write = command::Write { commit, ..write };
        // The first poll queues the proposal.
        let proposed = async { txns.hit(code_probe::TXN_COMMIT_PROPOSED) };
        let (applied, ()) =
            futures::future::join(txns.apply(group, command::Kind::Write(write)), proposed).await;
        if applied.0.is_outcome() {
            self.handler.record_expiries(inline);
            self.handler.record_results(group, &self.txn, &applied.0);
        }
        applied
    }
}

pub(super) fn overloaded(cause: &str) -> Reply {
    let message = format!("{cause}, and nothing was written: retry");
    Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
}
