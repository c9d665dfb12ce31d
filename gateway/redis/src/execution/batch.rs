//! [`AtomicBatch`]: work that takes effect atomically, such as one command, one script or one `EXEC`.

use std::future::poll_fn;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::poll_withdrawn;
use flotilla_gateway::{Call, Error, Reason};
use flotilla_proto::kv_v1::Compare;
use flotilla_server::quota::ClientQuota;
use flotilla_types::keys::database_key;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::blocking::Served;
use super::forwarding::{self, Forwarded};
use crate::commands::table::{Request, Script};
use crate::overlay::effects::Effects;
use crate::overlay::{Lookups, Overlay, Stop};
use crate::resp::value::Value;

/// With replies of this size, a run leaves its remaining batches for the next one.
const REPLY_BYTES_SOFT_MAX: usize = 8 * 1024 * 1024;
/// After this time, a run leaves its remaining batches for the next one.
const RUN_TIME_SOFT_MAX: Duration = Duration::from_secs(1);

/// A command of an [`AtomicBatch`].
pub(crate) struct Action {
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
pub(crate) struct AtomicBatch {
    pub call: Call,
    pub actions: Vec<Action>,
    /// The conditions of `WATCH`, without which nothing happens.
    pub watches: Vec<Compare>,
    /// Whether the store has found one of them false. It then stays false.
    pub has_failed_watch: AtomicBool,
    /// Set on the first batch of a window once the connection has read the end of its client's input. It
    /// does not read beyond commands that it cannot admit yet.
    pub has_client_left: AtomicBool,
    /// Set once its client no longer waits for it. The client may have sent it again, and later writes too,
    /// so no further attempt may commit it.
    pub is_abandoned: AtomicBool,
    /// The database that is selected at its start.
    pub database: u8,
    /// Set if another node has forwarded it. The batches of a window share it.
    pub forwarded: Option<Arc<Forwarded>>,
    /// Those of its latest run. They count only if the batch has taken effect.
    pub effects: Mutex<Effects>,
}

impl AtomicBatch {
    /// Returns a batch without watches.
    pub fn new(call: Call, database: u8, actions: Vec<Action>) -> Self {
        Self {
            call,
            actions,
            watches: Vec::new(),
            has_failed_watch: false.into(),
            has_client_left: false.into(),
            is_abandoned: false.into(),
            database,
            forwarded: None,
            effects: Mutex::default(),
        }
    }

    /// Returns whether the batch was forwarded, and this node leaves it to its sender.
    pub fn is_declined(&self) -> bool {
        self.forwarded.as_ref().is_some_and(|forwarded| forwarded.is_declined())
    }
}

/// Returns the keys that the `chosen` actions of `batches` declare, as the store names them.
pub(crate) fn stored_keys(
    batches: &[Arc<AtomicBatch>],
    chosen: fn(&Action) -> bool,
) -> std::vec::IntoIter<Bytes> {
    let mut keys = Vec::new();
    for batch in batches {
        let mut database = batch.database;
        for action in &batch.actions {
            database = action.request.selected_database().unwrap_or(database);
            if chosen(action) {
                let names = action.request.keys().filter(|name| !name.is_empty());
                keys.extend(names.map(|name| database_key(database, name)));
            }
        }
    }
    keys.into_iter()
}

/// Returns the actions of all `batches`, in order.
pub(crate) fn actions(batches: &[Arc<AtomicBatch>]) -> impl Iterator<Item = &Action> {
    batches.iter().flat_map(|batch| &batch.actions)
}

/// Returns whether any of `batches` may change keys.
pub(crate) fn may_write(batches: &[Arc<AtomicBatch>]) -> bool {
    actions(batches).any(|action| action.request.command.may_write())
}

/// How long a client must have waited for a reply before it closes, to count as timed out.
pub(crate) const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Abandons its batches when it is dropped.
pub(super) struct AbandonOnDrop<'a>(pub &'a [Arc<AtomicBatch>]);

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|batch| batch.is_abandoned.store(true, Ordering::Relaxed));
    }
}

/// Returns the index of the first of `batches` that is abandoned.
pub(super) fn first_abandoned(batches: &[Arc<AtomicBatch>]) -> Option<usize> {
    batches.iter().position(|batch| batch.is_abandoned.load(Ordering::Relaxed))
}

