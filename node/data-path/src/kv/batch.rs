//! Batches the commands that arrive together on a stream.
//!
//! The writes of a batch share one timer, one entry in the proposal queue and one response channel. Its gets
//! share one timer, one timestamp and one place in the read queue. Without batching, that overhead costs the
//! leader almost as much as the commands themselves.
//!
//! A batch gets one attempt. A command that needs more is then executed on its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_proto::kv_v1::op::Kind as OpKind;
use flotilla_proto::kv_v1::{Code, Consistency, Reply, TaggedReply};
use flotilla_shardkv::api::{LockMode, QueryResult};
use flotilla_types::GroupId;
use tokio::time::{Instant, timeout_at};

use super::command_handler::{CommandHandler, RoutedCommand, is_transient};
use super::lock_queue::hide_key_locked;
use super::quota::try_read_inline;
use super::read::{get_query, is_get};
use super::reply::read_refusal;
use crate::code_probe;

/// The most comparisons and operations of a transaction that joins a batch.
const BATCHED_TXN_OPS_MAX: usize = 32;
/// The size of the values at which a batch stops reading, because its replies share a message.
const BATCH_VALUE_BYTES: usize = 1024 * 1024;

/// Commands may share a batch if they are of one kind, go to the same group, and have timeouts within a
/// factor of two.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatchKey {
    gid: GroupId,
    timeout_log2: Option<u32>,
    pub is_get: bool,
}

/// The result of the one attempt that a batch gets.
pub(super) struct BatchOutcome {
    /// The final replies.
    pub replies: Vec<TaggedReply>,
    /// The commands that had no effect and must be retried individually, so that they delay no others.
    pub retries: Vec<RoutedCommand>,
}

impl CommandHandler {
    /// Returns the key of the batch that a command may join, or `None` if it must run on its own.
    pub(super) fn batch_key(&self, routed: &RoutedCommand) -> Option<BatchKey> {
        let key = batch_key(routed.gid(), routed.op.kind.as_ref()?, routed.timeout_ms)?;
        let runs_alone = match &routed.op.kind {
            _ if key.is_get => routed.consistency == Consistency::Stale || routed.holder.is_some(),
            Some(OpKind::Txn(txn)) => {
                self.needs_coordinator(routed) || !self.throttled_shards(routed.gid(), txn).is_empty()
            }
            _ => self.context.moves.write_throttle.is_throttled(routed.gid(), routed.shard),
        };
        (!runs_alone && (key.is_get || !self.is_reserved(routed))).then_some(key)
    }

    /// Attempts a batch of commands with the same [`BatchKey`] once.
    pub(super) async fn execute_batch(&self, mut batch: Vec<RoutedCommand>) -> BatchOutcome {
        let is_write = batch.first().is_some_and(RoutedCommand::is_write);
        if let Some(deadline) = batch.iter().map(|routed| routed.deadline).max() {
            // After a timeout the commands have no reply, which `take_reply` reports.
            let _ = match is_write {
                true => timeout_at(deadline, self.write(&mut batch)).await,
                false => timeout_at(deadline, self.get_all(&mut batch)).await,
            };
        }
        let mut outcome = BatchOutcome { replies: Vec::with_capacity(batch.len()), retries: Vec::new() };
        let now = Instant::now();
        for mut routed in batch {
            let reply = routed.take_reply();
            let should_retry = is_transient(&reply) || is_write && may_succeed_alone(&reply);
            if should_retry && now < routed.deadline {
                outcome.retries.push(routed);
            } else {
                let reply = self.hooks.on_reply(hide_key_locked(reply));
                self.record_command(&routed, &reply, now);
                outcome.replies.push(TaggedReply { tag: routed.tag, reply: Some(reply) });
            }
        }
        outcome
    }

