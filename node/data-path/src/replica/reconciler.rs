//! The reconciler performs the I/O that a group's state machine asks for.
//!
//! ```text
//! wake --> actions() --> execute (bounded I/O) --> resolve() --> propose --> applied --> wake
//! ```
//!
//! Each replica has one, which works while the replica is the leader. It wakes after an apply that changes
//! the actions, a leader change or a finished action, so neither ordinary writes nor an idle group cost it
//! anything. Its only input is the replicated state, so a new leader simply continues. A failed action is
//! retried with backoff for as long as the state asks for it.
//!
//! An executor can pipeline work that has many steps, such as a shard copy: the step that
//! [`ActionExecutor::next_action`] returns runs while the previous outcome is still being committed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::empty;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::failpoints::failpoint;
use flotilla_raft_store::{Group, Role};
use flotilla_types::StateMachine;
use flotilla_types::limits::SHARDS_MAX;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use crate::BACKOFF;
use crate::code_probe;

/// The maximum number of concurrent actions of one group: a move of every possible shard, plus the other
/// actions. The executor applies its own, tighter limits to network transfers.
const IN_FLIGHT_MAX: usize = 2 * SHARDS_MAX as usize;
/// The minimum interval between two polls of the state machine while entries are being applied.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The maximum number of pipelined steps whose outcomes are being committed at once.
const PIPELINE_DEPTH_MAX: usize = 2;
/// The maximum delay that the `SLOW_PROPOSAL` and `DOUBLE_PROPOSAL` failpoints inject.
const SLOW_PROPOSAL_MS: u64 = 1500;

/// The reason why one attempt of an action failed, for logs and status. The action is retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ActionError(pub String);

/// Identifies the work that an action is a step of: its kind, and up to two numbers such as a shard and a
/// config.
pub type WorkId = (&'static str, u64, u64);

/// Performs the I/O for the actions of state machine `M`.
pub trait ActionExecutor<M: StateMachine>: Send + Sync + 'static {
    /// Executes one action. It must enforce its own timeout for I/O, and may be cancelled at any await.
    ///
    /// # Errors
    /// Fails if this attempt did not produce an outcome. The reconciler retries with backoff.
    fn execute(&self, action: M::Action) -> BoxFuture<'static, Result<M::Outcome, ActionError>>;

    /// Returns the actions of `machine` that are worth starting, given those whose last attempt has `failed`.
    /// It may omit an action that will be listed once others are done.
    fn actions(&self, machine: &M, failed: &mut dyn Iterator<Item = &M::Action>) -> Vec<M::Action> {
        let _ = failed;
        machine.actions()
    }

    /// Returns the work that `action` is a step of. The reconciler runs only one step of it at a time.
    fn work_id(&self, action: &M::Action) -> WorkId;

    /// Returns the action that will follow once `outcome` is applied, if it is known and may start now.
    ///
    /// The returned action runs before `outcome` has committed. The state machine must therefore ignore its
    /// outcome if `outcome` is lost, or if the two are applied in the wrong order.
    fn next_action(&self, action: &M::Action, outcome: &M::Outcome) -> Option<M::Action> {
        let _ = (action, outcome);
        None
    }

    /// Returns whether the state machine may list `action` again after its outcome was applied. For other
    /// actions, that counts as a failure and is retried with backoff.
    fn is_repeatable(&self, action: &M::Action) -> bool {
        let _ = action;
        false
    }

    /// Returns the code probe to hit once `outcome` is applied.
    fn probe(&self, action: &M::Action, outcome: &M::Outcome) -> Option<&'static str> {
        let _ = (action, outcome);
        None
    }

    /// Called when the action's outcome has entered the proposal queue, so that later proposals are applied
    /// after it. The returned guard is dropped when the proposal completes or is cancelled.
    fn on_proposed(&self, action: &M::Action) -> Option<Box<dyn Send>> {
        let _ = action;
        None
    }

    /// Called when the action's outcome has been applied.
    fn on_committed(&self, action: &M::Action) {
        let _ = action;
    }

    /// Called on leaders and followers soon after the actions have changed. It must be cheap.
    fn on_polled(&self) {}

    /// Called when an attempt has failed, for status reporting.
    fn on_failed(&self, action: &M::Action, failure: &ActionError) {
        let _ = (action, failure);
    }
}