/// Awaits `work`, which writes for `batches`. Once any of them is abandoned, a write that has certainly had
/// no effect fails instead of being retried. Once all are, `work` ends, unless it `needs_outcome`.
///
/// # Errors
/// Fails with an unknown outcome in the last case.
pub(super) async fn unless_abandoned<T>(
    batches: &[Arc<AtomicBatch>],
    needs_outcome: bool,
    mut work: impl Future<Output = T> + Unpin,
) -> Result<T, Error> {
    poll_fn(|cx| match batches.iter().filter(|batch| batch.is_abandoned.load(Ordering::Relaxed)).count() {
        0 => Pin::new(&mut work).poll(cx).map(Ok),
        count if count < batches.len() || needs_outcome => {
            poll_withdrawn(|| Pin::new(&mut work).poll(cx)).map(Ok)
        }
        _ => Poll::Ready(Err(Error::new(Reason::OutcomeUnknown, "the client has closed its connection"))),
    })
    .await
}

/// Returns whether any of `batches` runs a script.
pub(crate) fn has_script(batches: &[Arc<AtomicBatch>]) -> bool {
    actions(batches).any(|action| action.script.is_some())
}

/// How an [`AtomicBatch`] ended.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum BatchOutcome {
    /// It took effect, and its commands have these replies.
    Done(Vec<Value>),
    /// A watched key has changed.
    WatchFailed,
    /// A script was stopped with this error reply, and nothing was written.
    Aborted(Value),
    /// Nothing was written, unless the outcome of the error is unknown.
    Failed(Error),
}

impl BatchOutcome {
    /// Returns the error with which the batch has failed, if it has.
    pub fn error(&self) -> Option<&Error> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }

    /// Returns the [memory](reply_bytes) of its replies.
    pub fn reply_bytes(&self) -> usize {
        match self {
            Self::Done(replies) => replies.iter().map(reply_bytes).sum(),
            Self::Aborted(reply) => reply_bytes(reply),
            Self::WatchFailed | Self::Failed(_) => 0,
        }
    }

    /// Counts the strings of the replies against a connection's memory until they have been encoded.
    pub fn track(&mut self, quota: &ClientQuota) {
        if let Self::Done(replies) = self {
            replies.iter_mut().for_each(|reply| track(reply, quota));
        }
    }
}

/// Returns the memory that the arguments of `batches` take.
pub(crate) fn argument_bytes(batches: &[Arc<AtomicBatch>]) -> usize {
    actions(batches).map(|action| crate::resp::parser::request_bytes(&action.request.args)).sum()
}

/// Runs `batches` on `overlay`, one after the other. Returns the outcomes of the first ones, of which there
/// is at least one, or `None` if the run must be repeated. The outcomes, including errors, hold only if the
/// overlay's guesses are right and its commit succeeds.
pub(crate) fn run(
    overlay: &mut Overlay,
    served: &mut Served,
    batches: &[Arc<AtomicBatch>],
    deadline: Instant,
) -> Option<Vec<BatchOutcome>> {
    let started = Instant::now();
    let mut size = 0;
    let mut outcomes = Vec::with_capacity(batches.len());
    let mut is_complete = true;
    for batch in batches {
        *batch.effects.lock() = Effects::default();
        if batch.is_declined() {
            outcomes.push(BatchOutcome::Failed(forwarding::declined()));
            continue;
        }
        // The commit compares the watches with the store, and so cannot see the writes of earlier batches.
        let is_overwritten = batch.watches.iter().any(|watch| overlay.has_written(&watch.key));
        if is_overwritten || batch.has_failed_watch.load(Ordering::Relaxed) {
            outcomes.push(BatchOutcome::WatchFailed);
            continue;
        }
        let earlier = outcomes.len();
        let result = run_one(overlay, batch, &mut size, deadline);
        let result = result.and_then(|replies| {
            outcomes.push(BatchOutcome::Done(replies));
            served.serve(overlay, batch, |overlay, it| run_one(overlay, it, &mut size, deadline))
        });
        match result {
            Ok(()) => {}
            // The later batches run too, so that one load has the pages of all.
            Err(Stop::Missing) if overlay.has_missing_pages() => is_complete = false,
            Err(Stop::Missing) => return None,
            Err(stop) => {
                overlay.abort_batch();
                match stop {
                    // A blocked command was stopped. The task of its key runs it again, as the first batch.
                    _ if outcomes.len() > earlier => {}
                    Stop::Abort(reply) | Stop::Reply(reply) => outcomes.push(BatchOutcome::Aborted(reply)),
                    Stop::AtLimit(message) => {
                        outcomes.push(BatchOutcome::Aborted(Value::error(format!("ERR {message}"))));
                        batch.effects.lock().exceeded_limit = Some(message);
                    }
                    Stop::Exceeded(error) if outcomes.is_empty() => {
                        outcomes.push(BatchOutcome::Failed(error))
                    }
                    // The batch may stay within the limit when it is the first of a run.
                    _ => {}
                }
                break;
            }
        }
        if size >= REPLY_BYTES_SOFT_MAX || started.elapsed() >= RUN_TIME_SOFT_MAX || served.is_full() {
            break;
        }
    }
    is_complete.then_some(outcomes)
}

