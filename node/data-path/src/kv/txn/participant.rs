//! Executes the steps that coordinators and resolvers send to a group.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_env::failpoints::failpoint;
use flotilla_proto::kv_v1::command::{self, TxnResult};
use flotilla_proto::kv_v1::txn::{Finish, Inquire, Prepare, PrepareVote, ReadVote, Verdict};
use flotilla_proto::kv_v1::txn_step::Kind;
use flotilla_proto::kv_v1::{
    Code, Command, Consistency, Contender, Holder, Op, Query, QueryResult, Reply, Txn, TxnStep, TxnStepResult,
};
use flotilla_raft_store::Group;
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_shardkv::ShardKv;
use flotilla_types::cluster_version::SECOND;
use flotilla_types::limits::{COMMAND_BYTES_MAX, TxnLimits};
use flotilla_types::shares::UNMETERED;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use futures::future::join_all;
use prost::Message;
use tokio::time::{Duration, Instant};

use super::{StepResult, Transactions, missing_result, refused_step};
use crate::code_probe;
use crate::kv::command_handler::{CommandHandler, TIMEOUT_MAX};
use crate::kv::read::read;
use crate::kv::reply::{applied_reply, invalid, read_refusal, wrong_leader};
use crate::load::counters::Access;

/// The timeout that a `Prepare` passes to the write throttle, which delays it by at most half of that.
const THROTTLE_TIME: Duration = Duration::from_millis(200);

impl CommandHandler {
    /// Executes a step once on the local replica of its group, which must be the leader.
    pub(super) async fn execute_step(&self, step: &TxnStep) -> TxnStepResult {
        match poll_blocking_if(large_part(step).is_some(), std::pin::pin!(self.try_step(step))).await {
            Ok(result) => result,
            Err(refusal) if matches!(refusal.code(), Code::WrongGroup | Code::NotReady) => {
                TxnStepResult { redirects: self.redirects(step).unwrap_or_default(), ..refused_step(refusal) }
            }
            Err(refusal) => refused_step(refusal),
        }
    }

    async fn try_step(&self, step: &TxnStep) -> StepResult {
        let gid = GroupId(step.gid);
        let group = self.group(gid)?;
        check_leader(&group)?;
        if self.context.topology.shard_count() == 0 {
            return Err(wrong_leader(gid, None));
        }
        large_part(step).map_or(Ok(()), |part| self.admit_large(&group, part))?;
        let lock_wait = Duration::from_millis(step.lock_wait_ms.into()).min(TIMEOUT_MAX);
        let mut result = TxnStepResult { reply: Some(Reply::ok()), ..TxnStepResult::default() };
        match step.kind.as_ref().ok_or_else(|| invalid(gid, crate::kv::stream::EMPTY_OR_UNKNOWN))? {
            Kind::Prepare(prepare) => {
                self.record_attempt(&group, &prepare.part);
                if let Some(contender) = &step.contender {
                    let written = prepare.part.accesses().filter(|(_, writes)| *writes).map(|(key, _)| key);
                    let reservations = self.context.transactions.reservations();
                    reservations.check(contender, written)?;
                    reservations.check_holds(gid, contender, prepare.part.keys())?;
                }
                let holder = step.contender.and_then(|contender| contender.holder);
                result.votes = self.prepare(&group, prepare, holder, lock_wait).await?;
            }
            Kind::FindLeader(_) => {}
            Kind::Finish(finish) => self.context.transactions.propose_finish(&group, finish.clone()).await?,
            Kind::Inquire(inquire) => {
                result.verdict = self.context.transactions.inquire(&group, *inquire).await?.into()
            }
            Kind::Read(part) => {
                result.read_votes = Box::pin(self.read_round(&group, part, step.contender, lock_wait)).await?
            }
        }
        Ok(result)
    }

    /// Checks that this node has the memory for a large transaction, and that the group has the disk space.
    pub(in crate::kv) fn admit_large(&self, group: &Group<ShardKv>, txn: &Txn) -> Result<(), Reply> {
        check_leader(group)?;
        let gid = group.id().gid;
        if let Some(excess) = txn.excess(TxnLimits::of_node(self.context.env.memory.limit_bytes(), SECOND)) {
            let node = self.context.identity.node;
            let message = format!(
                "{excess} on node {node}, which leads group {gid}: split it, or raise --memory-limit-bytes \
                 on every node"
            );
            return Err(Reply { gid: gid.get(), ..Reply::refused(Code::TooLarge, message) });
        }
        let is_bulk = txn.ops().any(Op::may_grow) && txn.encoded_len() > COMMAND_BYTES_MAX;
        crate::disk::bulk_refusal(group).filter(|_| is_bulk).map_or(Ok(()), Err)
    }

