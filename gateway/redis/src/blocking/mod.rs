//! Blocking commands, such as `BLPOP` and `XREAD BLOCK`.
//!
//! A blocking command is an ordinary one that calls [`Overlay::would_block`] if it finds nothing. Outside a
//! transaction or a script, its client then joins a queue for each of its keys. It is served in two ways:
//!
//! 1. A write through this node runs the waiting commands in its own commit, as Redis does. See [`served`].
//! 2. One task for each key polls the key's leader. When the key has changed, the leader reserves it for the
//!    node, and the task runs the waiting commands. That is the node's *turn*. See [`key_task`].
//!
//! A key is *shared* if clients of several nodes wait to take its elements. It is then served only in turns,
//! which the leader orders by each node's oldest client. A push and a pop of a key for which another node
//! waits do not share a commit, so that the turn comes between them.
//!
//! * No wake-up is lost. A poll names the version that the task has seen last, and versions are never reused.
//!   Any leader of any group can therefore answer it, however late it arrives.
//! * A wake-up is only a hint. Each attempt is a whole command, with its own permission check.
//! * An attempt in flight is never cancelled, because it may pop an element. A timeout waits for it.

mod key_task;
mod served;

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::mutants::{self, Mutant};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::key_task::KeyTask;
pub(crate) use self::served::Served;
use super::arguments::{is, parse_double};
use super::batch::{self, AtomicBatch, BatchOutcome};
use super::command::{Flags, Request};
use super::connection_state::ConnectionState;
use super::dispatch::ReplyForm;
use super::error::{self, OutcomeUnknown};
use super::executor::Executor;
use super::overlay::{Overlay, Type};
use super::parser::parse_integer;
use super::value::Value;

/// The number of keys that one command may wait for.
const KEYS_MAX: usize = 1024;
/// The memory of a key's task and its poll, which counts against each connection that waits for the key.
const KEY_TASK_BYTES: usize = 8 * 1024;
/// A longer timeout, or none, is replaced by this one.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// What a command that has found nothing waits for.
pub(crate) struct Block {
    /// The stored keys, with the versions that the command saw if those are known.
    keys: Vec<(Bytes, Option<u64>)>,
    kind: Type,
    timeout: Option<Duration>,
    args: Option<Vec<Bytes>>,
}

impl Overlay {
    /// Reports that the command has found nothing in `keys`. Its reply then counts only in a transaction or a
    /// script. A `timeout` of `None` never ends. `args` replaces the arguments in later attempts.
    ///
    /// A repeated attempt must not write `keys` either, or blocked readers would keep waking each other.
    pub fn would_block(
        &mut self,
        keys: &[Bytes],
        kind: Type,
        timeout: Option<Duration>,
        args: Option<Vec<Bytes>>,
    ) {
        let keys = keys.iter().map(|key| (self.stored_key(key), self.loaded_version(key))).collect();
        self.effects().blocked = Some(Block { keys, kind, timeout, args });
    }
}

/// Parses a timeout in seconds, which may have a fraction. Returns `None` for 0, or the error reply.
pub(crate) fn parse_timeout_seconds(arg: &[u8], now_ms: u64) -> Result<Option<Duration>, Value> {
    let seconds =
        parse_double(arg).ok_or_else(|| Value::error("ERR timeout is not a float or out of range"))?;
    // The conversion saturates.
    to_timeout((seconds * 1000.0).ceil() as i64, now_ms)
}

/// Parses a timeout in milliseconds. Returns `None` for 0, or the error reply.
pub(crate) fn parse_timeout_ms(arg: &[u8], now_ms: u64) -> Result<Option<Duration>, Value> {
    let ms =
        parse_integer(arg).ok_or_else(|| Value::error("ERR timeout is not an integer or out of range"))?;
    to_timeout(ms, now_ms)
}

fn to_timeout(ms: i64, now_ms: u64) -> Result<Option<Duration>, Value> {
    if ms < 0 {
        return Err(Value::error("ERR timeout is negative"));
    }
    if ms.checked_add_unsigned(now_ms).is_none() {
        return Err(Value::error("ERR timeout is out of range"));
    }
    Ok((ms > 0).then(|| Duration::from_millis(ms.unsigned_abs())))
}

/// Returns whether `request` must go through [`run`] if it is not part of a transaction.
pub(super) fn may_block(request: &Request) -> bool {
    let Request { command, args } = request;
    command.flags.contains(Flags::BLOCKING)
        && (!command.name.starts_with("xread") || args.iter().any(|arg| is(arg, "block")))
}

