//! Group commit: windows that may write the same keys share their loads and one commit.
//!
//! Concurrent attempts on one key would conflict, or wait for each other's locks, so the key would serve one
//! of them for each commit. Instead, a window *claims* the keys that its writes declare, and those of its
//! scripts that write other keys too. It joins the oldest queue that has one of these claims, or else starts
//! a queue. The task of a queue executes all waiting windows together. Correctness does not depend on which
//! windows share a queue.
//!
//! * The task belongs to no connection, so a client that disconnects does not disturb the others. Its window
//!   is skipped unless its commit has been sent. That is only repeated to learn its outcome for others.
//! * A busy queue pauses briefly after a commit. Otherwise the clients that it has just answered would always
//!   miss the next one, and each commit would serve only half of the clients.
//! * For a while after a conflict, the windows with the same claims reserve their keys from the start.
//! * Blocking commands run last in their commit. Before a write, they would block and need a commit of their
//!   own.
//! * If a commit exceeds a limit, it is halved until the batch at fault fails alone.
//! * If the outcome of a commit is unknown, it is unknown for every batch in it.
//! * Each account has its own claims, so that no user queues behind the scripts of another.
//! * While a large request runs, only keys are claimed. Otherwise a window on other keys could wait for it,
//!   because it uses the same script as one that must.
//! * While commits fail or stall, each set of groups has its own claims, so that windows which need an
//!   unavailable group, or wait for a slower clock, do not keep failing or delaying the others. In a group
//!   with unfinished moves, each shard counts as a group. See [`Executor::failure_domains`].

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::mem::{forget, replace, take};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_gateway::{Error, Reason};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::batch::{self, AbandonOnDrop, AtomicBatch, BatchOutcome};
use super::blocking::{Served, may_block};
use super::direct;
use super::executor::Executor;
use super::optimistic::Execution;
use super::retry::{Delay, LONG_WAIT, contended};

/// The number of batches, and the size of their commands, at which no further window joins a commit.
const COMMIT_BATCHES_MAX: usize = 4096;
const COMMIT_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The number of windows that may wait in one queue.
const QUEUE_WINDOWS_MAX: usize = 16 * 1024;
/// For how long after a conflict the windows with the same claims reserve their keys from the start.
const CONFLICT_MEMORY: Duration = Duration::from_secs(1);
/// Slow work adds this many times its duration, of which at most [`CONFLICT_MEMORY`] counts.
const CONFLICT_MEMORY_FACTOR: u32 = 4;
/// The number of claims whose latest conflict is remembered.
const CONFLICT_SLOTS: u64 = 4096;
/// For how long after an outage or a repeated stall only windows on the same groups share a queue.
const OUTAGE_MEMORY: Duration = Duration::from_secs(30);
/// The same for a single stall, which a slow fsync can cause. Separate queues on one key conflict.
const STALL_MEMORY: Duration = Duration::from_secs(1);
/// The time after which an execution across groups counts as stalled.
const STALL: Duration = Duration::from_millis(250);
/// A queue pauses if it has this many windows, unless its commits are so large that sharing saves little.
const PAUSE_WINDOWS_MIN: usize = 4;
const PAUSE_BATCHES_MAX: usize = 256;
/// A pause takes the time of the previous execution divided by this, which bounds the cost of a useless one.
const PAUSE_DIVISOR: u32 = 8;
/// A shorter pause is skipped, because timers are too coarse for it.
const PAUSE_MIN: Duration = Duration::from_micros(500);
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// The hash of a key or a script, and of the scope within which windows may share a queue.
type Claim = u64;
/// Older queues have lower ids.
type QueueId = u64;

/// How a window is executed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    DirectIfPossible,
    Overlay,
}

/// Whether a window may still be [forwarded](super::forwarding).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Anywhere,
    Here,
}

/// The queues of a node. A queue exists only while it is in use.
#[derive(Default)]
pub(crate) struct Queues {
    hasher: RandomState,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: QueueId,
    queues: HashMap<QueueId, VecDeque<Waiter>>,
    claims: HashMap<Claim, Claimants>,
    /// A direct-mapped cache of until when each claim's latest conflict is remembered.
    conflicts: HashMap<u64, (Claim, Instant)>,
    /// Until when each set of groups has its own claims.
    separate_until: Option<Instant>,
    stalled_at: Option<Instant>,
    /// Until when a window that declares keys does not claim its scripts.
    large_until: Option<Instant>,
}

/// The unfinished windows that have one claim.
#[derive(Default)]
struct Claimants {
    count: usize,
    /// The queue of the latest one.
    queue: QueueId,
}

