//! [`Executor`]: executes commands on the store, with strict serializability.
//!
//! Commands that have a [`Direct`] form are sent as one operation or transaction, without an earlier read.
//! All other work uses optimistic concurrency control (H. T. Kung and J. T. Robinson, "On Optimistic Methods
//! for Concurrency Control", ACM TODS, 1981). Each *attempt* takes these steps:
//!
//! 1. Run the commands on an empty [`Overlay`]. Load the keys that they miss and run them again, until none
//!    is missing.
//! 2. Commit the writes in a transaction that compares all that the commands have observed.
//! 3. Only then release the replies, including errors. After a failed comparison, make another attempt.
//!
//! An attempt keeps nothing from an earlier one, and its batches are fixed before its first read. Every read
//! is therefore made between the request and the reply of each batch.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code, Op, Reply};
use flotilla_gateway::{Call, Error, Gateway, Memory, Reason, TIMEOUT_DEFAULT};
use flotilla_proto::kv_v1::op::{Get, Kind};
use flotilla_proto::kv_v1::{Compare, Txn};
use flotilla_proto::v1::GetRequest;
use flotilla_server::quota::Reservation;
use flotilla_server::shares::{Resource, UserQueue};
use futures::stream::{self, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::batch::{self, Action, AtomicBatch, BatchOutcome, Run};
use super::command::{Direct, Request};
use super::error::{self, OutcomeUnknown};
use super::group_commit::Queues;
use super::overlay::{Need, Overlay};
use super::value::Value;

/// The number of scripts that a node runs at a time.
pub(super) const SCRIPT_THREADS: usize = 4;
/// How long a script must have run before it is reported as its user's use of a thread.
const SLOW_SCRIPT: Duration = Duration::from_millis(100);
/// The number of commands that may run at once on an async worker thread. Longer runs get a blocking thread.
const INLINE_COMMANDS_MAX: usize = 32;
/// The concurrent reads of one attempt whose values are too large for one transaction.
const CONCURRENT_READS_MAX: usize = 16;
/// The replies that [`Executor::run_all`] collects from commands that had to run separately.
const SEPARATE_REPLY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The bounds of the time by which the pauses between attempts are scaled.
const ROUND_MIN: Duration = Duration::from_millis(1);
const ROUND_MAX: Duration = Duration::from_millis(500);

/// Executes commands. A node has one, which is cheap to clone. Dropping the future of a write leaves its
/// outcome unknown.
#[derive(Clone)]
pub(super) struct Executor(Arc<Inner>);

struct Inner {
    gateway: Gateway,
    queues: Queues,
    script_threads: Arc<Semaphore>,
    script_users: UserQueue,
}

/// The result of one attempt.
pub(super) enum Attempt {
    /// The first batches, of which there is at least one, took effect with these replies. The others did not
    /// run.
    Committed(Vec<Vec<Value>>),
    /// A comparison failed.
    Conflict,
    /// A script of the batch with this index was stopped with this error reply. Nothing was written.
    Aborted(usize, Value),
}

impl Executor {
    pub fn new(gateway: Gateway) -> Self {
        let script_threads = Arc::new(Semaphore::new(SCRIPT_THREADS));
        Self(Arc::new(Inner {
            gateway,
            queues: Queues::default(),
            script_threads,
            script_users: UserQueue::new(SCRIPT_THREADS),
        }))
    }

    pub fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    pub fn queues(&self) -> &Queues {
        &self.0.queues
    }

    /// Returns the node's Unix time in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.gateway().env().clock.now_ms()
    }

    /// Executes a command on keys, which has passed [`Request::check`].
    ///
    /// # Errors
    /// Fails if the command may have taken effect, but its reply is not known.
    pub async fn run(&self, call: &Call, request: &Request) -> Result<Value, OutcomeUnknown> {
        if let Some(Direct { ops, reply }) = request.direct(self.now_ms()) {
            match self.send_ops(call, ops).await {
                Ok(result) => {
                    let mut reply = reply(results(&result));
                    batch::track(&mut reply, &call.quota);
                    return Ok(reply);
                }
                Err(error) if !is_refusal_of_direct_form(&error) => return error::outcome(error),
                Err(_) => {}
            }
        }
        Box::pin(self.run_action(call, request.clone().into())).await
    }

    /// Executes a command or a script on an overlay.
    ///
    /// # Errors
    /// The same as [`Self::run`].
    pub async fn run_action(&self, call: &Call, action: Action) -> Result<Value, OutcomeUnknown> {
        let batch = Arc::new(AtomicBatch { call: call.clone(), actions: vec![action], watches: Vec::new() });
        match self.execute_on_overlay(&batch).await {
            BatchOutcome::Done(mut replies) => replies.pop().ok_or(OutcomeUnknown),
            BatchOutcome::WatchFailed => Ok(Value::NullArray),
            BatchOutcome::Aborted(reply) => Ok(reply),
            BatchOutcome::Failed(error) => error::outcome(error),
        }
    }

    /// Like [`Self::run`] for each of `requests` in order, but with one commit if possible. If fewer replies
    /// are returned, the outcome of the other requests is unknown.
    pub async fn run_all(&self, call: &Call, requests: Vec<Request>) -> Vec<Value> {
        let actions = requests.into_iter().map(Action::from).collect();
        let batch = Arc::new(AtomicBatch { call: call.clone(), actions, watches: Vec::new() });
        match self.execute(&batch).await {
            BatchOutcome::Done(replies) => return replies,
            BatchOutcome::Failed(error) if !may_be_caused_by_one_part(&error) => {
                return error::outcome(error).map_or(Vec::new(), |reply| vec![reply; batch.actions.len()]);
            }
            _ => {}
        }
        let mut replies = Vec::new();
        let mut bytes = 0;
        for action in &batch.actions {
            if bytes >= SEPARATE_REPLY_BYTES_MAX {
                let message = "TRYAGAIN the replies to the pipelined commands on this key exceed 32 MiB: \
                               retry, and send fewer at a time";
                replies.resize(batch.actions.len(), Value::error(message));
                break;
            }
            let Ok(reply) = Box::pin(self.run(call, &action.request)).await else { break };
            bytes += batch::reply_bytes(&reply);
            replies.push(reply);
        }
        replies
    }

    /// Executes `batch` atomically, and checks its caller's permissions.
    pub async fn execute(&self, batch: &Arc<AtomicBatch>) -> BatchOutcome {
        match Box::pin(self.execute_directly(batch)).await {
            Some(outcome) => outcome,
            None => Box::pin(self.execute_on_overlay(batch)).await,
        }
    }

    /// Executes `batch` as one transaction without an earlier read, or returns `None` and writes nothing.
    async fn execute_directly(&self, batch: &AtomicBatch) -> Option<BatchOutcome> {
        // Repeated reads of a key cost less on an overlay.
        if !batch.actions.iter().any(|action| action.request.command.may_write()) {
            return None;
        }
        let now_ms = self.now_ms();
        let mut ops = Vec::new();
        let mut parts = Vec::new();
        for Action { request, .. } in &batch.actions {
            let direct = request.direct(now_ms).filter(|_| request.check(&batch.call.caller).is_ok())?;
            parts.push((direct.ops.len(), direct.reply));
            ops.extend(direct.ops);
        }
        let result = if batch.watches.is_empty() && ops.len() == 1 {
            self.send_ops(&batch.call, ops).await
        } else if ops.iter().any(|op| matches!(op, Kind::CompareAndSet(_))) {
            // A transaction cannot contain a compare-and-set.
            return None;
        } else {
            self.send_txn(&batch.call, txn(batch.watches.clone(), ops)).await
        };
        Some(match result {
            Ok(reply) if !batch.watches.is_empty() && reply.code() == Code::CompareFailed => {
                BatchOutcome::WatchFailed
            }
            Ok(reply) => {
                let mut rest = results(&reply);
                let replies = parts
                    .into_iter()
                    .map(|(count, reply)| reply(rest.split_off(..count).unwrap_or_default()));
                BatchOutcome::Done(replies.collect())
            }
            Err(error) if is_refusal_of_direct_form(&error) => return None,
            Err(error) => BatchOutcome::Failed(error),
        })
    }

    async fn execute_on_overlay(&self, batch: &Arc<AtomicBatch>) -> BatchOutcome {
        let mut outcome = match self.0.queues.queue_of(batch) {
            Some(queue) => self.0.queues.submit(self, queue, batch).await,
            None => self.execute_alone(batch).await.unwrap_or_else(BatchOutcome::Failed),
        };
        if let BatchOutcome::Done(replies) = &mut outcome {
            replies.iter_mut().for_each(|reply| batch::track(reply, &batch.call.quota));
        }
        outcome
    }

    async fn execute_alone(&self, batch: &Arc<AtomicBatch>) -> Result<BatchOutcome, Error> {
        let deadline = batch.call.deadline();
        loop {
            let started = Instant::now();
            match self.attempt(vec![Arc::clone(batch)]).await? {
                Attempt::Committed(mut replies) => {
                    return Ok(BatchOutcome::Done(replies.pop().unwrap_or_default()));
                }
                Attempt::Aborted(_, reply) => return Ok(BatchOutcome::Aborted(reply)),
                Attempt::Conflict => {}
            }
            // The commit does not say which comparison failed. One of `WATCH` that has failed fails for ever.
            if !batch.watches.is_empty() {
                let watches = txn(batch.watches.clone(), Vec::new());
                if self.send_txn(&batch.call, watches).await?.code() == Code::CompareFailed {
                    return Ok(BatchOutcome::WatchFailed);
                }
            }
            self.pause_randomly(round_since(started)).await;
            if Instant::now() >= deadline {
                return Err(contended());
            }
        }
    }

    /// Waits for a random time of up to two `round`s. The bound does not grow with the number of conflicts,
    /// because that would favor the latest winner.
    pub async fn pause_randomly(&self, round: Duration) {
        let bound_us = u64::try_from(2 * round.as_micros()).unwrap_or(u64::MAX);
        sleep(Duration::from_micros(self.gateway().env().random.below(bound_us))).await;
    }

    /// Runs `batches` on one overlay and commits them together. The limits of the first batch's connection
    /// apply. Only a batch that is alone may have watches.
    ///
    /// # Errors
    /// Fails if the batches together exceed a limit, or if a read or the commit fails.
    pub async fn attempt(&self, batches: Vec<Arc<AtomicBatch>>) -> Result<Attempt, Error> {
        let Some(first) = batches.first().cloned() else { return Ok(Attempt::Conflict) };
        let batches = Arc::<[_]>::from(batches);
        let mut deadline = Instant::now() + TIMEOUT_DEFAULT;
        let mut overlay = Overlay::new(self.now_ms());
        let mut memory = Vec::new();
        for action in batches.iter().flat_map(|batch| &batch.actions).filter(|action| action.script.is_some())
        {
            let _ = overlay.prefetch(action.request.keys(), Need::Value);
            overlay.check_limits()?;
        }
        let replies = loop {
            let started = Instant::now();
            let bytes = Box::pin(self.load(&first.call, &mut overlay, &mut memory)).await?;
            // The time that large values take to arrive does not count.
            deadline += started.elapsed().min(flotilla_env::progress::allowance(bytes as u64));
            let run;
            (overlay, run) = self.run_batches(overlay, &batches, deadline).await?;
            match run {
                Run::Done(replies) => break replies,
                Run::Aborted(index, reply) => return Ok(Attempt::Aborted(index, reply)),
                Run::Missing => {}
            }
        };
        // The commit has a time limit of its own, because running out of time would leave its outcome
        // unknown.
        let Some(txn) = overlay.into_txn(&first.watches) else { return Ok(Attempt::Committed(replies)) };
        let has_succeeded = self.send_txn(&first.call, txn).await?.code() == Code::Ok;
        Ok(if has_succeeded { Attempt::Committed(replies) } else { Attempt::Conflict })
    }

    /// Calls [`batch::run`], on a blocking thread if it may take long.
    async fn run_batches(
        &self,
        mut overlay: Overlay,
        batches: &Arc<[Arc<AtomicBatch>]>,
        deadline: Instant,
    ) -> Result<(Overlay, Run), Error> {
        let with_script =
            batches.iter().find(|batch| batch.actions.iter().any(|action| action.script.is_some()));
        let commands: usize = batches.iter().map(|batch| batch.actions.len()).sum();
        let batches = Arc::clone(batches);
        let run = move || batch::run(&mut overlay, &batches, deadline).map(|run| (overlay, run));
        if with_script.is_none() && commands <= INLINE_COMMANDS_MAX {
            return run();
        }
        let mut permit = None;
        if let Some(batch) = with_script {
            let account = batch.call.caller.account();
            let acquire = async {
                let turn = self.0.script_users.turn(account).await;
                (Arc::clone(&self.0.script_threads).acquire_owned().await, turn)
            };
            permit = Some(timeout_at(deadline, acquire).await.map_err(|_| {
                let message = format!(
                    "the script waited too long, because a node runs {SCRIPT_THREADS} scripts at a time, of \
                     which a user has only its share: retry, and look for slow scripts"
                );
                Error::new(Reason::Overloaded, message)
            })?);
        }
        // The thread keeps the permit, because it goes on if this future is dropped.
        let mut thread = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            run()
        });
        let result = match timeout(SLOW_SCRIPT, &mut thread).await {
            Ok(result) => result,
            Err(_) => {
                let _charge = with_script.map(|batch| {
                    let account = batch.call.caller.account();
                    batch.call.quota.shares().charge(Resource::ScriptThreads, account, 1, SCRIPT_THREADS)
                });
                thread.await
            }
        };
        result.map_err(|_| Error::shutting_down())?
    }

    /// Loads the keys that `overlay` misses, and adds the reservations for their values to `memory`. Returns
    /// their size.
    async fn load(
        &self,
        call: &Call,
        overlay: &mut Overlay,
        memory: &mut Vec<Reservation>,
    ) -> Result<usize, Error> {
        let mut total_bytes = 0;
        let missing = overlay.restart();
        let mut reads = self.read_keys(call, missing).await?;
        while let Some(gets) = reads.next().await {
            let bytes = overlay.load(gets?)?;
            memory.extend(call.quota.reserve(bytes));
            total_bytes += bytes;
        }
        Ok(total_bytes)
    }

    /// Reads `keys`, each of which comes with a tag. Each item of the stream is one atomic read. There is
    /// only one, unless the values are too large for a transaction.
    ///
    /// # Errors
    /// Fails, or yields an error, if a read fails.
    pub async fn read_keys<'a, T: Send + 'a>(
        &'a self,
        call: &'a Call,
        keys: Vec<(Bytes, T)>,
    ) -> Result<stream::BoxStream<'a, Result<Vec<((Bytes, T), Reply)>, Error>>, Error> {
        if keys.len() > 1 {
            let gets = keys.iter().map(|(key, _)| Kind::Get(Get { key: key.clone() })).collect();
            match self.send_txn(call, txn(Vec::new(), gets)).await {
                Ok(reply) => {
                    return Ok(stream::iter([Ok(keys.into_iter().zip(reply.results).collect())]).boxed());
                }
                Err(error) if error.reason == Reason::TooLarge => {}
                Err(error) => return Err(error),
            }
        }
        let read = move |key: (Bytes, T)| async move {
            let reply = self.get(call, key.0.clone()).await?;
            Ok::<_, Error>(vec![(key, reply)])
        };
        Ok(stream::iter(keys).map(read).buffer_unordered(CONCURRENT_READS_MAX).boxed())
    }

    /// Sends `ops` as a transaction, unless there is only one.
    async fn send_ops(&self, call: &Call, ops: Vec<Kind>) -> Result<Reply, Error> {
        match <[Kind; 1]>::try_from(ops) {
            Ok([Kind::Get(get)]) => self.get(call, get.key).await,
            Ok([kind]) => {
                self.gateway().execute(call, Op { kind: Some(kind) }, String::new(), Memory::Preferred).await
            }
            Err(ops) => self.send_txn(call, txn(Vec::new(), ops)).await,
        }
    }

    async fn send_txn(&self, call: &Call, txn: Txn) -> Result<Reply, Error> {
        let is_read_only = txn.is_read_only();
        let op = Op { kind: Some(Kind::Txn(txn)) };
        Box::pin(self.gateway().execute(call, op, String::new(), Memory::Preferred)).await.map_err(|error| {
            let has_no_effect = is_read_only && error.is_outcome_unknown();
            if has_no_effect { Error { reason: Reason::Unavailable, ..error } } else { error }
        })
    }

    /// Reads a key, and returns the result as a get in a transaction does.
    async fn get(&self, call: &Call, key: Bytes) -> Result<Reply, Error> {
        let read =
            self.gateway().read_key(call, &GetRequest { key, stale: false }, Memory::Preferred).await?;
        Ok(Reply {
            code: if read.value.is_some() { Code::Ok } else { Code::NoKey }.into(),
            ttl_ms: read.ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            expires_at_ms: read.expires_at_ms.unwrap_or(0),
            version: read.version,
            value: read.value,
            ..Reply::default()
        })
    }
}