/// Runs a blocking command until it has a result or times out.
///
/// # Errors
/// Fails if the connection must close without a reply: the outcome is unknown, or `closing` was cancelled
/// while the command waited.
pub(super) async fn run(
    state: &mut ConnectionState,
    request: Request,
    closing: CancellationToken,
) -> Result<Value, OutcomeUnknown> {
    let started = Instant::now();
    let executor = state.executor().clone();
    let command = request.command;
    let mut batch = Arc::new(AtomicBatch::new(state.call(), state.database(), vec![request.into()]));
    let mut block = match attempt(&executor, &batch).await {
        Attempt::Ended(reply) => return reply,
        Attempt::Blocked(block) => block,
    };
    if block.keys.len() > KEYS_MAX {
        let message = format!("ERR a command can wait for at most {KEYS_MAX} keys: use several connections");
        return Ok(Value::error(message));
    }
    if let Some(args) = block.args.take() {
        let action = Request { command, args }.into();
        batch = Arc::new(AtomicBatch::new(state.call(), state.database(), vec![action]));
    }
    let _memory = batch.call.quota.acquire_memory(block.keys.len() * KEY_TASK_BYTES);
    let deadline = started + block.timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
    let mut waiting = executor.blocking().enter(&executor, state.record().id, batch.clone(), block);
    let tasks = executor.gateway().env().spawner.token().clone();
    match tasks.run_until_cancelled(waiting.wait(deadline, &closing)).await {
        Some(End::Reply(reply)) => reply,
        Some(End::TimedOut) if !closing.is_cancelled() => {
            // A wake-up may be in transit, and the client takes a timeout to mean that the keys are empty.
            match attempt(&executor, &batch).await {
                // A key of another type does not end the wait in Redis.
                Attempt::Ended(reply) if reply != Ok(error::wrong_type()) => reply,
                _ => Ok(Value::NullArray),
            }
        }
        _ => Err(OutcomeUnknown),
    }
}

enum Attempt {
    Ended(Result<Value, OutcomeUnknown>),
    Blocked(Block),
}

async fn attempt(executor: &Executor, batch: &Arc<AtomicBatch>) -> Attempt {
    let outcome = Box::pin(executor.execute(std::slice::from_ref(batch))).await.remove(0);
    Attempt::of(batch, outcome)
}

impl Attempt {
    fn of(batch: &AtomicBatch, outcome: BatchOutcome) -> Self {
        let blocked = batch.effects.lock().blocked.take();
        match (outcome, blocked) {
            (BatchOutcome::Done(_), Some(block)) => Self::Blocked(block),
            (outcome, _) => Self::Ended(ReplyForm::Single.reply(outcome)),
        }
    }
}

/// Where a window runs among those that share its commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Position {
    /// It may block on a shared key. Behind a write, it would overtake the clients that wait for their turns.
    First,
    Middle,
    /// It may block on other keys. Before a write, it would need a turn, which conflicts with later commits.
    Last,
}

/// Why a client stops waiting.
enum End {
    Reply(Result<Value, OutcomeUnknown>),
    TimedOut,
    Closed,
}

/// The blocked clients of a node. Cheap to clone. The listener bounds their number.
#[derive(Clone, Default)]
pub(crate) struct Blocking(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    last_ticket: u64,
    /// By the id of the client.
    waiters: BTreeMap<u64, Waiter>,
    /// Each has a task, which removes it.
    queues: BTreeMap<Bytes, Queue>,
}

struct Waiter {
    /// Its position in the queues.
    ticket: u64,
    keys: Vec<Bytes>,
    batch: Arc<AtomicBatch>,
    /// The Unix time in milliseconds at which it blocked.
    since_ms: u64,
    /// The key for which an attempt is in flight.
    attempted_key: Option<Bytes>,
    /// How it ends if the attempt in flight finds nothing.
    interruption: Option<End>,
    end: oneshot::Sender<End>,
}

/// The clients that wait for one key.
#[derive(Default)]
struct Queue {
    by_ticket: BTreeMap<u64, QueueEntry>,
    /// Wakes the task when a client joins, leaves or ends an attempt.
    changed: Arc<Notify>,
    /// Whether the key is shared, according to its latest poll.
    is_shared: bool,
}

struct QueueEntry {
    client: u64,
    kind: Type,
    may_write: bool,
    /// A version of a stream that the command has seen, or 0 if it did not exist.
    seen: Option<u64>,
}

/// A client's place in the queues, which it leaves when this is dropped.
struct Waiting {
    blocking: Blocking,
    client: u64,
    end: oneshot::Receiver<End>,
}

impl Blocking {
    /// Returns the number of blocked clients.
    pub fn count(&self) -> usize {
        self.0.lock().waiters.len()
    }

    /// Returns the number of keys that they wait for.
    pub fn key_count(&self) -> usize {
        self.0.lock().queues.values().filter(|queue| !queue.by_ticket.is_empty()).count()
    }

