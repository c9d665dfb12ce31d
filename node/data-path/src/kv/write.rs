//! The write path. [`CommandHandler::write`] proposes a batch of writes, and a single write is a batch of
//! one. [`admission`](super::admission) first takes out the writes that cannot succeed.
//!
//! A stream batches the writes that arrive together, so that they share one timer, one entry in the proposal
//! queue and one response channel. Without batching, that overhead costs the leader almost as much as
//! applying the writes.

use std::collections::BTreeMap;

use flotilla_proto::kv_v1::op::Kind as OpKind;
use flotilla_proto::kv_v1::{Code, Reply, TaggedReply};
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_types::GroupId;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::admission::{Admitted, log_refused_keep_alive};
use super::command_handler::{CommandHandler, RoutedCommand, is_transient};
use super::lock_queue::hide_key_locked;
use super::quota::with_counted_reply;
use super::reply::{applied_reply, propose_refusal, timed_out};

/// The most comparisons and operations of a transaction that joins a batch.
const BATCHED_TXN_OPS_MAX: usize = 32;

/// Writes may share a batch if they go to the same group and their timeouts are within a factor of two.
type BatchKey = (GroupId, Option<u32>);

/// The result of the one attempt that a batch gets.
pub(super) struct BatchOutcome {
    /// The final replies.
    pub replies: Vec<TaggedReply>,
    /// The writes that were not applied and must be retried individually, so that they delay no others.
    pub retries: Vec<RoutedCommand>,
}

impl CommandHandler {
    /// Returns the key of the batch that a command may join, or `None` if it must run on its own.
    pub(super) fn batch_key(&self, routed: &RoutedCommand) -> Option<BatchKey> {
        let key = batch_key(routed.gid(), routed.op.kind.as_ref()?, routed.timeout_ms)?;
        let runs_alone = match &routed.op.kind {
            Some(OpKind::Txn(txn)) => {
                self.needs_coordinator(routed) || !self.throttled_shards(routed.gid(), txn).is_empty()
            }
            _ => self.context.moves.write_throttle.is_throttled(routed.gid(), routed.shard),
        };
        (!runs_alone && !self.is_reserved(routed)).then_some(key)
    }

    /// Attempts a batch of writes with the same [`BatchKey`] once.
    pub(super) async fn execute_batch(&self, mut batch: Vec<RoutedCommand>) -> BatchOutcome {
        if let Some(deadline) = batch.iter().map(|routed| routed.deadline).max() {
            // After a timeout the proposed writes have no reply, which `take_reply` reports.
            let _ = timeout_at(deadline, self.write(&mut batch)).await;
        }
        let mut outcome = BatchOutcome { replies: Vec::with_capacity(batch.len()), retries: Vec::new() };
        let now = Instant::now();
        for mut routed in batch {
            let reply = routed.take_reply();
            // The whole batch is refused if it is too large, or if one write needs a later cluster version.
            let retry = is_transient(&reply)
                || flotilla_shardkv::is_expiry_conflict(&reply)
                || matches!(reply.code(), Code::TooLarge | Code::Invalid | Code::KeyLocked | Code::OutDated);
            if retry && now < routed.deadline {
                outcome.retries.push(routed);
            } else {
                let reply = self.hooks.on_reply(hide_key_locked(reply));
                self.record_command(&routed, &reply, now);
                outcome.replies.push(TaggedReply { tag: routed.tag, reply: Some(reply) });
            }
        }
        outcome
    }

    /// Proposes writes to one group as one proposal, and stores each reply in its write.
    pub(super) async fn write(&self, writes: &mut [RoutedCommand]) {
        let Some(group) = writes.first().map(|routed| routed.group.clone()) else { return };
        let now_ms = group.command_timestamp().await;
        let Admitted { commands, _charges } = self.admit_writes(&group, writes, now_ms);
        if commands.is_empty() {
            return;
        }
        let gid = group.id().gid;
        let proposed = writes.iter_mut().filter(|routed| routed.reply.is_none());
        match group.propose_many(commands).await {
            Ok(responses) => {
                for (routed, response) in proposed.zip(responses) {
                    let reply = applied_reply(gid, Ok(response));
                    self.record_applied(routed, &reply, now_ms);
                    routed.reply = Some(reply);
                }
            }
            Err(error) => {
                let refusal = propose_refusal(gid, error);
                proposed.for_each(|routed| routed.reply = Some(refusal.clone()));
            }
        }
    }

    /// Reports an applied write to the test hooks, the waiters of locks and the log, and counts it towards
    /// the expiry rate of its shards.
    fn record_applied(&self, routed: &RoutedCommand, reply: &Reply, now_ms: u64) {
        self.hooks.on_applied(routed, reply);
        self.context.lock_waiters.on_applied(routed, reply);
        if reply.code() == Code::ReadOnly {
            log_refused_keep_alive(&routed.group.machine(), &routed.to_write(now_ms), reply);
        }
        if reply.code() == Code::Ok || !reply.results.is_empty() {
            match &routed.op.kind {
                Some(OpKind::Txn(txn)) => {
                    self.record_expiries(txn);
                    self.record_results(&routed.group, txn, reply);
                }
                _ => self.context.expiry.record_write(routed.shard, &routed.op),
            }
        }
    }

