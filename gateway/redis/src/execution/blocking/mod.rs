//! Blocking commands, such as `BLPOP` and `XREAD BLOCK`.
//!
//! A blocking command is an ordinary one that calls [`would_block`] if it finds nothing. Outside a
//! transaction or a script, its client then joins a queue for each of its keys. It is served in two ways:
//!
//! 1. A write through this node runs the waiting commands in its own commit, as Redis does. See [`served`].
//! 2. One task for each key polls the key's leader, and runs the waiting commands when a write through
//!    another node has changed the key. See [`key_task`].
//!
//! The second way is rare for a command that takes elements. It waits on the node of the key's leader, to
//! which the writers [forward](super::forwarding) their commands too, so all nodes' clients are in one queue.
//! Only the node of a client's connection reports it as blocked.
//!
//! * No wake-up is lost. A poll names the version that the task has seen last, and versions are never reused.
//!   Any leader of any group can therefore answer it, however late it arrives.
//! * A wake-up is only a hint. Each attempt is a whole command, with its own permission check.
//! * An attempt in flight is never cancelled, because it may pop an element. A timeout waits for it. An
//!   interruption only ends its retries, as during a freeze.
//!
//! [`would_block`]: crate::overlay::Overlay::would_block

mod key_task;
mod served;

use std::collections::BTreeMap;
use std::mem::forget;
use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::{Error, Reason};
use flotilla_types::mutants::{self, Mutant};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::key_task::KeyTask;
pub(crate) use self::served::Served;
use super::batch::{AbandonOnDrop, AtomicBatch, BatchOutcome, CLIENT_TIMEOUT_MIN};
use super::executor::Executor;
use super::group_commit::Place;
use crate::commands::arguments::is;
use crate::commands::table::{Flags, Request};
use crate::overlay::Type;
use crate::overlay::effects::Block;
use crate::resp::error;
use crate::resp::value::Value;

/// The number of keys that one command may wait for.
const KEYS_MAX: usize = 1024;
/// The memory of a key's task and its poll, which counts against each connection that waits for the key.
const KEY_TASK_BYTES: usize = 8 * 1024;
/// How often a blocked client checks whether it belongs on another node, such as a new leader's.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);
/// A longer timeout, or none, is replaced by this one.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Returns whether `request` must go through [`run`] if it is not part of a transaction.
pub(crate) fn may_block(request: &Request) -> bool {
    let Request { command, args } = request;
    command.flags.contains(Flags::BLOCKING)
        && (!command.name.starts_with("xread") || args.iter().any(|arg| is(arg, "block")))
}

/// The time of one blocking command.
pub(crate) struct Wait {
    /// Its timeout counts from here.
    pub started: Instant,
    /// Ends the wait, unless an attempt in flight has a result.
    pub interrupted: CancellationToken,
}

/// Runs the blocking command of the connection `client` until it has a result or times out. Returns `None`
/// if `closing` was cancelled while the command waited.
pub(crate) async fn run(
    executor: &Executor,
    client: u64,
    batch: Arc<AtomicBatch>,
    closing: CancellationToken,
) -> Option<BatchOutcome> {
    let wait = Wait { started: Instant::now(), interrupted: closing.child_token() };
    let client = BlockedClient { blocking: executor.blocking(), id: client };
    let outcome = run_anywhere(executor, batch, &wait, &client).await;
    outcome.or_else(|| client.unblock_reply().map(BatchOutcome::Aborted))
}

/// Returns the outcome of a command of `client`, or `None` if its wait was interrupted.
async fn run_anywhere(
    executor: &Executor,
    mut batch: Arc<AtomicBatch>,
    wait: &Wait,
    client: &BlockedClient<'_>,
) -> Option<BatchOutcome> {
    let mut route = executor.route(slice::from_ref(&batch));
    loop {
        if let Some(route) = route {
            client.register(wait);
            let outcome = Box::pin(executor.forward(route, slice::from_ref(&batch), Some(wait))).await.pop();
            if outcome.is_some() || wait.interrupted.is_cancelled() {
                return outcome;
            }
        }
        // If the other node has not kept the command, it waits here for a while.
        let place = if route.is_some() { Place::Here } else { Place::Anywhere };
        let mut block = match attempt(executor, place, &batch, wait).await {
            Some(Attempt::Ended(outcome)) => return Some(outcome),
            Some(Attempt::Blocked(block)) => block,
            None if batch.is_abandoned.load(Ordering::Relaxed) => return None,
            None => {
                route = executor.route(slice::from_ref(&batch));
                continue;
            }
        };
        batch = block.resolve(batch);
        client.register(wait);
        let stays = place == Place::Here || wait.interrupted.is_cancelled();
        if stays || executor.forwarding().route_of_blocked(&batch).is_none() {
            let outcome = wait_here(executor, &batch, block, wait).await;
            if outcome.is_some() || wait.interrupted.is_cancelled() {
                return outcome;
            }
        }
        route = executor.forwarding().route_of_blocked(&batch);
    }
}