    pub fn position(&self, window: &[Arc<AtomicBatch>]) -> Position {
        let mut keys = batch::stored_keys(window, |action| may_block(&action.request));
        if keys.as_slice().is_empty() {
            return Position::Middle;
        }
        let state = self.0.lock();
        if keys.any(|key| state.is_shared(&key)) { Position::First } else { Position::Last }
    }

    pub fn is_blocked(&self, client: u64) -> bool {
        self.0.lock().waiters.contains_key(&client)
    }

    /// Ends the wait of `client` with `reply`, unless an attempt in flight has a result. Returns whether the
    /// client was blocked.
    pub fn unblock(&self, client: u64, reply: Value) -> bool {
        self.0.lock().interrupt(client, End::Reply(Ok(reply)))
    }

    fn enter(&self, executor: &Executor, client: u64, batch: Arc<AtomicBatch>, block: Block) -> Waiting {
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
                    kind,
                };
                executor.gateway().env().spawner.spawn(task.run());
                queue
            });
            queue.by_ticket.insert(ticket, QueueEntry { client, kind, may_write, seen: *seen });
            queue.changed.notify_one();
        }
        let (end, receiver) = oneshot::channel();
        let keys = keys.into_iter().map(|(key, _)| key).collect();
        let since_ms = executor.now_ms();
        let waiter = Waiter { ticket, keys, batch, since_ms, attempted_key: None, interruption: None, end };
        state.waiters.insert(client, waiter);
        Waiting { blocking: self.clone(), client, end: receiver }
    }
}

impl Waiting {
    async fn wait(&mut self, deadline: Instant, closing: &CancellationToken) -> End {
        let interruption = tokio::select! {
            biased;
            end = &mut self.end => return end.unwrap_or(End::Closed),
            () = closing.cancelled() => End::Closed,
            () = sleep_until(deadline) => End::TimedOut,
        };
        self.blocking.0.lock().interrupt(self.client, interruption);
        (&mut self.end).await.unwrap_or(End::Closed)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.blocking.0.lock().interrupt(self.client, End::Closed);
    }
}

impl State {
    /// Ends the wait of `client` once it has no attempt in flight. Returns whether it was waiting.
    fn interrupt(&mut self, client: u64, end: End) -> bool {
        let Some(waiter) = self.waiters.get_mut(&client) else { return false };
        waiter.interruption.get_or_insert(end);
        if waiter.attempted_key.is_none() || mutants::is_injected(Mutant::TimeoutDropsPop) {
            self.release(client, None);
        }
        true
    }

    /// Ends the wait of `client` with `result` or its interruption. With neither, it may be attempted again.
    fn release(&mut self, client: u64, result: Option<End>) {
        let Some(waiter) = self.waiters.get_mut(&client) else { return };
        waiter.attempted_key = None;
        let end = result.or(take(&mut waiter.interruption));
        for key in &waiter.keys {
            let Some(queue) = self.queues.get_mut(key) else { continue };
            if end.is_some() {
                queue.by_ticket.remove(&waiter.ticket);
            }
            queue.changed.notify_one();
        }
        if let Some(end) = end
            && let Some(waiter) = self.waiters.remove(&client)
        {
            // The connection may have been killed.
            let _ = waiter.end.send(end);
        }
    }

    /// Returns the ticket and the id of the oldest client from `first_ticket` on for which `key` may have a
    /// result. `decide` may accept or skip a client. Otherwise one that is in flight for another key is
    /// skipped, and no client overtakes one that is in flight for this key.
    fn next_ready(
        &self,
        key: &Bytes,
        state: KeyState,
        first_ticket: u64,
        decide: impl Fn(&QueueEntry, &Waiter) -> Option<bool>,
    ) -> Option<(u64, u64)> {
        let entries = self.queues.get(key)?.by_ticket.range(first_ticket..);
        for (ticket, entry) in entries.filter(|(_, entry)| entry.is_ready(state)) {
            let waiter = self.waiters.get(&entry.client)?;
            match (decide(entry, waiter), &waiter.attempted_key) {
                (Some(true), _) | (None, None) => return Some((*ticket, entry.client)),
                (None, Some(attempted)) if attempted == key => return None,
                _ => {}
            }
        }
        None
    }

    /// Marks `client` as in flight, and returns its command.
    fn start_attempt(&mut self, client: u64, key: &Bytes) -> Option<Arc<AtomicBatch>> {
        let waiter = self.waiters.get_mut(&client)?;
        waiter.attempted_key = Some(key.clone());
        Some(waiter.batch.clone())
    }

    fn mark_seen(&mut self, key: &Bytes, ticket: u64, version: u64) {
        if let Some(entry) = self.queues.get_mut(key).and_then(|queue| queue.by_ticket.get_mut(&ticket)) {
            entry.seen = Some(version);
        }
    }

    fn is_shared(&self, key: &Bytes) -> bool {
        self.queues.get(key).is_some_and(|queue| queue.is_shared)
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