fn txn(compares: Vec<Compare>, ops: Vec<Kind>) -> Txn {
    Txn {
        compares,
        then_ops: ops.into_iter().map(|kind| Op { kind: Some(kind) }).collect(),
        else_ops: Vec::new(),
    }
}

/// Returns the result of each operation of a transaction, or that of a single operation.
fn results(reply: &Reply) -> &[Reply] {
    if reply.results.is_empty() { slice::from_ref(reply) } else { &reply.results }
}

/// Returns whether an overlay may succeed where the store has refused a [`Direct`] form. If not, it at least
/// finds the error reply of Redis, and limits the error to the command that caused it.
fn is_refusal_of_direct_form(error: &Error) -> bool {
    matches!(error.reason, Reason::NotAnInteger | Reason::TooLarge | Reason::InvalidArgument)
}

/// Returns whether work that failed together with `error` had no effect, and may succeed in smaller parts.
pub(super) fn may_be_caused_by_one_part(error: &Error) -> bool {
    matches!(error.reason, Reason::TooLarge | Reason::InvalidArgument | Reason::ReadOnly | Reason::DiskFull)
}

/// Returns the duration of an attempt that began at `started`, within the bounds for scaling pauses.
pub(super) fn round_since(started: Instant) -> Duration {
    started.elapsed().clamp(ROUND_MIN, ROUND_MAX)
}

/// Returns the error of a batch that has run out of time for further attempts.
pub(super) fn contended() -> Error {
    let message = "other requests kept the keys busy for 10 seconds, and this one had no effect: retry";
    Error::new(Reason::Overloaded, message)
}
