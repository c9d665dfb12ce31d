//! The I/O of transactions: two-phase commit across groups, and reads that bypass the log.
//!
//! ```text
//!   leader of the primary's group                          leader of a participant's group
//!   coordinator, read_only --+                                             +--> lock queue --> Prepare, read
//!                            +--> routing --> outbox --> service --> participant
//!   finish, resolver --------+       '---------- same node ------------^   '--> Finish, Inquire
//! ```
//!
//! A transaction that writes within one group is an ordinary write and does not come here. For any other, the
//! leader that received it becomes the coordinator. `flotilla-shardkv` holds the locks and decisions, and the
//! rules for ending an attempt. Nothing in this module is replicated, and atomicity does not depend on any of
//! its timeouts. `wiki/Protocols.md` describes the protocol.

mod coordinator;
mod finish;
mod gets;
mod holder;
mod latency;
mod outbox;
mod participant;
mod read_only;
mod resolver;
mod routing;
mod service;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::failpoints::failpoint;
use flotilla_proto::kv_v1::txn::{AttemptId, Verdict};
use flotilla_proto::kv_v1::{Code, Reply, TxnStepResult};
use flotilla_resources::histogram::HistogramSnapshot;
use flotilla_resources::memory::Share;
use flotilla_resources::resource::Resource;
use flotilla_types::limits::TXN_BYTES_MAX;
use flotilla_types::{ClusterId, GroupId};
use parking_lot::Mutex;

pub use self::gets::UnconfirmedRead;
use self::latency::Latencies;
use self::outbox::Outbox;
use self::routing::Routes;
pub use self::service::TxnHandler;
use super::REQUEST_BYTES_MIN;
use super::lock_queue::LockQueue;
use super::reservations::Reservations;

/// The maximum delay that the `SLOW_TXN_STEP` failpoint injects.
const SLOW_STEP_MS: u64 = 500;
/// The number of ended attempts that a node remembers.
const ENDED_MAX: usize = 4096;

/// The result of a step that succeeded, or its refusal. `Timeout` means that the outcome is unknown.
type StepResult = Result<TxnStepResult, Reply>;

/// The state that all transactions on one node share. Cheap to clone.
#[derive(Clone)]
pub struct Transactions(Arc<Shared>);

struct Shared {
    env: Environment,
    locks: LockQueue,
    reservations: Reservations,
    /// The logical clock of the coordinators' holders.
    holders_latest_ms: Arc<AtomicU64>,
    coordinators: Resource,
    /// The attempts that a coordinator on this node is driving.
    running: Arc<Mutex<BTreeSet<AttemptId>>>,
    /// The attempts that have ended most recently, with a known outcome.
    ended: Mutex<VecDeque<AttemptId>>,
    /// The attempts whose decisions are to be deleted, by the primary's group.
    finished: Mutex<BTreeMap<GroupId, Vec<RunningAttempt>>>,
    latencies: Latencies,
    routes: Mutex<Routes>,
    outbox: Outbox,
    counters: TxnCounters,
}

/// Marks an attempt as running until it is dropped.
struct RunningAttempt {
    all: Arc<Mutex<BTreeSet<AttemptId>>>,
    attempt: AttemptId,
}

impl Drop for RunningAttempt {
    fn drop(&mut self) {
        self.all.lock().remove(&self.attempt);
    }
}

/// What the writes, the coordinators and the resolver on one node have done since it started.
#[derive(Default)]
pub struct TxnCounters {
    /// Attempts that committed, with either branch.
    pub committed: AtomicU64,
    /// Attempts that were aborted because of a lock, a reservation, an expiry, an inquiry or a shard move.
    pub conflicts: AtomicU64,
    /// Attempts that were aborted for any other reason.
    pub aborted: AtomicU64,
    /// Attempts whose commit was proposed with an unknown outcome.
    pub unknown: AtomicU64,
    /// Reads of several groups that the second round confirmed.
    pub reads_confirmed: AtomicU64,
    /// Reads of several groups whose keys changed, or were locked again, before they were confirmed.
    pub reads_changed: AtomicU64,
    /// Waits of writes for reservations. A transaction counts once for all refusals of its participants.
    pub reservation_waits: AtomicU64,
    /// Intents that were finished after an inquiry.
    pub resolved_intents: AtomicU64,
    /// Decisions that were finished for a coordinator that had stopped.
    pub resolved_decisions: AtomicU64,
}

pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Transactions {
    pub(crate) fn new(env: Environment, cluster: ClusterId) -> Self {
        Self(Arc::new(Shared {
            locks: LockQueue::new(&env.memory, env.failpoints.clone()),
            reservations: Reservations::new(env.spawner.clone()),
            holders_latest_ms: Arc::default(),
            coordinators: env.memory.pool(Share::Transactions).clone(),
            running: Arc::default(),
            ended: Mutex::default(),
            finished: Mutex::default(),
            latencies: Latencies::default(),
            routes: Mutex::default(),
            outbox: Outbox::new(env.clone(), cluster),
            counters: TxnCounters::default(),
            env,
        }))
    }

    pub(super) fn locks(&self) -> &LockQueue {
        &self.0.locks
    }

    pub(super) fn reservations(&self) -> &Reservations {
        &self.0.reservations
    }

    /// Returns the counters for the metrics.
    pub fn counters(&self) -> &TxnCounters {
        &self.0.counters
    }

    /// Returns the durations of all waits for locks so far.
    pub fn lock_waits(&self) -> HistogramSnapshot {
        self.0.locks.waits()
    }

    /// Returns 0 if the node has no coordinator, no running attempt and no request that waits for a lock, and
    /// otherwise roughly their number.
    pub fn pending(&self) -> usize {
        self.0.coordinators.used() / REQUEST_BYTES_MIN + self.0.running.lock().len() + self.0.locks.tickets()
    }

    fn mark_running(&self, attempt: AttemptId) -> RunningAttempt {
        self.0.running.lock().insert(attempt);
        RunningAttempt { all: self.0.running.clone(), attempt }
    }

    /// Records that any intent which `attempt` still has must be aborted: either it can never commit, or all
    /// intents of its decision have been finished.
    fn remember_end(&self, attempt: AttemptId) {
        let mut ended = self.0.ended.lock();
        ended.truncate(ENDED_MAX - 1);
        ended.push_front(attempt);
    }

    /// Returns the answer to an inquiry about `attempt`, if this node can give it without the log.
    fn known_verdict(&self, attempt: &AttemptId) -> Option<Verdict> {
        if self.is_running(attempt) {
            return Some(Verdict::Undecided);
        }
        self.0.ended.lock().contains(attempt).then_some(Verdict::Abort)
    }

    fn is_running(&self, attempt: &AttemptId) -> bool {
        self.0.running.lock().contains(attempt)
    }

    fn hit(&self, probe: &'static str) {
        self.0.env.failpoints.hit(probe);
    }

    fn fires(&self, failpoint: &'static str) -> bool {
        self.0.env.failpoints.fires(failpoint)
    }

    async fn inject_delay(&self) {
        if self.fires(failpoint::SLOW_TXN_STEP) {
            tokio::time::sleep(Duration::from_millis(self.0.env.random.below(SLOW_STEP_MS))).await;
        }
    }
}

/// Returns the refusal for a step that succeeded without the result of its kind.
fn missing_result() -> Reply {
    Reply::refused(Code::NotReady, "a node answered a step of the transaction without its result: retry")
}

fn refused_step(refusal: Reply) -> TxnStepResult {
    TxnStepResult { reply: Some(refusal), ..TxnStepResult::default() }
}

fn results_too_large() -> Reply {
    let message =
        format!("the transaction reads more than the limit of {TXN_BYTES_MAX} bytes; use separate gets");
    Reply::refused(Code::TooLarge, message)
}
