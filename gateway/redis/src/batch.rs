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

/// How an [`AtomicBatch`] ended.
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

/// The result of running batches on an overlay.
pub(super) enum Run {
    /// The replies of the first batches, of which there is at least one. They are valid if the commit
    /// succeeds.
    Done(Vec<Vec<Value>>),
    /// The overlay needs more keys.
    Missing,
    /// A script of the batch with this index was stopped with this error reply.
    Aborted(usize, Value),
}

/// Runs `batches` on `overlay`, one after the other.
///
/// # Errors
/// Fails if together they exceed a limit, or if `deadline` passes.
pub(super) fn run(
    overlay: &mut Overlay,
    batches: &[Arc<AtomicBatch>],
    deadline: Instant,
) -> Result<Run, Error> {
    let started = Instant::now();
    let mut size = 0;
    let mut all = Vec::with_capacity(batches.len());
    for (index, batch) in batches.iter().enumerate() {
        overlay.set_caller(&batch.call.caller);
        let mut replies = Vec::with_capacity(batch.actions.len());
        for action in &batch.actions {
            if Instant::now() >= deadline {
                let message =
                    "the request did not finish in 10 seconds and had no effect: retry, or split it";
                return Err(Error::new(Reason::Overloaded, message));
            }
            // After a missing key, the replies are discarded. Later commands still run, so that all their
            // keys are loaded together. Scripts do not, because they would see a state that never existed.
            let result = match &action.script {
                None => overlay.call(&action.request),
                Some(_) if overlay.has_missing_keys() => continue,
                Some(script) => script.run(overlay),
            };
            overlay.check_limits()?;
            match result {
                _ if overlay.has_missing_keys() => {}
                Ok(reply) | Err(Stop::Reply(reply)) => {
                    size += reply_bytes(&reply);
                    if size > REPLY_BYTES_MAX {
                        let message =
                            format!("the reply would exceed {REPLY_BYTES_MAX} bytes: split the request");
                        return Err(Error::new(Reason::TooLarge, message));
                    }
                    replies.push(reply);
                }
                Err(Stop::Abort(reply)) => return Ok(Run::Aborted(index, reply)),
                Err(Stop::Missing) => return Ok(Run::Missing),
            }
        }
        all.push(replies);
        if started.elapsed() >= RUN_TIME_SOFT_MAX {
            break;
        }
    }
    Ok(if overlay.has_missing_keys() { Run::Missing } else { Run::Done(all) })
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
            Value::Array(items) | Value::Set(items) => items.iter().map(reply_bytes).sum(),
            Value::Map(pairs) => pairs.iter().map(|(key, item)| reply_bytes(key) + reply_bytes(item)).sum(),
            _ => 0,
        }
}

/// Counts the strings of `reply` against a connection's memory until they have been encoded.
pub(super) fn track(reply: &mut Value, quota: &ClientQuota) {
    match reply {
        Value::Bulk(bytes) => *bytes = quota.track(std::mem::take(bytes)),
        Value::Array(items) | Value::Set(items) => items.iter_mut().for_each(|item| track(item, quota)),
        Value::Map(pairs) => {
            pairs.iter_mut().flat_map(|(key, item)| [key, item]).for_each(|it| track(it, quota))
        }
        _ => {}
    }
}