/// Runs the blocking command of another node's client. Returns `None`, without any effect, if the wait is
/// interrupted or belongs on another node.
pub(crate) async fn run_forwarded(
    executor: &Executor,
    batch: Arc<AtomicBatch>,
    wait: &Wait,
) -> Option<BatchOutcome> {
    match attempt(executor, Place::Here, &batch, wait).await? {
        Attempt::Ended(outcome) => Some(outcome),
        Attempt::Blocked(mut block) => wait_here(executor, &block.resolve(batch), block, wait).await,
    }
}

impl Block {
    /// Returns the form of `batch` for its later attempts.
    fn resolve(&mut self, batch: Arc<AtomicBatch>) -> Arc<AtomicBatch> {
        let Some(args) = self.args.take() else { return batch };
        let action = Request { command: batch.actions[0].request.command, args }.into();
        let resolved = AtomicBatch::new(batch.call.clone(), batch.database, vec![action]);
        Arc::new(AtomicBatch { forwarded: batch.forwarded.clone(), ..resolved })
    }
}

/// Waits in this node's queues. Returns `None` if the wait is interrupted or belongs on another node.
async fn wait_here(
    executor: &Executor,
    batch: &Arc<AtomicBatch>,
    block: Block,
    wait: &Wait,
) -> Option<BatchOutcome> {
    if block.keys.len() > KEYS_MAX {
        let message = format!("ERR a command can wait for at most {KEYS_MAX} keys: use several connections");
        return Some(BatchOutcome::Aborted(Value::error(message)));
    }
    let _memory = batch.call.quota.acquire_memory(block.keys.len() * KEY_TASK_BYTES);
    let deadline = wait.started + block.timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
    let belongs_elsewhere = async {
        loop {
            sleep(MOVE_INTERVAL).await;
            // Only the client's own node can close its connection for lack of memory.
            if batch.call.quota.is_evicted() || executor.forwarding().route_of_blocked(batch).is_some() {
                return;
            }
        }
    };
    let interruption = async {
        tokio::select! {
            biased;
            () = wait.interrupted.cancelled() => {}
            () = sleep_until(deadline) => {}
            () = belongs_elsewhere => {}
        }
    };
    let mut waiting = executor.blocking().enter(executor, batch.clone(), block);
    let tasks = executor.gateway().env().spawner.token().clone();
    let outcome = pin!(waiting.wait(interruption));
    let Some(outcome) = tasks.run_until_cancelled(abandon_if_interrupted(batch, wait, outcome)).await else {
        let error = Error::new(Reason::OutcomeUnknown, "the node shut down during the request");
        return Some(BatchOutcome::Failed(error));
    };
    if outcome.is_some() || wait.interrupted.is_cancelled() || Instant::now() < deadline {
        return outcome;
    }
    // A wake-up may be in transit, and the client takes a timeout to mean that the keys are empty.
    Some(match attempt(executor, Place::Here, batch, wait).await? {
        // A key of another type does not end the wait in Redis.
        Attempt::Ended(outcome) if outcome != BatchOutcome::Done(vec![error::wrong_type()]) => outcome,
        _ => BatchOutcome::Done(vec![Value::NullArray]),
    })
}

enum Attempt {
    Ended(BatchOutcome),
    Blocked(Block),
}

/// Returns `None` if `place` allows another node and the command belongs there, or if it has been abandoned
/// without any effect.
async fn attempt(
    executor: &Executor,
    place: Place,
    batch: &Arc<AtomicBatch>,
    wait: &Wait,
) -> Option<Attempt> {
    let execution = Box::pin(executor.execute_at(place, slice::from_ref(batch), Some(wait)));
    let outcome = abandon_if_interrupted(batch, wait, execution.map(|mut outcomes| outcomes.pop())).await?;
    Some(Attempt::of(batch, outcome))
}

/// Awaits the outcome of `batch`. An interruption abandons it, and an error without effect is then `None`.
async fn abandon_if_interrupted(
    batch: &Arc<AtomicBatch>,
    wait: &Wait,
    mut outcome: impl Future<Output = Option<BatchOutcome>> + Unpin,
) -> Option<BatchOutcome> {
    let timed_out_at = Instant::now() + CLIENT_TIMEOUT_MIN;
    let guard = AbandonOnDrop(slice::from_ref(batch));
    tokio::select! {
        biased;
        outcome = &mut outcome => {
            forget(guard);
            outcome
        }
        () = async { wait.interrupted.cancelled().await; sleep_until(timed_out_at).await } => {
            drop(guard);
            outcome.await.filter(|outcome| outcome.error().is_none_or(Error::is_outcome_unknown))
        }
    }
}