/// The result of an action and its pipelined steps. The error names the step that failed.
type ActionResult<M> = Result<(), (<M as StateMachine>::Action, ActionError)>;

struct DelayedAction<A> {
    action: A,
    failures: u32,
    retry_at: Instant,
}

struct Reconciler<M: StateMachine> {
    group: Group<M>,
    executor: Arc<dyn ActionExecutor<M>>,
    env: Environment,
    running: FuturesUnordered<BoxFuture<'static, (WorkId, ActionResult<M>)>>,
    in_flight: BTreeSet<WorkId>,
    delayed: BTreeMap<WorkId, DelayedAction<M::Action>>,
}

/// Executes the state machine's actions whenever this replica is the leader. Runs until the group stops.
///
/// `recheck` is the node's safety net against a missed event.
pub async fn reconcile<M: StateMachine>(
    group: Group<M>,
    executor: Arc<dyn ActionExecutor<M>>,
    mut recheck: watch::Receiver<()>,
    env: Environment,
) {
    let mut role = group.watch_role();
    let mut actions = group.watch_actions();
    let faults = env.failpoints.clone();
    let mut reconciler = Reconciler {
        group,
        executor,
        env,
        running: FuturesUnordered::new(),
        in_flight: BTreeSet::new(),
        delayed: BTreeMap::new(),
    };
    loop {
        // The role comes from this channel, so that no change can fall between reading it and waiting.
        let is_leader = role.borrow_and_update().role == Role::Leader;
        actions.mark_unchanged();
        recheck.mark_unchanged();
        let polled_at = Instant::now();
        let retry_at = reconciler.poll(is_leader, polled_at);
        loop {
            tokio::select! {
                changed = role.changed() => if changed.is_err() { return },
                Ok(()) = actions.changed() => if faults.fires(failpoint::LOST_WAKE_UP) { continue },
                Some((work, result)) = reconciler.running.next() => {
                    reconciler.on_action_finished(work, result);
                }
                () = sleep_until(retry_at.unwrap_or(polled_at)), if retry_at.is_some() => {}
                Ok(()) = recheck.changed(), if is_leader => {
                    if faults.fires(failpoint::RECONCILER_RESTART) {
                        reconciler.reset();
                    }
                }
            }
            break;
        }
        reconciler.drive_until(polled_at + POLL_INTERVAL_MIN).await;
    }
}

impl<M: StateMachine> Reconciler<M> {
    // Drives the running actions until `deadline`. A busy group spends nearly all its time here, between two
    // polls, and writers may be waiting for an action such as a handoff.
    async fn drive_until(&mut self, deadline: Instant) {
        let mut timer = pin!(sleep_until(deadline));
        loop {
            tokio::select! {
                biased;
                Some((work, result)) = self.running.next() => self.on_action_finished(work, result),
                () = &mut timer => return,
            }
        }
    }

    // Starts the actions that the state machine lists. Returns the time of the next retry, if there is one.
    fn poll(&mut self, is_leader: bool, now: Instant) -> Option<Instant> {
        self.executor.on_polled();
        if !is_leader {
            self.reset();
            return None;
        }
        let mut delayed_before = std::mem::take(&mut self.delayed);
        let failed = &mut delayed_before.values().map(|delayed| &delayed.action);
        let actions = self.executor.actions(&self.group.machine(), failed);
        for action in actions {
            let work = self.executor.work_id(&action);
            let delayed = delayed_before.remove(&work).filter(|delayed| delayed.action == action);
            let is_due = delayed.as_ref().is_none_or(|delayed| delayed.retry_at <= now);
            self.delayed.extend(delayed.map(|delayed| (work, delayed)));
            if is_due && self.in_flight.len() < IN_FLIGHT_MAX && self.in_flight.insert(work) {
                self.start(work, action);
            }
        }
        self.delayed.values().map(|delayed| delayed.retry_at).filter(|retry_at| *retry_at > now).min()
    }

    // Cancels all actions. The next poll on a leader derives them from the state again.
    fn reset(&mut self) {
        self.running.clear();
        self.in_flight.clear();
        self.delayed.clear();
    }

    fn start(&mut self, work: WorkId, action: M::Action) {
        let group = self.group.clone();
        let executor = self.executor.clone();
        let env = self.env.clone();
        self.running
            .push(Box::pin(async move { (work, run_action(&group, &*executor, action, &env).await) }));
    }

