//! Executes commands that have a [`Direct`](crate::commands::table::Direct) form, in one request to the
//! store.

use std::collections::HashMap;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code, Op, Reply};
use flotilla_gateway::{Call, Error, Memory, Reason};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_types::limits::{TXN_BYTES_MAX, TxnLimits};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::batch::{self, Action, AtomicBatch, BatchOutcome};
use super::executor::Executor;
use super::retry;
use crate::overlay::txn;
use crate::resp::value::Value;

/// The gets of a direct transaction that writes. Every replica stores their values in its session.
const GETS_MAX: usize = 32;
/// The arguments of the commands of one that only reads. More would take long on an async worker thread.
const READ_ARGUMENTS_MAX: usize = 4096;
/// After a window with writes has had a reply of this size, pipelined reads stay out of direct transactions
/// for this long. Small values cost less in the session than in a load, which can also cause a conflict.
const LARGE_REPLY_BYTES: usize = 16 * 1024;
const LARGE_REPLY_MEMORY: Duration = Duration::from_secs(60);

/// When a window with both reads and writes last had a large reply.
#[derive(Default)]
pub(super) struct LargeReplies(Mutex<Option<Instant>>);

impl LargeReplies {
    pub fn record(&self, replies: &[Value]) {
        if replies.iter().any(|reply| batch::reply_bytes(reply) >= LARGE_REPLY_BYTES) {
            *self.0.lock() = Some(Instant::now());
        }
    }

    pub fn are_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < LARGE_REPLY_MEMORY)
    }
}

/// Executes `batches` as one transaction, or only the first ones if they all only read. Returns `None`, and
/// writes nothing, if they need an overlay. Only a batch that is alone may have watches.
pub(super) async fn execute(executor: &Executor, batches: &[Arc<AtomicBatch>]) -> Option<Vec<BatchOutcome>> {
    let may_write = batch::may_write(batches);
    let batches = if may_write { batches } else { readable_prefix(batches) };
    let first = batches.first()?;
    let now_ms = executor.now_ms();
    let mut ops = Vec::new();
    let mut parts = Vec::new();
    for batch in batches {
        for Action { request, .. } in &batch.actions {
            let direct = request.direct(batch.database, now_ms)?;
            // The values of `MGET` are likely to be too large for a session.
            if may_write && !request.command.may_write() && direct.ops.len() > 1 {
                return None;
            }
            request.check(&batch.call.caller, batch.database).ok()?;
            parts.push((direct.ops.len(), direct.reply));
            ops.extend(direct.ops);
        }
    }
    if ops.is_empty() {
        return None;
    }
    let _memory = match is_large(batches, &ops) {
        false => None,
        true if batches.len() > 1 || !suits_transaction(&ops) => return None,
        true => match executor.admit_large_request(&first.call).await {
            Ok(memory) => Some(memory),
            Err(error) => return Some(vec![BatchOutcome::Failed(error)]),
        },
    };
    let started = Instant::now();
    let result = if first.watches.is_empty() && ops.len() == 1 {
        send_op(executor, &first.call, ops.pop()?).await
    } else if first.watches.is_empty() && !may_write {
        get_all(executor, &first.call, ops).await
    } else if suits_transaction(&ops) {
        executor.send_txn(&first.call, txn(first.watches.clone(), ops)).await
    } else {
        return None;
    };
    match result {
        Ok(reply) if !first.watches.is_empty() && reply.code() == Code::CompareFailed => {
            Some(vec![BatchOutcome::WatchFailed])
        }
        Ok(reply) => {
            let mut rest = results(&reply);
            let mut replies =
                parts.into_iter().map(|(count, reply)| reply(rest.split_off(..count).unwrap_or_default()));
            let counts = batches.iter().map(|batch| batch.actions.len());
            Some(counts.map(|count| BatchOutcome::Done(replies.by_ref().take(count).collect())).collect())
        }
        Err(error) if retry::needs_overlay(&error, batches.len(), started.elapsed()) => None,
        Err(error) if !error.is_outcome_unknown() && batch::first_abandoned(batches).is_some() => None,
        Err(error) => Some(vec![BatchOutcome::Failed(error); batches.len()]),
    }
}

async fn send_op(executor: &Executor, call: &Call, op: Kind) -> Result<Reply, Error> {
    match op {
        Kind::Get(get) => executor.gateway().load_key(call, get).await,
        op => executor.gateway().execute(call, Op { kind: Some(op) }, Memory::Preferred).await,
    }
}

/// Returns the first of `batches` that one transaction should read.
fn readable_prefix(batches: &[Arc<AtomicBatch>]) -> &[Arc<AtomicBatch>] {
    let mut arguments = 0;
    let fitting = batches.iter().take_while(|batch| {
        arguments += batch.actions.iter().map(|action| action.request.args.len()).sum::<usize>();
        arguments <= READ_ARGUMENTS_MAX
    });
    &batches[..fitting.count()]
}

/// Executes `gets` at one instant, and reads each key once.
async fn get_all(executor: &Executor, call: &Call, gets: Vec<Kind>) -> Result<Reply, Error> {
    let mut distinct = Vec::with_capacity(gets.len());
    let mut indexes = Vec::with_capacity(gets.len());
    let mut index_by_key = HashMap::with_capacity(gets.len());
    for get in &gets {
        indexes.push(*index_by_key.entry(get.key()).or_insert_with(|| {
            distinct.push(get.clone());
            distinct.len() - 1
        }));
    }
    let has_repetitions = distinct.len() < gets.len();
    let reply = match <[_; 1]>::try_from(distinct) {
        Ok([only]) => send_op(executor, call, only).await?,
        Err(distinct) => executor.send_txn(call, txn(Vec::new(), distinct)).await?,
    };
    if !has_repetitions {
        return Ok(reply);
    }
    let results: Vec<_> = indexes.iter().filter_map(|index| results(&reply).get(*index)).cloned().collect();
    if results.iter().flat_map(|result| &result.value).map(Bytes::len).sum::<usize>() > TXN_BYTES_MAX {
        return Err(Error::new(Reason::TooLarge, "the replies need the limits of an overlay"));
    }
    Ok(Reply { results, ..Reply::ok() })
}

/// Returns whether `ops`, the direct form of `batches`, exceed the ordinary limits.
fn is_large(batches: &[Arc<AtomicBatch>], ops: &[Kind]) -> bool {
    ops.len() > TxnLimits::PUBLIC.ops() || batch::argument_bytes(batches) > TxnLimits::PUBLIC.bytes
}

/// Returns whether `ops` should be one transaction, which cannot contain a compare-and-set.
fn suits_transaction(ops: &[Kind]) -> bool {
    let gets = ops.iter().filter(|op| matches!(op, Kind::Get(_))).count();
    gets <= GETS_MAX && !ops.iter().any(|op| matches!(op, Kind::CompareAndSet(_)))
}

/// Returns the result of each operation of a transaction, or that of a single operation.
fn results(reply: &Reply) -> &[Reply] {
    if reply.results.is_empty() { slice::from_ref(reply) } else { &reply.results }
}