    /// Attempts one write, and delays it while its keys are locked.
    pub(super) async fn write_single(&self, routed: &mut RoutedCommand) -> Reply {
        self.write(std::slice::from_mut(routed)).await;
        match routed.take_reply() {
            reply if reply.code() == Code::KeyLocked => self.write_when_unlocked(routed).await,
            reply => reply,
        }
    }

    /// Attempts a transaction with gets and writes in a task of its own, which counts its reply at once.
    pub(super) fn write_with_gets(&self, routed: &RoutedCommand) -> BoxFuture<'static, Reply> {
        let handler = self.clone();
        let gid = routed.gid();
        let mut routed = routed.clone();
        let task = self.context.env.spawner.run(async move {
            let op = routed.op.clone();
            let work = Box::pin(handler.write_single(&mut routed));
            let work = poll_blocking_if(op.large_txn().is_some(), work).boxed();
            with_counted_reply(&handler.quota, gid, &op, work).await
        });
        task.map(move |reply| reply.unwrap_or_else(|| timed_out(gid))).boxed()
    }

    /// Delays a write that was refused with `KeyLocked`, and proposes it again when its keys are unlocked. It
    /// runs in a task of its own, because the caller is not polled while its client does not read.
    pub(super) fn write_when_unlocked(&self, routed: &RoutedCommand) -> BoxFuture<'static, Reply> {
        let handler = self.clone();
        let gid = routed.gid();
        let mut routed = routed.clone();
        let is_large = routed.op.large_txn().is_some();
        let work = Box::pin(async move { handler.wait_and_write(&mut routed).await });
        let task = self.context.env.spawner.run(poll_blocking_if(is_large, work));
        task.map(move |result| match result {
            Some(Ok(reply)) => reply,
            Some(Err(refusal)) => Reply { gid: gid.get(), ..refusal },
            None => timed_out(gid),
        })
        .boxed()
    }

    async fn wait_and_write(&self, routed: &mut RoutedCommand) -> Result<Reply, Reply> {
        let locks = self.context.transactions.locks();
        let bytes = routed.op.footprint();
        let wait_deadline = routed.wait_deadline();
        let mut ticket = match &routed.op.kind {
            Some(OpKind::Txn(txn)) => locks.enter(routed.account, txn.keys(), bytes, wait_deadline)?,
            _ => locks.enter(routed.account, routed.op.key(), bytes, wait_deadline)?,
        };
        loop {
            let shard = routed.shard;
            let op = routed.op.kind.as_ref();
            ticket.wait(&routed.group, |machine| machine.op_lock_conflict(shard, op?)).await?;
            self.write(std::slice::from_mut(routed)).await;
            let reply = routed.take_reply();
            if reply.code() != Code::KeyLocked {
                return Ok(reply);
            }
        }
    }
}

// Gets, and transactions with gets or many operations, run on their own: their replies can be large, so the
// stream must be able to send them one at a time.
fn batch_key(gid: GroupId, op: &OpKind, timeout_ms: u32) -> Option<BatchKey> {
    let runs_alone = match op {
        OpKind::Txn(txn) => txn.op_count() > BATCHED_TXN_OPS_MAX || txn.ops().any(|op| op.is_read_only()),
        single => single.is_read_only(),
    };
    (!runs_alone).then_some((gid, timeout_ms.checked_ilog2()))
}

/// Returns the batches of two or more items with the same key, and passes every other item to `single`.
pub(super) fn into_batches<T>(
    items: impl Iterator<Item = T>,
    key: impl Fn(&T) -> Option<BatchKey>,
    mut single: impl FnMut(T),
) -> Vec<Vec<T>> {
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for item in items {
        match key(&item) {
            Some(key) => by_key.entry(key).or_default().push(item),
            None => single(item),
        }
    }
    let (batches, singles) = by_key.into_values().partition::<Vec<_>, _>(|batch| batch.len() > 1);
    singles.into_iter().flatten().for_each(single);
    batches
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::{Get, Put};

    use super::*;

    #[test]
    fn writes_to_one_group_with_similar_timeouts_share_a_batch() {
        let put = OpKind::Put(Put::default());
        let get = OpKind::Get(Get::default());
        let requests = [(7, &put, 1800), (7, &get, 1800), (7, &put, 1799), (8, &put, 1800), (7, &put, 100)];
        let key = |index: &usize| {
            let (gid, op, timeout_ms) = requests[*index];
            batch_key(GroupId(gid), op, timeout_ms)
        };
        let mut singles = Vec::new();
        assert_eq!(into_batches(0..requests.len(), key, |index| singles.push(index)), [[0, 2]]);
        assert_eq!(singles, [1, 4, 3]);
    }
}