    /// Reads keys of one group after one ReadIndex round, and stores each reply in its get. A get that would
    /// have to wait for a lock, an expiry or the quota is refused with `NotReady`.
    async fn get_all(&self, gets: &mut [RoutedCommand]) {
        let Some(group) = gets.first().map(|routed| routed.group.clone()) else { return };
        let gid = group.id().gid;
        let now_ms = group.command_timestamp().await;
        self.hooks.faults.hit(code_probe::READ_INDEX_REQUESTED);
        if let Err(error) = group.read_barrier().await {
            let refusal = read_refusal(gid, error);
            return gets.iter_mut().for_each(|routed| routed.reply = Some(refusal.clone()));
        }
        let mut bytes = 0;
        for routed in gets {
            let reply = (bytes < BATCH_VALUE_BYTES).then(|| self.try_get(routed, now_ms)).flatten();
            let reply = reply.unwrap_or_else(|| Reply {
                gid: gid.get(),
                ..Reply::refused(Code::NotReady, "the read has to wait: retry")
            });
            bytes += reply.value.as_ref().map_or(0, Bytes::len);
            routed.reply = Some(reply);
        }
    }

    /// Returns the reply to a confirmed get, if that needs no wait.
    fn try_get(&self, routed: &RoutedCommand, now_ms: u64) -> Option<Reply> {
        let query = get_query(routed, now_ms, LockMode::Wait);
        let result @ QueryResult::Reply(_) = try_read_inline(&self.quota, &routed.group, &query)? else {
            return None;
        };
        let mut reply = self.reply_to_get(routed, Ok(result));
        self.context.watches.report_polls(&routed.op, &mut reply);
        Some(reply)
    }
}

// The whole batch is refused if it is too large, or if one write needs a later cluster version.
fn may_succeed_alone(refusal: &Reply) -> bool {
    flotilla_shardkv::is_expiry_conflict(refusal)
        || matches!(refusal.code(), Code::TooLarge | Code::Invalid | Code::KeyLocked | Code::OutDated)
}

// Transactions with gets or many operations run on their own: their replies can be large, so the stream must
// be able to send them one at a time.
fn batch_key(gid: GroupId, op: &OpKind, timeout_ms: u32) -> Option<BatchKey> {
    let runs_alone = match op {
        OpKind::Txn(txn) => txn.op_count() > BATCHED_TXN_OPS_MAX || txn.ops().any(|op| op.is_read_only()),
        _ => false,
    };
    let is_get = is_get(op);
    (!runs_alone).then_some(BatchKey { gid, timeout_log2: timeout_ms.checked_ilog2(), is_get })
}

/// Returns the batches of two or more items with the same key, and passes every other item to `single`.
pub(super) fn into_batches<T>(
    items: impl Iterator<Item = T>,
    key: impl Fn(&T) -> Option<BatchKey>,
    mut single: impl FnMut(T),
) -> Vec<Vec<T>> {
    // A command is large, so the first batch gets room for all instead of growing. Usually there is no other.
    let mut capacity = items.size_hint().1.unwrap_or(0);
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for item in items {
        let new_batch = || Vec::with_capacity(std::mem::take(&mut capacity));
        match key(&item) {
            Some(key) => by_key.entry(key).or_insert_with(new_batch).push(item),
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
    fn commands_of_one_kind_to_one_group_with_similar_timeouts_share_a_batch() {
        let put = OpKind::Put(Put::default());
        let get = OpKind::Get(Get::default());
        let requests = [
            (7, &put, 1800),
            (7, &get, 1800),
            (7, &put, 1799),
            (8, &put, 1800),
            (7, &put, 100),
            (7, &get, 1799),
        ];
        let key = |index: &usize| {
            let (gid, op, timeout_ms) = requests[*index];
            batch_key(GroupId(gid), op, timeout_ms)
        };
        let mut singles = Vec::new();
        assert_eq!(into_batches(0..requests.len(), key, |index| singles.push(index)), [[0, 2], [1, 5]]);
        assert_eq!(singles, [4, 3]);
    }
}