struct Waiter {
    /// Freed if the client disconnects.
    window: Vec<Weak<AtomicBatch>>,
    bytes: usize,
    form: Form,
    place: Place,
    may_block: bool,
    claims: Vec<Claim>,
    /// When it is too late to begin an attempt.
    deadline: Instant,
    outcomes: oneshot::Sender<Result<Vec<BatchOutcome>, Delay>>,
}

impl Queues {
    /// Adds `window` to a queue, and returns the outcomes of its first batches. It must have at least one
    /// batch. With watches, its `form` must be [`Form::Overlay`]. There are no outcomes if its `place`
    /// allows another node, and it belongs there. No attempt begins after `deadline`, or once the future is
    /// dropped.
    ///
    /// # Errors
    /// Fails if the window has had no effect and may be submitted again.
    pub async fn submit(
        &self,
        executor: &Executor,
        window: &[Arc<AtomicBatch>],
        form: Form,
        place: Place,
        deadline: Instant,
    ) -> Result<Vec<BatchOutcome>, Delay> {
        let (outcomes, receiver) = oneshot::channel();
        let waiter = Waiter {
            window: window.iter().map(Arc::downgrade).collect(),
            bytes: batch::argument_bytes(window),
            form,
            place,
            may_block: batch::actions(window).any(|action| may_block(&action.request)),
            claims: self.claims_of(executor, window),
            deadline,
            outcomes,
        };
        let new_queue = self.state.lock().push(waiter);
        if let Some(queue) = new_queue {
            let worker = Worker { executor: executor.clone(), queue, is_large: AtomicBool::new(false) };
            executor.gateway().env().spawner.spawn(worker.run());
        }
        let guard = AbandonOnDrop(window);
        let outcomes = receiver.await;
        forget(guard);
        outcomes.unwrap_or_else(|_| {
            let error = Error::new(Reason::OutcomeUnknown, "the node shut down during the request");
            Ok(vec![BatchOutcome::Failed(error); window.len()])
        })
    }

    /// Returns the claims of `window`, with repetitions.
    pub fn claims_of(&self, executor: &Executor, window: &[Arc<AtomicBatch>]) -> Vec<Claim> {
        let (separate_until, large_until) = {
            let state = self.state.lock();
            (state.separate_until, state.large_until)
        };
        let has_outage = separate_until.is_some_and(|until| Instant::now() < until);
        let domains = has_outage.then(|| executor.failure_domains(window));
        let scope = self.hasher.hash_one((window[0].call.caller.account(), domains));
        let keys = batch::stored_keys(window, |action| action.request.command.may_write());
        let mut claims: Vec<_> = keys.map(|key| self.hasher.hash_one((scope, key))).collect();
        if !claims.is_empty() && large_until.is_some_and(|until| Instant::now() < until) {
            return claims;
        }
        for action in batch::actions(window).filter(|action| action.request.command.may_write()) {
            let script = action.script.as_ref().and_then(|script| script.undeclared_writer());
            claims.extend(script.map(|sha| self.hasher.hash_one((scope, sha))));
        }
        claims
    }
}

impl State {
    /// Adds `waiter` to a queue. Returns the queue if it is new, and so needs a task.
    fn push(&mut self, waiter: Waiter) -> Option<QueueId> {
        let claimed = waiter.claims.iter().filter_map(|claim| Some(self.claims.get(claim)?.queue));
        let existing = claimed.filter(|queue| self.queues.contains_key(queue)).min();
        self.last_id += 1;
        let queue = existing.unwrap_or(self.last_id);
        for claim in &waiter.claims {
            let claimants = self.claims.entry(*claim).or_default();
            claimants.count += 1;
            claimants.queue = queue;
        }
        let waiting = self.queues.entry(queue).or_default();
        if waiting.len() < QUEUE_WINDOWS_MAX {
            waiting.push_back(waiter);
        } else {
            let message =
                format!("{QUEUE_WINDOWS_MAX} requests are already waiting for the same keys: retry");
            self.fail(waiter, Error::new(Reason::Overloaded, message));
        }
        existing.is_none().then_some(queue)
    }