impl Attempt {
    fn of(batch: &AtomicBatch, outcome: BatchOutcome) -> Self {
        let blocked = batch.effects.lock().blocked.take();
        match (outcome, blocked) {
            (BatchOutcome::Done(_), Some(block)) => Self::Blocked(block),
            (outcome, _) => Self::Ended(outcome),
        }
    }
}

/// A client of this node. Once it is registered, it counts as blocked until this is dropped.
struct BlockedClient<'a> {
    blocking: &'a Blocking,
    id: u64,
}

impl BlockedClient<'_> {
    fn register(&self, wait: &Wait) {
        self.blocking.0.lock().clients.entry(self.id).or_insert_with(|| (wait.interrupted.clone(), None));
    }

    fn unblock_reply(&self) -> Option<Value> {
        self.blocking.0.lock().clients.get_mut(&self.id)?.1.take()
    }
}

impl Drop for BlockedClient<'_> {
    fn drop(&mut self) {
        self.blocking.0.lock().clients.remove(&self.id);
    }
}

/// The blocked clients of a node, and those that wait in its queues. Cheap to clone. The listeners of the
/// nodes bound their number.
#[derive(Clone, Default)]
pub(crate) struct Blocking(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// What interrupts each blocked client of this node, and its reply from `CLIENT UNBLOCK`, by its id.
    clients: BTreeMap<u64, (CancellationToken, Option<Value>)>,
    last_ticket: u64,
    /// By *ticket*, which is the position in the queues.
    waiters: BTreeMap<u64, Waiter>,
    /// Each has a task, which removes it.
    queues: BTreeMap<Bytes, Queue>,
}

struct Waiter {
    keys: Vec<Bytes>,
    batch: Arc<AtomicBatch>,
    /// The key for which an attempt is in flight.
    attempted_key: Option<Bytes>,
    /// Whether it ends even if the attempt in flight finds nothing.
    is_interrupted: bool,
    outcome: oneshot::Sender<BatchOutcome>,
}

/// The clients that wait for one key.
#[derive(Default)]
struct Queue {
    by_ticket: BTreeMap<u64, QueueEntry>,
    /// Wakes the task when a client joins, leaves or ends an attempt.
    changed: Arc<Notify>,
}

struct QueueEntry {
    kind: Type,
    may_write: bool,
    /// A version of a stream that the command has seen, or 0 if it did not exist.
    seen: Option<u64>,
}

/// A client's place in the queues, which it leaves when this is dropped.
struct Waiting {
    blocking: Blocking,
    ticket: u64,
    outcome: oneshot::Receiver<BatchOutcome>,
}

impl Blocking {
    /// Returns the number of blocked clients.
    pub fn count(&self) -> usize {
        self.0.lock().clients.len()
    }

    /// Returns the number of keys that clients wait for in this node's queues.
    pub fn key_count(&self) -> usize {
        self.0.lock().queues.values().filter(|queue| !queue.by_ticket.is_empty()).count()
    }

    pub fn is_blocked(&self, client: u64) -> bool {
        self.0.lock().clients.contains_key(&client)
    }

    /// Ends the wait of `client` with `reply`, unless an attempt in flight has a result. Returns whether the
    /// client was blocked.
    pub fn unblock(&self, client: u64, reply: Value) -> bool {
        let mut state = self.0.lock();
        let Some((interrupted, unblock_reply)) = state.clients.get_mut(&client) else { return false };
        unblock_reply.get_or_insert(reply);
        interrupted.cancel();
        true
    }

    fn enter(&self, executor: &Executor, batch: Arc<AtomicBatch>, block: Block) -> Waiting {
        let Block { keys, kind, .. } = block;
        let account = batch.call.caller.account();
        let may_write = batch.actions[0].request.command.may_write();
        let mut state = self.0.lock();
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        for (key, seen) in &keys {
            let queue = state.queues.entry(key.clone()).or_insert_with(|| {
                let queue = Queue::default();
                let task = KeyTask {
                    executor: executor.clone(),
                    account,
                    key: key.clone(),
                    changed: queue.changed.clone(),
                    latest: KeyState {
                        version: seen.unwrap_or(0),
                        kind: seen.map(|_| kind),
                        is_drained: true,
                    },
                };
                executor.gateway().env().spawner.spawn(task.run());
                queue
            });
            queue.by_ticket.insert(ticket, QueueEntry { kind, may_write, seen: *seen });
            queue.changed.notify_one();
        }
        let (outcome, receiver) = oneshot::channel();
        let keys = keys.into_iter().map(|(key, _)| key).collect();
        state
            .waiters
            .insert(ticket, Waiter { keys, batch, attempted_key: None, is_interrupted: false, outcome });
        Waiting { blocking: self.clone(), ticket, outcome: receiver }
    }
}