    fn on_action_finished(&mut self, work: WorkId, result: ActionResult<M>) {
        self.in_flight.remove(&work);
        let before = self.delayed.remove(&work);
        let Err((action, failure)) = result else { return };
        let before = before.filter(|delayed| delayed.action == action);
        let failures = before.map_or(0, |delayed| delayed.failures).saturating_add(1);
        debug!(
            gid = self.group.id().gid.get(),
            ?action,
            failures,
            %failure,
            "action failed; retrying with backoff"
        );
        self.executor.on_failed(&action, &failure);
        let retry_at = Instant::now() + BACKOFF.delay_after(failures, &*self.env.random);
        self.delayed.insert(work, DelayedAction { action, failures, retry_at });
    }
}

async fn run_action<M: StateMachine>(
    group: &Group<M>,
    executor: &dyn ActionExecutor<M>,
    action: M::Action,
    env: &Environment,
) -> ActionResult<M> {
    let mut commits: VecDeque<BoxFuture<'_, ActionResult<M>>> = VecDeque::new();
    let mut next = Some(action);
    while let Some(step) = next {
        let executed = executor.execute(step.clone()).await;
        next = executed.as_ref().ok().and_then(|outcome| executor.next_action(&step, outcome));
        let action = step.clone();
        let is_pipelined = !commits.is_empty();
        let mut commit: BoxFuture<'_, ActionResult<M>> = Box::pin(async move {
            let result = match executed {
                Ok(outcome) => commit_outcome(group, executor, &action, outcome, env).await,
                Err(failure) => Err(failure),
            };
            if is_pipelined && result.is_ok() {
                env.failpoints.hit(code_probe::STEP_PIPELINED);
            }
            result.map_err(|failure| (action, failure))
        });
        // Poll once, so that this proposal enters the queue before that of the next step.
        if let Some(result) = commit.as_mut().now_or_never() {
            next = next.filter(|_| result.is_ok());
            commit = Box::pin(ready(result));
        }
        commits.push_back(commit);
        let pending_max = if next.is_some() { PIPELINE_DEPTH_MAX - 1 } else { 0 };
        while commits.len() > pending_max
            && let Some(commit) = commits.pop_front()
        {
            commit.await?;
        }
        // All earlier steps are applied, so the state should ask for this step or the next one. If it asks
        // for neither, another proposal was applied (from an earlier leader or a cancelled attempt), and the
        // state machine would ignore all further steps.
        if let Some(next) = &next {
            let actions = group.actions();
            if !actions.contains(&step) && !actions.contains(next) {
                break;
            }
        }
    }
    Ok(())
}

async fn commit_outcome<M: StateMachine>(
    group: &Group<M>,
    executor: &dyn ActionExecutor<M>,
    action: &M::Action,
    outcome: M::Outcome,
    env: &Environment,
) -> Result<(), ActionError> {
    let probe_name = executor.probe(action, &outcome);
    let command = group.machine().resolve(action, outcome);
    let command = command.ok_or_else(|| ActionError("the result cannot be applied yet".to_owned()))?;
    if env.failpoints.fires(failpoint::SLOW_PROPOSAL) {
        sleep(Duration::from_millis(env.random.below(SLOW_PROPOSAL_MS))).await;
    }
    let duplicate = env.failpoints.fires(failpoint::DOUBLE_PROPOSAL).then(|| command.clone());
    let mut proposal = pin!(group.propose_bulk(command));
    let result = match proposal.as_mut().now_or_never() {
        Some(result) => result,
        // The proposal is pending, so it has entered the queue.
        None => {
            let _proposal_guard = executor.on_proposed(action);
            proposal.await
        }
    };
    result.map_err(|error| ActionError(error.to_string()))?;
    if let Some(command) = duplicate {
        // Simulate a delayed duplicate, which is applied after many other writes.
        sleep(Duration::from_millis(env.random.below(SLOW_PROPOSAL_MS))).await;
        group.propose_bulk(command).await.map_err(|error| ActionError(error.to_string()))?;
    }
    if !executor.is_repeatable(action) && executor.actions(&group.machine(), &mut empty()).contains(action) {
        return Err(ActionError("the result was committed but had no effect".to_owned()));
    }
    probe_name.into_iter().for_each(|probe_name| env.failpoints.hit(probe_name));
    executor.on_committed(action);
    Ok(())
}

#[cfg(test)]
mod tests;