/// Returns the replies of `batch`, and adds their memory to `size`.
fn run_one(
    overlay: &mut Overlay,
    batch: &AtomicBatch,
    size: &mut usize,
    deadline: Instant,
) -> Result<Vec<Value>, Stop> {
    overlay.begin_batch(&batch.call.caller);
    overlay.select(batch.database);
    let mut replies = Vec::with_capacity(batch.actions.len());
    for action in &batch.actions {
        if Instant::now() >= deadline + overlay.earned_time() {
            let message = "the request did not finish in time and had no effect: retry, or split it";
            return Err(Stop::Exceeded(Error::new(Reason::Overloaded, message)));
        }
        overlay.effects().published.action = replies.len();
        overlay.effects().published.needs_count = false;
        let result = match &action.script {
            None => action.request.run(overlay),
            // A `SELECT` in a script ends with the script.
            Some(script) => overlay.in_database(overlay.database(), |overlay| script.run(overlay)),
        };
        let reply = match result {
            Ok(reply) | Err(Stop::Reply(reply)) => reply,
            Err(stop) => return Err(stop),
        };
        *size += reply_bytes(&reply);
        overlay.check_reply_size(*size)?;
        replies.push(reply);
    }
    overlay.end_batch()?;
    *size += overlay.effects().published.bytes;
    *batch.effects.lock() = take(overlay.effects());
    Ok(replies)
}

/// Returns the memory that `reply` takes, at most, before and after it is encoded.
pub(crate) fn reply_bytes(reply: &Value) -> usize {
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

fn track(reply: &mut Value, quota: &ClientQuota) {
    match reply {
        Value::Bulk(bytes) => *bytes = quota.track(take(bytes)),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            items.iter_mut().for_each(|item| track(item, quota))
        }
        Value::Map(pairs) | Value::NestedMap(pairs) | Value::Pairs(pairs) => {
            pairs.iter_mut().flat_map(|(key, item)| [key, item]).for_each(|it| track(it, quota))
        }
        _ => {}
    }
}

/// Adds to `lookups` those of a batch that has taken effect with `replies`. Earlier runs do not count.
pub(crate) fn count_lookups(lookups: &mut Lookups, batch: &AtomicBatch, replies: &[Value]) {
    if let Some(on_overlay) = batch.effects.lock().lookups.take() {
        return lookups.add(on_overlay);
    }
    // The only direct commands that read keys reply with their values.
    for (action, reply) in batch.actions.iter().zip(replies) {
        let values = match reply {
            Value::Array(values) => &values[..],
            _ if action.request.is_get() => std::slice::from_ref(reply),
            _ => &[],
        };
        lookups.hits += values.iter().filter(|value| matches!(value, Value::Bulk(_))).count();
        lookups.misses += values.iter().filter(|value| matches!(value, Value::Null)).count();
    }
}

/// Reports `batch` to the node's operator if it has failed at a limit.
pub(crate) fn report_limit(batch: &AtomicBatch, outcome: &BatchOutcome) {
    let error = match outcome {
        BatchOutcome::Failed(error) if error.reason == Reason::TooLarge => Some(error.message.clone()),
        BatchOutcome::Aborted(_) => batch.effects.lock().exceeded_limit.take(),
        _ => None,
    };
    let Some(error) = error else { return };
    let command = if let [action] = &batch.actions[..] { action.request.command.name } else { "exec" };
    batch.call.quota.report_oversized(&batch.call.caller, command, &error);
}

/// Returns whether `batches` consist of a single command or script.
pub(crate) fn is_one_command(batches: &[Arc<AtomicBatch>]) -> bool {
    matches!(batches, [batch] if batch.actions.len() == 1)
}
