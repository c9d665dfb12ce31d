//! [`AtomicBatch`]: work that takes effect atomically, such as one command, one script or one `EXEC`.

use std::sync::Arc;
use std::time::Duration;

use flotilla_gateway::{Call, Error, Reason};
use flotilla_proto::kv_v1::Compare;
use flotilla_server::quota::ClientQuota;
use tokio::time::Instant;

use super::command::{Request, Script};
use super::overlay::{Overlay, Stop};
use super::value::Value;

/// The memory that the replies of one run may take.
const REPLY_BYTES_MAX: usize = 48 * 1024 * 1024;
/// With replies of this size, a run leaves its remaining batches for the next one.
const REPLY_BYTES_SOFT_MAX: usize = 8 * 1024 * 1024;
/// After this time, a run leaves its remaining batches for the next one.
const RUN_TIME_SOFT_MAX: Duration = Duration::from_secs(1);

/// A command of an [`AtomicBatch`].
pub(super) struct Action {
    pub request: Request,
    /// The script, if the command runs one.
    pub script: Option<Arc<dyn Script>>,
}

impl From<Request> for Action {
    fn from(request: Request) -> Self {
        Self { request, script: None }
    }
}

/// Commands of one caller that take effect atomically.
pub(super) struct AtomicBatch {
    pub call: Call,
    pub actions: Vec<Action>,
    /// The conditions of `WATCH`, without which nothing happens.
    pub watches: Vec<Compare>,
}

/// Returns the actions of all `batches`, in order.
pub(super) fn actions(batches: &[Arc<AtomicBatch>]) -> impl Iterator<Item = &Action> {
    batches.iter().flat_map(|batch| &batch.actions)
}

/// Returns whether any of `batches` may change keys.
pub(super) fn may_write(batches: &[Arc<AtomicBatch>]) -> bool {
    actions(batches).any(|action| action.request.command.may_write())
}

/// Returns whether any of `batches` runs a script.
pub(super) fn has_script(batches: &[Arc<AtomicBatch>]) -> bool {
    actions(batches).any(|action| action.script.is_some())
}

/// How an [`AtomicBatch`] ended.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum BatchOutcome {
    /// It took effect, and its commands have these replies.
    Done(Vec<Value>),
    /// A watched key has changed.
    WatchFailed,
    /// A script was stopped with this error reply, and nothing was written.
    Aborted(Value),
    /// Nothing was written, unless the outcome of the error is unknown.
    Failed(Error),
}

/// Runs `batches` on `overlay`, one after the other. Returns the outcomes of the first ones, of which there
/// is at least one, or `None` if the run must be repeated. The outcomes, including errors, hold only if the
/// overlay's guesses are right and its commit succeeds.
pub(super) fn run(
    overlay: &mut Overlay,
    batches: &[Arc<AtomicBatch>],
    deadline: Instant,
) -> Option<Vec<BatchOutcome>> {
    let started = Instant::now();
    let mut size = 0;
    let mut outcomes = Vec::with_capacity(batches.len());
    for batch in batches {
        match run_one(overlay, batch, &mut size, deadline) {
            Ok(replies) => outcomes.push(BatchOutcome::Done(replies)),
            Err(Stop::Missing) => return None,
            Err(Stop::Abort(reply) | Stop::Reply(reply)) => {
                match overlay.abort_batch() {
                    None => outcomes.push(BatchOutcome::Aborted(reply)),
                    Some(error) if outcomes.is_empty() => outcomes.push(BatchOutcome::Failed(error)),
                    // The batch may stay within the limit when it is the first of a run.
                    Some(_) => {}
                }
                break;
            }
        }
        if size >= REPLY_BYTES_SOFT_MAX || started.elapsed() >= RUN_TIME_SOFT_MAX {
            break;
        }
    }
    Some(outcomes)
}

/// Returns the replies of `batch`, and adds their memory to `size`.
fn run_one(
    overlay: &mut Overlay,
    batch: &AtomicBatch,
    size: &mut usize,
    deadline: Instant,
) -> Result<Vec<Value>, Stop> {
    overlay.begin_batch(&batch.call.caller);
    let mut replies = Vec::with_capacity(batch.actions.len());
    for action in &batch.actions {
        if Instant::now() >= deadline {
            let message = "the request did not finish in 10 seconds and had no effect: retry, or split it";
            return Err(overlay.exceed(Error::new(Reason::Overloaded, message)));
        }
        let result = match &action.script {
            None => overlay.call(&action.request),
            Some(script) => script.run(overlay),
        };
        let reply = match result {
            Ok(reply) | Err(Stop::Reply(reply)) => reply,
            Err(stop) => return Err(stop),
        };
        *size += reply_bytes(&reply);
        if *size > REPLY_BYTES_MAX {
            let message = format!("the reply would exceed {REPLY_BYTES_MAX} bytes: split the request");
            return Err(overlay.exceed(Error::new(Reason::TooLarge, message)));
        }
        replies.push(reply);
    }
    overlay.end_batch()?;
    Ok(replies)
}

/// Returns the memory that `reply` takes, at most, before and after it is encoded.
pub(super) fn reply_bytes(reply: &Value) -> usize {
    size_of::<Value>()
        + match reply {
            Value::Bulk(bytes)
            | Value::Simple(bytes)
            | Value::Error(bytes)
            | Value::BigNumber(bytes)
            | Value::Verbatim { text: bytes, .. } => bytes.len(),
            Value::Array(items) | Value::Set(items) | Value::Push(items) => {
                items.iter().map(reply_bytes).sum()
            }
            Value::Map(pairs) | Value::NestedMap(pairs) | Value::Pairs(pairs) => {
                pairs.iter().map(|(key, item)| reply_bytes(key) + reply_bytes(item)).sum()
            }
            _ => 0,
        }
}

/// Counts the strings of `reply` against a connection's memory until they have been encoded.
pub(super) fn track(reply: &mut Value, quota: &ClientQuota) {
    match reply {
        Value::Bulk(bytes) => *bytes = quota.track(std::mem::take(bytes)),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            items.iter_mut().for_each(|item| track(item, quota))
        }
        Value::Map(pairs) | Value::NestedMap(pairs) | Value::Pairs(pairs) => {
            pairs.iter_mut().flat_map(|(key, item)| [key, item]).for_each(|it| track(it, quota))
        }
        _ => {}
    }
}
