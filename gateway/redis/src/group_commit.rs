//! Group commit: batches that write the same keys share one overlay and one commit.
//!
//! Concurrent attempts on one key would conflict, and only one of them would succeed in each commit. Batches
//! that declare the same set of keys therefore wait in a queue, whose task takes all that are waiting for its
//! next attempt. Correctness does not depend on which batches share a queue.
//!
//! * The task belongs to no connection, so a client that disconnects does not disturb the others. Its batch
//!   is skipped unless an attempt with it has begun.
//! * If a commit exceeds a limit, it is halved until the batch at fault fails alone.
//! * If the outcome of a commit is unknown, it is unknown for every batch in it.
//!
//! # Fairness between gateways
//!
//! A gateway that commits without a break wins every conflict: it starts its next attempt as soon as its
//! commit is applied, which is before any other gateway can have read the result. It does not learn of the
//! losers. A busy queue therefore pauses at regular intervals, and after every commit if it has recently had
//! a conflict. Pauses are measured in *rounds*, the duration of the latest attempt.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_gateway::{Error, Reason};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::batch::{AtomicBatch, BatchOutcome};
use super::executor::{Attempt, Executor, contended, may_be_caused_by_one_part, round_since};

/// The number of batches that share one commit.
const COMMIT_BATCHES_MAX: usize = 256;
/// The number of batches that may wait in one queue.
const QUEUE_BATCHES_MAX: usize = 16 * 1024;
/// A queue without conflicts pauses once it has made this many commits, and has been busy for this long.
const COMMITS_BETWEEN_PAUSES: usize = 8;
const TIME_BETWEEN_PAUSES: Duration = Duration::from_millis(100);
/// For how long after a conflict a queue pauses after every commit.
const CONFLICT_MEMORY: Duration = Duration::from_secs(1);

/// The queues of a node, by the hash of their keys. A queue exists only while it is in use.
#[derive(Default)]
pub(super) struct Queues {
    hasher: RandomState,
    senders: Mutex<HashMap<u64, mpsc::Sender<Waiter>>>,
}

struct Waiter {
    /// Freed if the client disconnects.
    batch: Weak<AtomicBatch>,
    /// When it is too late to begin an attempt.
    deadline: Instant,
    outcome: oneshot::Sender<BatchOutcome>,
}

impl Waiter {
    fn end(self, outcome: BatchOutcome) {
        // The client may have disconnected.
        let _ = self.outcome.send(outcome);
    }
}

impl Queues {
    /// Returns the queue of `batch`, or `None` if it should run alone. A batch that only reads causes no
    /// conflict. One with watches must run alone, because a failed watch would fail the commit of the others.
    /// Each account has its own queues, so that no user waits behind the scripts of another.
    pub fn queue_of(&self, batch: &AtomicBatch) -> Option<u64> {
        if !batch.watches.is_empty() || !batch.actions.iter().any(|action| action.request.command.may_write())
        {
            return None;
        }
        let keys: BTreeSet<_> = batch.actions.iter().flat_map(|action| action.request.keys()).collect();
        (!keys.is_empty()).then(|| self.hasher.hash_one((batch.call.caller.account(), keys)))
    }

    /// Adds `batch` to `queue`, and waits until it has ended.
    pub async fn submit(&self, executor: &Executor, queue: u64, batch: &Arc<AtomicBatch>) -> BatchOutcome {
        let (outcome, receiver) = oneshot::channel();
        let waiter = Waiter { batch: Arc::downgrade(batch), deadline: batch.call.deadline(), outcome };
        let start = || {
            let (sender, arrivals) = mpsc::channel(QUEUE_BATCHES_MAX);
            executor.gateway().env().spawner.spawn(Worker::new(executor.clone(), queue, arrivals).run());
            sender
        };
        let sent = self.senders.lock().entry(queue).or_insert_with(start).try_send(waiter);
        match sent {
            Ok(()) => receiver.await.unwrap_or_else(|_| {
                BatchOutcome::Failed(Error::new(
                    Reason::OutcomeUnknown,
                    "the node shut down during the request",
                ))
            }),
            Err(mpsc::error::TrySendError::Closed(_)) => BatchOutcome::Failed(Error::shutting_down()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                let message =
                    format!("{QUEUE_BATCHES_MAX} requests are already waiting for the same keys: retry");
                BatchOutcome::Failed(Error::new(Reason::Overloaded, message))
            }
        }
    }
}

/// The task of one queue.
struct Worker {
    executor: Executor,
    queue: u64,
    arrivals: mpsc::Receiver<Waiter>,
    /// The batches that have been taken from `arrivals` and have not ended, in order of arrival.
    waiting: VecDeque<Waiter>,
    commit_batches_max: usize,
    /// The time of the last pause, and the commits since.
    paused_at: Instant,
    commits: usize,
    conflict_at: Option<Instant>,
}