    /// Takes the windows of the next commit, and their batches. If there are none, removes the queue.
    fn pop(&mut self, queue: QueueId, batches_max: usize) -> Option<(Vec<Waiter>, Vec<Arc<AtomicBatch>>)> {
        let now = Instant::now();
        let mut windows = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        while count < batches_max
            && bytes < COMMIT_BYTES_MAX
            && let Some(waiter) = self.queues.get_mut(&queue).and_then(VecDeque::pop_front)
        {
            let window: Option<Vec<_>> = waiter.window.iter().map(Weak::upgrade).collect();
            match window {
                Some(window) if now < waiter.deadline => {
                    bytes += waiter.bytes;
                    count += window.len();
                    windows.push((waiter, window));
                }
                _ => self.fail(waiter, contended()),
            }
        }
        if windows.is_empty() {
            self.queues.remove(&queue);
            return None;
        }
        // While commits leave out their last windows, those would starve.
        if batches_max == COMMIT_BATCHES_MAX && count < COMMIT_BATCHES_MAX / 2 {
            windows.sort_by_key(|(waiter, _)| waiter.may_block);
        }
        let (waiters, windows): (Vec<_>, Vec<_>) = windows.into_iter().unzip();
        Some((waiters, windows.concat()))
    }

    /// Hands `outcomes` to the first of `waiters`, and returns the others to the front of `queue`. Without
    /// any outcome, all of them leave to be forwarded.
    fn complete(&mut self, queue: QueueId, waiters: Vec<Waiter>, outcomes: Vec<BatchOutcome>) {
        if let Some(BatchOutcome::Failed(error)) = outcomes.first()
            && matches!(error.reason, Reason::Unavailable | Reason::OutcomeUnknown)
        {
            self.separate_groups(OUTAGE_MEMORY);
        }
        let is_moving = outcomes.is_empty();
        let mut outcomes = outcomes.into_iter().peekable();
        let mut waiters = waiters.into_iter();
        while (is_moving || outcomes.peek().is_some())
            && let Some(waiter) = waiters.next()
        {
            let own = outcomes.by_ref().take(waiter.window.len()).collect();
            self.end(waiter, Ok(own));
        }
        let waiting = self.queues.entry(queue).or_default();
        waiters.rev().for_each(|waiter| waiting.push_front(waiter));
    }

    /// Makes the windows that wait in `queue` choose a queue again, this time by their groups.
    fn split(&mut self, queue: QueueId) {
        let is_repeated =
            self.stalled_at.replace(Instant::now()).is_some_and(|at| at.elapsed() < OUTAGE_MEMORY);
        self.separate_groups(if is_repeated { OUTAGE_MEMORY } else { STALL_MEMORY });
        self.return_all(queue);
    }

    fn return_all(&mut self, queue: QueueId) {
        for waiter in self.queues.get_mut(&queue).map(take).unwrap_or_default() {
            self.end(waiter, Err(Delay::Split));
        }
    }

    /// Returns the windows that have spent most of their time in `queue`, behind a large request.
    fn return_delayed(&mut self, queue: QueueId) {
        let soon = Instant::now() + LONG_WAIT;
        let Some(waiting) = self.queues.get_mut(&queue) else { return };
        let (delayed, others): (VecDeque<_>, _) =
            take(waiting).into_iter().partition(|it| it.deadline < soon);
        *waiting = others;
        delayed.into_iter().for_each(|waiter| self.end(waiter, Err(Delay::BehindLargeRequest)));
    }

    fn separate_groups(&mut self, time: Duration) {
        self.separate_until = self.separate_until.max(Some(Instant::now() + time));
    }

    fn fail(&mut self, waiter: Waiter, error: Error) {
        let outcomes = vec![BatchOutcome::Failed(error); waiter.window.len()];
        self.end(waiter, Ok(outcomes));
    }

    fn end(&mut self, waiter: Waiter, outcomes: Result<Vec<BatchOutcome>, Delay>) {
        self.release(waiter.claims);
        // The client may have disconnected.
        let _ = waiter.outcomes.send(outcomes);
    }

    fn release(&mut self, claims: Vec<Claim>) {
        for claim in claims {
            if let Entry::Occupied(mut claimants) = self.claims.entry(claim) {
                claimants.get_mut().count -= 1;
                if claimants.get().count == 0 {
                    claimants.remove();
                }
            }
        }
    }

    fn record_conflict(&mut self, waiters: &[Waiter], duration: Duration) {
        let until = Instant::now() + CONFLICT_MEMORY + duration.min(CONFLICT_MEMORY) * CONFLICT_MEMORY_FACTOR;
        for claim in waiters.iter().flat_map(|waiter| &waiter.claims) {
            self.conflicts.insert(claim % CONFLICT_SLOTS, (*claim, until));
        }
    }

    fn has_recent_conflict(&self, waiters: &[Waiter]) -> bool {
        waiters.iter().flat_map(|waiter| &waiter.claims).any(|claim| {
            let cached = self.conflicts.get(&(claim % CONFLICT_SLOTS));
            cached.is_some_and(|(cached, until)| cached == claim && Instant::now() < *until)
        })
    }
}

/// The task of one queue.
struct Worker {
    executor: Executor,
    queue: QueueId,
    /// Whether the current execution is a large request.
    is_large: AtomicBool,
}