impl Waiting {
    /// Returns the outcome, or `None` after `interruption` once no attempt is in flight.
    async fn wait(&mut self, interruption: impl Future<Output = ()>) -> Option<BatchOutcome> {
        tokio::select! {
            biased;
            outcome = &mut self.outcome => return outcome.ok(),
            () = interruption => self.blocking.0.lock().interrupt(self.ticket),
        }
        (&mut self.outcome).await.ok()
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.blocking.0.lock().interrupt(self.ticket);
    }
}

impl State {
    /// Ends a wait once it has no attempt in flight.
    fn interrupt(&mut self, ticket: u64) {
        let Some(waiter) = self.waiters.get_mut(&ticket) else { return };
        waiter.is_interrupted = true;
        if waiter.attempted_key.is_none() || mutants::is_injected(Mutant::TimeoutDropsPop) {
            self.release(ticket, None);
        }
    }

    /// Ends a wait that has an `outcome` or is interrupted. Any other may be attempted again.
    fn release(&mut self, ticket: u64, outcome: Option<BatchOutcome>) {
        let Some(waiter) = self.waiters.get_mut(&ticket) else { return };
        waiter.attempted_key = None;
        let ends = outcome.is_some() || waiter.is_interrupted;
        for key in &waiter.keys {
            let Some(queue) = self.queues.get_mut(key) else { continue };
            if ends {
                queue.by_ticket.remove(&ticket);
            }
            queue.changed.notify_one();
        }
        if ends
            && let Some(waiter) = self.waiters.remove(&ticket)
            && let Some(mut outcome) = outcome
        {
            outcome.track(&waiter.batch.call.quota);
            // The connection may have been killed.
            let _ = waiter.outcome.send(outcome);
        }
    }

    /// Returns the ticket of the oldest client from `first_ticket` on for which `key` may have a result.
    /// `decide` may accept or skip a client. Otherwise one that is in flight for another key is skipped, and
    /// no client overtakes one that is in flight for this key.
    fn next_ready(
        &self,
        key: &Bytes,
        state: KeyState,
        first_ticket: u64,
        decide: impl Fn(u64, &QueueEntry, &Waiter) -> Option<bool>,
    ) -> Option<u64> {
        let entries = self.queues.get(key)?.by_ticket.range(first_ticket..);
        for (ticket, entry) in entries.filter(|(_, entry)| entry.is_ready(state)) {
            let waiter = self.waiters.get(ticket)?;
            match (decide(*ticket, entry, waiter), &waiter.attempted_key) {
                (Some(true), _) | (None, None) => return Some(*ticket),
                (None, Some(attempted)) if attempted == key => return None,
                _ => {}
            }
        }
        None
    }

    /// Marks a client as in flight, and returns its command.
    fn start_attempt(&mut self, ticket: u64, key: &Bytes) -> Option<Arc<AtomicBatch>> {
        let waiter = self.waiters.get_mut(&ticket)?;
        waiter.attempted_key = Some(key.clone());
        Some(waiter.batch.clone())
    }

    fn mark_seen(&mut self, key: &Bytes, ticket: u64, version: u64) {
        if let Some(entry) = self.queues.get_mut(key).and_then(|queue| queue.by_ticket.get_mut(&ticket)) {
            entry.seen = Some(version);
        }
    }

    /// Removes the queue of `key` if no client waits in it, and returns whether it did.
    fn remove_if_empty(&mut self, key: &Bytes) -> bool {
        self.queues.get(key).is_some_and(|queue| queue.by_ticket.is_empty())
            && self.queues.remove(key).is_some()
    }
}

/// The state of a key according to a poll or a write.
#[derive(Clone, Copy)]
struct KeyState {
    /// 0 if the key does not exist.
    version: u64,
    kind: Option<Type>,
    /// Whether a pop has found nothing since. Any further element then comes with another version.
    is_drained: bool,
}

impl QueueEntry {
    /// Returns whether the command may have a result.
    fn is_ready(&self, key: KeyState) -> bool {
        let has_type = key.kind == Some(self.kind);
        if self.kind == Type::Stream {
            // The deletion of the key ends the wait of `XREADGROUP`.
            self.seen != Some(key.version) && (has_type || self.may_write)
        } else {
            has_type && !key.is_drained
        }
    }
}