    // A refusal names one shard only. With all of them, the sender regroups in one round trip.
    fn redirects(&self, step: &TxnStep) -> Option<BTreeMap<u32, u64>> {
        let machine = self.context.replicas.shard_group(GroupId(step.gid))?.machine();
        let shards = match step.kind.as_ref()? {
            Kind::Prepare(Prepare { part, .. }) | Kind::Read(part) => {
                part.shards(self.context.topology.shard_count())
            }
            Kind::FindLeader(_) => return None,
            Kind::Finish(finish) => finish.resolutions.iter().map(|it| ShardId(it.shard)).collect(),
            Kind::Inquire(inquire) => BTreeSet::from([ShardId(inquire.attempt.primary)]),
        };
        let redirect = |shard: ShardId| {
            Some((shard.get(), machine.refuse_unless_serving(shard)?.hint.map_or(0, |hint| hint.gid)))
        };
        Some(shards.into_iter().filter_map(redirect).collect())
    }

    async fn prepare(
        &self,
        group: &Group<ShardKv>,
        prepare: &Prepare,
        holder: Option<Holder>,
        lock_wait: Duration,
    ) -> Result<Vec<PrepareVote>, Reply> {
        // A new leader may still see locks that have been released, and would abort the attempt for them.
        if !group.has_applied_current_term() {
            Box::pin(group.read_barrier()).await.map_err(|error| read_refusal(group.id().gid, error))?;
        }
        let part = &prepare.part;
        let wait_deadline = Instant::now() + lock_wait;
        if let Some(refusal) = crate::disk::txn_refusal(group, part, self.context.topology.shard_count()) {
            return Err(refusal);
        }
        self.throttle_txn(group.id().gid, part, Instant::now() + THROTTLE_TIME).await;
        let mut ticket = self.context.transactions.locks().enter_prepare(prepare, wait_deadline)?;
        let result = loop {
            ticket.wait(group, |machine| machine.prepare_lock_conflict(prepare)).await?;
            // The refusal would otherwise cost a large entry.
            group.machine().refuse_second_large_txn(prepare).map_or(Ok(()), Err)?;
            let now_ms = group.command_timestamp().await;
            let now_ms = self.context.transactions.reservations().timestamp(group.id().gid, holder, now_ms);
            if let Err(refusal) = self.context.replicas.write_pauses.check_prepare(group.id().gid) {
                Box::pin(self.protect_renewals(group, part)).await;
                return Err(refusal);
            }
            let command = command::Kind::Prepare(Prepare { now_ms, ..prepare.clone() });
            match self.context.transactions.propose(group, command).await {
                Err(refusal) if refusal.code() == Code::KeyLocked => {}
                result => break result?,
            }
        };
        let Some(TxnResult::Votes(prepared)) = result else { return Err(missing_result()) };
        self.record_expiries(part);
        for vote in &prepared.votes {
            self.context
                .loads
                .counters
                .record_result(ShardId(vote.intent.shard), vote.evaluation.encoded_len());
        }
        self.context.transactions.hit(code_probe::TXN_VOTED);
        Ok(prepared.votes)
    }

    /// Returns the throttled shards of group `gid` that `txn` may write.
    pub(in crate::kv) fn throttled_shards(&self, gid: GroupId, txn: &Txn) -> BTreeSet<ShardId> {
        let shards = self.context.topology.shard_count();
        let written = txn.accesses().filter(|(_, writes)| *writes).map(|(key, _)| shard_of_key(key, shards));
        written.filter(|shard| self.context.moves.write_throttle.is_throttled(gid, *shard)).collect()
    }

    /// Delays `txn` like one write to each of those shards.
    pub(in crate::kv) async fn throttle_txn(&self, gid: GroupId, txn: &Txn, deadline: Instant) {
        let throttled = self.throttled_shards(gid, txn);
        let waits: Vec<_> = throttled
            .into_iter()
            .map(|shard| self.context.moves.write_throttle.wait(gid, shard, deadline))
            .collect();
        join_all(waits).await;
    }

    /// Counts a group's part of an attempt across groups towards the load, unless it will be redirected.
    pub(super) fn record_attempt(&self, group: &Group<ShardKv>, part: &Txn) {
        let shards = self.context.topology.shard_count();
        let machine = group.machine();
        if part.keys().all(|key| machine.serves(shard_of_key(key, shards))) {
            self.context.loads.counters.record_txn(part, shards, Access::CrossGroupWrite);
        }
    }

    /// Counts the values in the reply to `txn` towards the load of those shards that `group` serves.
    pub(in crate::kv) fn record_results(&self, group: &Group<ShardKv>, txn: &Txn, reply: &Reply) {
        let results = txn.branch(reply.code() == Code::Ok).iter().zip(&reply.results);
        let mut machine = None;
        for (key, value) in results.filter_map(|(op, result)| op.key().zip(result.value.as_ref())) {
            let shard = shard_of_key(key, self.context.topology.shard_count());
            if machine.get_or_insert_with(|| group.machine()).serves(shard) {
                self.context.loads.counters.record_result(shard, value.len());
            }
        }
    }