impl Worker {
    async fn run(self) {
        let mut batches_max = COMMIT_BATCHES_MAX;
        loop {
            let next = self.state().lock().pop(self.queue, batches_max);
            let Some((mut waiters, batches)) = next else { return };
            let started = Instant::now();
            let execution = Box::pin(self.execute(&waiters, &batches));
            let outcomes = self.detect_stall(&batches, execution).await;
            // Keys that are loaded for batches which do not fit into the commit are wasted work.
            let fitting = if outcomes.len() < batches.len() { outcomes.len() } else { batches_max };
            batches_max = if fitting == 0 { batches_max } else { COMMIT_BATCHES_MAX.min(2 * fitting) };
            let pause = (started.elapsed() / PAUSE_DIVISOR).min(PAUSE_MAX);
            let has_capacity = outcomes.len() == batches.len() && batches.len() <= PAUSE_BATCHES_MAX;
            let has_waited_for_key =
                outcomes.first().and_then(BatchOutcome::error).is_some_and(Error::is_key_held);
            if self.is_large.swap(false, Ordering::Relaxed) || has_waited_for_key {
                let mut state = self.state().lock();
                state.complete(self.queue, waiters, outcomes);
                state.return_delayed(self.queue);
                continue;
            }
            if pause < PAUSE_MIN || !has_capacity || waiters.len() + self.waiting() < PAUSE_WINDOWS_MIN {
                self.state().lock().complete(self.queue, waiters, outcomes);
                continue;
            }
            // The claims outlast their windows, so that the next ones find this queue.
            let claims: Vec<_> = waiters.iter_mut().flat_map(|waiter| take(&mut waiter.claims)).collect();
            self.state().lock().complete(self.queue, waiters, outcomes);
            drop(batches);
            sleep(pause).await;
            self.state().lock().release(claims);
        }
    }

    fn waiting(&self) -> usize {
        self.state().lock().queues.get(&self.queue).map_or(0, VecDeque::len)
    }

    /// Awaits `work` for `batches`, and splits the queue if that stalls.
    async fn detect_stall<T>(&self, batches: &[Arc<AtomicBatch>], mut work: BoxFuture<'_, T>) -> T {
        if let Ok(result) = timeout(STALL, &mut work).await {
            return result;
        }
        let spans_domains = self.executor.failure_domains(batches).len() > 1;
        if spans_domains {
            self.state().lock().split(self.queue);
        }
        let mut was_large = false;
        loop {
            if self.is_large.load(Ordering::Relaxed) {
                let mut state = self.state().lock();
                state.large_until = Some(Instant::now() + STALL_MEMORY);
                if !replace(&mut was_large, true) {
                    state.return_all(self.queue);
                }
            }
            if let Ok(result) = timeout(STALL, &mut work).await {
                return result;
            }
            if spans_domains {
                self.state().lock().separate_groups(STALL_MEMORY);
            }
        }
    }

    async fn execute(&self, waiters: &[Waiter], batches: &[Arc<AtomicBatch>]) -> Vec<BatchOutcome> {
        if waiters.iter().all(|waiter| waiter.form == Form::DirectIfPossible) {
            let work = Box::pin(direct::execute(&self.executor, batches));
            match batch::unless_abandoned(batches, false, work).await {
                Ok(Some(outcomes)) => return outcomes,
                Ok(None) => {}
                Err(error) => return vec![BatchOutcome::Failed(error); batches.len()],
            }
        }
        let started = Instant::now();
        let deadline = waiters.iter().map(|waiter| waiter.deadline).max().unwrap_or(started);
        let mut execution = Execution::new(&self.executor, batches, deadline);
        execution.served = Served::new(&self.executor, None);
        execution.has_become_large = Some(&self.is_large);
        execution.may_move = waiters.iter().all(|waiter| waiter.place == Place::Anywhere);
        if self.state().lock().has_recent_conflict(waiters) {
            execution.reserve_keys();
        } else {
            execution.may_use_unconfirmed_keys = self.executor.local_loads().take_turn();
        }
        let outcomes = execution.finish().await;
        if execution.has_conflicted() {
            self.state().lock().record_conflict(waiters, started.elapsed());
        }
        outcomes
    }

    fn state(&self) -> &Mutex<State> {
        &self.executor.queues().state
    }
}

impl Drop for Worker {
    /// Fails the waiting windows if a shutdown has stopped the task.
    fn drop(&mut self) {
        let mut state = self.state().lock();
        for waiter in state.queues.remove(&self.queue).unwrap_or_default() {
            state.fail(waiter, Error::shutting_down());
        }
    }
}
