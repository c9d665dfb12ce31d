//! The reconciler performs the I/O that a group's state machine asks for.
//!
//! ```text
//! wake --> actions() --> execute (bounded I/O) --> resolve() --> propose --> applied --> wake
//! ```
//!
//! Each replica has one, which works while the replica is the leader. It wakes after an apply, a leader
//! change or a finished action, and on a jittered timer. Its only input is the replicated state, so a new
//! leader simply continues. A failed action is retried with backoff for as long as the state asks for it.
//!
//! An executor can pipeline work that has many steps, such as a shard copy: the step that
//! [`ActionExecutor::next`] returns runs while the previous outcome is still being committed.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::failpoints::{failpoint, probe};
use flotilla_raft_store::Group;
use flotilla_types::StateMachine;
use flotilla_types::limits::SHARDS_MAX;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use crate::BACKOFF;

/// The most pieces of work of one group at a time: a move of every shard there can be, and the rest. What uses the
/// network waits for its turn in the executor.
const IN_FLIGHT_MAX: usize = 2 * SHARDS_MAX as usize;
/// The least time between two looks at the state under a stream of applies.
const LOOK_INTERVAL: Duration = Duration::from_millis(1);
/// How long to sleep when nothing happens. Only a safety net: every change wakes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a replica that does not lead: it has nothing to do.
const FOLLOWING_INTERVAL: Duration = Duration::from_secs(10);
/// So many outcomes of steps that follow each other are being recorded at a time.
const RECORDING_MAX: usize = 2;
/// How long an outcome may lie about on a simulation's bad days.
const SLOW_PROPOSAL_MS: u64 = 1500;

/// Why a piece of work came to nothing this time; for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);

/// Does the I/O of one kind of machine.
pub trait ActionExecutor<M: StateMachine>: Send + Sync + 'static {
    /// Executes one action. Must bound its own time; may be dropped at any await.
    fn execute(&self, action: M::Action) -> BoxFuture<'static, Result<M::Outcome, Failure>>;

    /// Whether both are steps of the same work: then only one is under way.
    fn is_same_work(&self, one: &M::Action, other: &M::Action) -> bool {
        one == other
    }

    /// What the state will call for once this outcome has been recorded, if it is known and may be done right now. It must come to nothing
    /// if this outcome is not recorded after all, or later than its own.
    fn next(&self, action: &M::Action, outcome: &M::Outcome) -> Option<M::Action> {
        let _ = (action, outcome);
        None
    }

    /// Whether the state may call for the very same work again after it was done, without anything being wrong.
    fn comes_again(&self, action: &M::Action) -> bool {
        let _ = action;
        false
    }

    /// What is worth counting once this outcome has been recorded.
    fn mark(&self, action: &M::Action, outcome: &M::Outcome) -> Option<&'static str> {
        let _ = (action, outcome);
        None
    }

    /// Told of work whose outcome is in the queue of proposals: what is proposed from now on is applied after it. What this gives is
    /// dropped once the proposal is decided, or given up.
    fn proposed(&self, action: &M::Action) -> Option<Box<dyn Send>> {
        let _ = action;
        None
    }

    /// Told of work whose outcome has been recorded.
    fn recorded(&self, action: &M::Action) {
        let _ = action;
    }

    /// Told of work that came to nothing, for status.
    fn failed(&self, action: &M::Action, failures: u32, failure: &Failure) {
        let _ = (action, failures, failure);
    }
}

/// How a piece of work ended: which step failed, and why.
type Carried<M> = Result<(), (<M as StateMachine>::Action, Failure)>;

struct Waiting<A> {
    action: A,
    failures: u32,
    until: Instant,
}

struct Reconciler<M: StateMachine> {
    group: Group<M>,
    executor: Arc<dyn ActionExecutor<M>>,
    env: Environment,
    running: FuturesUnordered<BoxFuture<'static, (M::Action, Carried<M>)>>,
    in_flight: Vec<M::Action>,
    waiting: Vec<Waiting<M::Action>>,
}

/// Runs until the group stops.
pub async fn reconcile<M: StateMachine>(
    group: Group<M>,
    executor: Arc<dyn ActionExecutor<M>>,
    env: Environment,
) {
    let mut progress = group.watch();
    let mut reconciler = Reconciler {
        group,
        executor,
        env,
        running: FuturesUnordered::new(),
        in_flight: Vec::new(),
        waiting: Vec::new(),
    };
    loop {
        progress.mark_unchanged();
        let looked = Instant::now();
        let wake = reconciler.look(looked);
        tokio::select! {
            changed = progress.changed() => match changed {
                Ok(()) if reconciler.env.faults.fires(failpoint::LOST_WAKE_UP) => {
                    sleep_until(wake.min(looked + IDLE_INTERVAL)).await;
                }
                Ok(()) => {}
                Err(_) => return,
            },
            Some((action, result)) = reconciler.running.next() => reconciler.ended(action, result),
            () = sleep_until(wake) => if reconciler.env.faults.fires(failpoint::RECONCILER_RESTART) { reconciler.forget() },
        }
        reconciler.work_until(looked + LOOK_INTERVAL).await;
    }
}

impl<M: StateMachine> Reconciler<M> {
    // A busy group spends nearly all its time between two looks. Work goes on meanwhile: writers may be waiting for it.
    async fn work_until(&mut self, until: Instant) {
        let mut over = pin!(sleep_until(until));
        loop {
            tokio::select! {
                biased;
                Some((action, result)) = self.running.next() => self.ended(action, result),
                () = &mut over => return,
            }
        }
    }