    /// Counts a group's part of a transaction towards the expiry rate of its shards.
    pub(in crate::kv) fn record_expiries(&self, part: &Txn) {
        let shards = self.context.topology.shard_count();
        for op in part.ops() {
            if let Some(key) = op.key() {
                self.context.expiry.record_write(shard_of_key(key, shards), op);
            }
        }
    }

    /// Evaluates a group's part of a read-only transaction, once none of its keys is locked exclusively.
    pub(super) async fn read_round(
        &self,
        group: &Group<ShardKv>,
        part: &Txn,
        contender: Option<Contender>,
        lock_wait: Duration,
    ) -> Result<Vec<ReadVote>, Reply> {
        let wait_deadline = Instant::now() + lock_wait;
        let mut ticket = None;
        let query = |now_ms| Query::ReadTxn { part: part.clone(), now_ms };
        loop {
            match read(self, group, contender, query, Consistency::Linearizable).await? {
                QueryResult::ReadTxn(votes) => {
                    let counters = &self.context.loads.counters;
                    counters.record_txn(part, self.context.topology.shard_count(), Access::Write);
                    for vote in &votes {
                        counters.record_result(ShardId(vote.shard), vote.evaluation.encoded_len());
                    }
                    return Ok(votes);
                }
                QueryResult::Locked(_) => {}
                QueryResult::Reply(refusal) if !refusal.is_outcome() => return Err(refusal),
                _ => return Err(missing_result()),
            }
            let ticket = match &mut ticket {
                Some(ticket) => ticket,
                empty => empty.insert(self.context.transactions.locks().enter(
                    UNMETERED,
                    part.keys(),
                    part.footprint(),
                    wait_deadline,
                )?),
            };
            ticket.wait(group, |machine| machine.part_lock_conflict(part)).await?;
        }
    }
}

impl Transactions {
    async fn inquire(&self, group: &Group<ShardKv>, inquire: Inquire) -> Result<Verdict, Reply> {
        // An inquiry in the log would abort every running attempt of the primary.
        if let Some(verdict) = self.known_verdict(&inquire.attempt)
            && !self.fires(failpoint::EARLY_INQUIRY)
        {
            return Ok(verdict);
        }
        let Some(TxnResult::Verdict(verdict)) = self.propose(group, command::Kind::Inquire(inquire)).await?
        else {
            return Err(missing_result());
        };
        let verdict = Verdict::try_from(verdict).map_err(|_| missing_result())?;
        if verdict == Verdict::Abort {
            self.hit(code_probe::TXN_INQUIRY_ABORTED);
        }
        Ok(verdict)
    }

    /// Proposes a command, and returns its reply and its result. An unknown outcome has the code `Timeout`.
    pub(super) async fn apply(
        &self,
        group: &Group<ShardKv>,
        kind: command::Kind,
    ) -> (Reply, Option<TxnResult>) {
        self.hit(code_probe::COMMAND_PROPOSED);
        let mut response = group.propose(Command { kind: Some(kind) }).await;
        let result = response.as_mut().ok().and_then(|response| response.txn.take());
        (applied_reply(group.id().gid, response), result)
    }

    async fn propose(&self, group: &Group<ShardKv>, kind: command::Kind) -> Result<Option<TxnResult>, Reply> {
        let (reply, result) = self.apply(group, kind).await;
        if reply.code() == Code::Ok { Ok(result) } else { Err(reply) }
    }

    async fn propose_finish(&self, group: &Group<ShardKv>, finish: Finish) -> Result<(), Reply> {
        let gid = group.id().gid;
        let started = Instant::now();
        self.propose(group, command::Kind::Finish(finish)).await.inspect_err(|refusal| {
            // Senders retry a refused `Finish` silently, so only this log line says why the keys stay locked.
            if refusal.code() == Code::Invalid {
                tracing::error!(gid = gid.get(), "cannot finish a transaction: {}", refusal.message);
            }
        })?;
        self.0.latencies.record(gid, started.elapsed());
        Ok(())
    }
}

/// Returns the part of a large transaction that `step` prepares or reads.
pub(super) fn large_part(step: &TxnStep) -> Option<&Txn> {
    match &step.kind {
        Some(Kind::Prepare(Prepare { part, .. }) | Kind::Read(part)) if part.is_large() => Some(part),
        _ => None,
    }
}

/// Redirects unless this replica leads a quorum, so that no request is refused from a stale state.
pub(super) fn check_leader(group: &Group<ShardKv>) -> Result<(), Reply> {
    match group.leader() {
        Some(_) if group.is_leader() => Ok(()),
        leader => Err(wrong_leader(group.id().gid, leader)),
    }
}
