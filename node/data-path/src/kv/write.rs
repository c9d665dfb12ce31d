//! The write path. [`CommandHandler::write`] proposes a batch of writes, and a single write is a batch of
//! one. [`admission`](super::admission) first takes out the writes that cannot succeed.

use flotilla_proto::kv_v1::op::Kind as OpKind;
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_resources::blocking::poll_blocking_if;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::admission::{Admitted, log_refused_keep_alive};
use super::command_handler::{CommandHandler, RoutedCommand};
use super::quota::with_counted_reply;
use super::reply::{applied_reply, propose_refusal, timed_out};

impl CommandHandler {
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
                // A group without the config that gives it the shard may also lack the cluster version.
                let machine = (refusal.code() == Code::Invalid).then(|| group.machine());
                for routed in proposed {
                    let redirect = machine.as_ref().and_then(|it| it.refuse_unless_serving(routed.shard));
                    routed.reply = Some(redirect.unwrap_or_else(|| refusal.clone()));
                }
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
    fn write_when_unlocked(&self, routed: &RoutedCommand) -> BoxFuture<'static, Reply> {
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