impl Worker {
    fn new(executor: Executor, queue: u64, arrivals: mpsc::Receiver<Waiter>) -> Self {
        Self {
            executor,
            queue,
            arrivals,
            waiting: VecDeque::new(),
            commit_batches_max: COMMIT_BATCHES_MAX,
            paused_at: Instant::now(),
            commits: 0,
            conflict_at: None,
        }
    }

    async fn run(mut self) {
        let mut round = round_since(Instant::now());
        loop {
            let batches = self.next_batches();
            if batches.is_empty() {
                if self.wait_for_arrival(round).await {
                    continue;
                }
                return;
            }
            let started = Instant::now();
            let count = batches.len();
            let attempt = Box::pin(self.executor.attempt(batches)).await;
            round = round_since(started);
            match attempt {
                Ok(Attempt::Committed(replies)) => {
                    let done = self.waiting.drain(..replies.len().min(count));
                    done.zip(replies).for_each(|(waiter, replies)| waiter.end(BatchOutcome::Done(replies)));
                    self.commit_batches_max = COMMIT_BATCHES_MAX.min(2 * self.commit_batches_max);
                    self.let_others_commit(round).await;
                }
                Ok(Attempt::Conflict) => {
                    self.conflict_at = Some(Instant::now());
                    self.executor.pause_randomly(round).await;
                }
                Ok(Attempt::Aborted(index, reply)) => {
                    if let Some(waiter) = self.waiting.remove(index) {
                        waiter.end(BatchOutcome::Aborted(reply));
                    }
                }
                Err(error) if count > 1 && may_be_caused_by_one_part(&error) => {
                    self.commit_batches_max = count / 2
                }
                Err(error) => {
                    self.waiting.drain(..count).for_each(|it| it.end(BatchOutcome::Failed(error.clone())))
                }
            }
        }
    }

    /// Returns the batches of the next attempt, which are the first in `waiting`.
    fn next_batches(&mut self) -> Vec<Arc<AtomicBatch>> {
        let now = Instant::now();
        let mut batches = Vec::new();
        let mut earlier = std::mem::take(&mut self.waiting);
        while batches.len() < self.commit_batches_max
            && let Some(waiter) = earlier.pop_front().or_else(|| self.arrivals.try_recv().ok())
        {
            match waiter.batch.upgrade() {
                Some(batch) if now < waiter.deadline => {
                    batches.push(batch);
                    self.waiting.push_back(waiter);
                }
                _ => waiter.end(BatchOutcome::Failed(contended())),
            }
        }
        self.waiting.append(&mut earlier);
        batches
    }

    /// Waits for a batch for as long as a pause, so that a single busy client is made to pause too. If none
    /// arrives, removes the queue and returns false.
    async fn wait_for_arrival(&mut self, round: Duration) -> bool {
        let arrival = timeout(2 * round, self.arrivals.recv()).await.ok().flatten().or_else(|| {
            // Batches are sent under this lock, so none can arrive between the check and the removal.
            let mut senders = self.executor.queues().senders.lock();
            let arrival = self.arrivals.try_recv().ok();
            if arrival.is_none() {
                senders.remove(&self.queue);
            }
            arrival
        });
        self.waiting.extend(arrival);
        !self.waiting.is_empty()
    }

    async fn let_others_commit(&mut self, round: Duration) {
        self.commits += 1;
        if self.conflict_at.is_some_and(|at| at.elapsed() < CONFLICT_MEMORY) {
            self.executor.pause_randomly(round).await;
        } else if self.commits >= COMMITS_BETWEEN_PAUSES && self.paused_at.elapsed() >= TIME_BETWEEN_PAUSES {
            sleep(2 * round).await;
        } else {
            return;
        }
        self.paused_at = Instant::now();
        self.commits = 0;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_gateway::Call;
    use flotilla_server::auth::Caller;
    use flotilla_server::quota::ClientQuota;

    use super::*;
    use crate::command::Request;

    #[test]
    fn scripts_on_one_key_share_a_queue_only_within_an_account() {
        let queues = Queues::default();
        let queue_of = |caller| {
            let request = Request::resolve(["eval", "return 1", "1", "k"].map(Bytes::from).into()).unwrap();
            let call = Call { caller, quota: ClientQuota::standalone(), deadline: None };
            queues
                .queue_of(&AtomicBatch { call, actions: vec![request.into()], watches: Vec::new() })
                .unwrap()
        };
        assert_eq!(queue_of(Caller::unrestricted()), queue_of(Caller::unrestricted()));
        assert_ne!(queue_of(Caller::unrestricted()), queue_of(Caller::without_rights()));
    }
}