    // Starts what the state calls for; answers when to look again at the latest.
    fn look(&mut self, now: Instant) -> Instant {
        let jitter = Duration::from_millis(self.env.random.below(250));
        if !self.group.is_leader() {
            self.forget();
            return now + FOLLOWING_INTERVAL + jitter;
        }
        let idle = self.group.store().moment_in(IDLE_INTERVAL + jitter);
        let actions = self.group.actions();
        self.waiting.retain(|waiting| actions.contains(&waiting.action));
        for action in actions {
            let is_busy = |busy: &M::Action| self.executor.is_same_work(busy, &action);
            let busy = self.in_flight.len() >= IN_FLIGHT_MAX || self.in_flight.iter().any(is_busy);
            let waits = self.waiting.iter().any(|waiting| waiting.action == action && waiting.until > now);
            if !busy && !waits {
                self.start(action);
            }
        }
        self.waiting.iter().map(|waiting| waiting.until).filter(|until| *until > now).fold(idle, Instant::min)
    }

    // Gives up all work. It is found again in the state.
    fn forget(&mut self) {
        self.running.clear();
        self.in_flight.clear();
        self.waiting.clear();
    }

    fn start(&mut self, action: M::Action) {
        self.in_flight.push(action.clone());
        let (group, executor, env) = (self.group.clone(), self.executor.clone(), self.env.clone());
        self.running.push(Box::pin(async move {
            let result = carry_out(&group, &*executor, action.clone(), &env).await;
            (action, result)
        }));
    }

    fn ended(&mut self, action: M::Action, result: Carried<M>) {
        self.in_flight.retain(|busy| *busy != action);
        let (action, failure) = match result {
            Ok(()) => (action, None),
            Err((step, failure)) => (step, Some(failure)),
        };
        let position = self.waiting.iter().position(|waiting| waiting.action == action);
        let before = position.map(|position| self.waiting.swap_remove(position));
        let Some(failure) = failure else { return };
        let failures = before.map_or(0, |waiting| waiting.failures).saturating_add(1);
        debug!(gid = %self.group.id().gid, ?action, failures, %failure, "work came to nothing");
        self.executor.failed(&action, failures, &failure);
        let until = Instant::now() + BACKOFF.delay_after(failures, &*self.env.random);
        self.waiting.push(Waiting { action, failures, until });
    }
}

async fn carry_out<M: StateMachine>(
    group: &Group<M>,
    executor: &dyn ActionExecutor<M>,
    action: M::Action,
    env: &Environment,
) -> Carried<M> {
    let mut recording: VecDeque<BoxFuture<'_, Carried<M>>> = VecDeque::new();
    let mut next = Some(action);
    while let Some(step) = next {
        let executed = executor.execute(step.clone()).await;
        next = executed.as_ref().ok().and_then(|outcome| executor.next(&step, outcome));
        let (action, is_ahead) = (step.clone(), !recording.is_empty());
        let mut recorded: BoxFuture<'_, Carried<M>> = Box::pin(async move {
            let result = match executed {
                Ok(outcome) => record(group, executor, &action, outcome, env).await,
                Err(failure) => Err(failure),
            };
            if is_ahead && result.is_ok() {
                env.faults.seen(probe::STEP_AHEAD);
            }
            result.map_err(|failure| (action, failure))
        });
        // Begun now, it is in the queue before what follows.
        if let Some(result) = recorded.as_mut().now_or_never() {
            next = next.filter(|_| result.is_ok());
            recorded = Box::pin(ready(result));
        }
        recording.push_back(recorded);
        let most = if next.is_some() { RECORDING_MAX - 1 } else { 0 };
        while recording.len() > most
            && let Some(recorded) = recording.pop_front()
        {
            recorded.await?;
        }
        // All steps before this one are applied. What was proposed by an earlier leader, or given up, may have been applied as well: then
        // the state went another way, and what would follow here would come to nothing.
        if let Some(next) = &next {
            let wanted = group.actions();
            if !wanted.contains(&step) && !wanted.contains(next) {
                break;
            }
        }
    }
    Ok(())
}

async fn record<M: StateMachine>(
    group: &Group<M>,
    executor: &dyn ActionExecutor<M>,
    action: &M::Action,
    outcome: M::Outcome,
    env: &Environment,
) -> Result<(), Failure> {
    let mark = executor.mark(action, &outcome);
    let command = group.machine().resolve(action, outcome);
    let command = command.ok_or_else(|| Failure("not yet".to_owned()))?;
    if env.faults.fires(failpoint::SLOW_PROPOSAL) {
        sleep(Duration::from_millis(env.random.below(SLOW_PROPOSAL_MS))).await;
    }
    let again = env.faults.fires(failpoint::DOUBLE_PROPOSAL).then(|| command.clone());
    let mut proposal = pin!(group.propose_rows(command));
    let recorded = match proposal.as_mut().now_or_never() {
        Some(recorded) => recorded,
        // It has its place in the queue.
        None => {
            let _until_decided = executor.proposed(action);
            proposal.await
        }
    };
    recorded.map_err(|error| Failure(error.to_string()))?;
    if let Some(command) = again {
        // As one that was long on its way: much may have been written since.
        sleep(Duration::from_millis(env.random.below(SLOW_PROPOSAL_MS))).await;
        group.propose_rows(command).await.map_err(|error| Failure(error.to_string()))?;
    }
    if !executor.comes_again(action) && group.actions().contains(action) {
        return Err(Failure("what was recorded changed nothing".to_owned()));
    }
    mark.into_iter().for_each(|mark| env.faults.seen(mark));
    executor.recorded(action);
    Ok(())
}

#[cfg(test)]
mod tests;
