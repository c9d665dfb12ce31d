//! One epoch of ownership: claim the job, renew the lease, start the tasks, and release the lease at the end.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Empty, Kind, NodeRef};
use flotilla_cloud_migration::tasks::{self, OwnerTask};
use flotilla_cloud_migration::{Command, CompensationKind, Job, JobState};
use flotilla_node_data::replica::Replicas;
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, interval, sleep, timeout};
use tracing::{debug, info, warn};

use super::assignment::WorkerMonitor;
use super::needs_owner;
use super::tasks::{JobOwner, TaskOutcome};
use crate::BackupContext;
use crate::job_client::JobRpcError;

/// The job owner's lease. A new leader revokes a lease that it has not seen renewed for this long, and an
/// owner stops if none of its renewals has succeeded for this long.
const OWNER_LEASE: Duration = Duration::from_secs(3);
/// How often a lease is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How often the job owner rereads the job when no event wakes it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before a failed task is retried.
const TASK_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Owns migration `id` until it has no work left, another job owner claims it, or this node stops leading the
/// controller.
pub(super) async fn run_owner(context: BackupContext, id: u64) {
    let Some(epoch) = claim(&context, id).await else { return };
    info!(migration = id, epoch, "migration claimed");
    let owner = Arc::new(JobOwner { context: context.clone(), id, epoch, lock_released: Default::default() });
    let mut run = OwnerLoop {
        owner: owner.clone(),
        running: FuturesUnordered::new(),
        started: Vec::new(),
        delayed: Vec::new(),
        failing: FailingTasks::default(),
        state: None,
        cleanup_not_before: Instant::now(),
    };
    run.run(&context.replicas).await;
    // Cancel the running tasks before releasing the lease to the next owner.
    drop(run);
    // Release in the background: this node may be re-elected at once, and must then be able to claim the job
    // again without delay.
    context.env.spawner.spawn(release_lease(owner));
    info!(migration = id, epoch, "migration ownership ended");
}

/// Releases the lease, so that the next owner does not have to wait for it to expire.
///
/// An owner often stops because its node lost leadership, and the controller may have no leader just then.
/// The release is therefore retried until the lease would have expired anyway.
async fn release_lease(owner: Arc<JobOwner>) {
    let release = async {
        loop {
            // Bound each attempt, so that one unresponsive controller replica cannot use up the whole time.
            let result = timeout(RENEW_INTERVAL, owner.propose(Kind::Release(Empty {}))).await;
            if !matches!(result, Err(_) | Ok(Err(JobRpcError::Unreachable(_)))) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(OWNER_LEASE, release).await;
}

/// Waits until the previous lease is released or can be revoked, claims the job, and returns the new epoch.
/// Returns `None` if this node no longer leads, the job needs no job owner, or the claim fails.
async fn claim(context: &BackupContext, id: u64) -> Option<u64> {
    let node = context.identity.node.get();
    let replicas = &context.replicas;
    let job_client = &context.job_client;
    let mut observed: Option<(u64, u64, Instant)> = None;
    loop {
        let job = leader_job(replicas, id)?;
        if !needs_owner(&job) {
            return None;
        }
        let owner = job.owner.unwrap_or_default();
        let command = |epoch, kind| Command { id, epoch, kind: Some(kind) };
        if !owner.leased {
            return job_client
                .propose(command(0, Kind::Claim(NodeRef { node })))
                .await
                .ok()
                .map(|response| response.token);
        }
        let unchanged =
            observed.filter(|(epoch, renewals, _)| (*epoch, *renewals) == (owner.epoch, owner.renewals));
        let (_, _, since) =
            *observed.insert(unchanged.unwrap_or((owner.epoch, owner.renewals, Instant::now())));
        if should_revoke_lease(&job, node, since.elapsed()) {
            info!(
                migration = id,
                epoch = owner.epoch,
                node = owner.node,
                "revoking the previous owner's lease on the migration"
            );
            if job_client.propose(command(owner.epoch, Kind::Release(Empty {}))).await.is_ok() {
                continue;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether `node`, the current leader, should revoke the lease of the previous job owner.
fn should_revoke_lease(job: &Job, node: u64, unrenewed_for: Duration) -> bool {
    // A lease held by this node dates from before a restart, or from a job owner that has just stopped.
    let is_own_lease = job.owner.is_some_and(|owner| owner.node == node);
    // If the job has ended but groups are still frozen, take over at once: writes are blocked, and a thaw by
    // two owners is harmless. The other cleanup steps wait until `OwnerLoop::cleanup_not_before`.
    let urgent = job.state().is_terminal() && job.holds_freeze();
    is_own_lease || urgent || unrenewed_for >= OWNER_LEASE
}

/// Returns the job from the local controller replica, if that replica is the leader.
fn leader_job(replicas: &Replicas, id: u64) -> Option<Job> {
    let group = replicas.controller().filter(Group::<ShardCtrler>::is_leader)?;
    group.machine().migrations().get(&id).cloned()
}

type TaskFuture = BoxFuture<'static, (OwnerTask, TaskOutcome)>;

struct OwnerLoop {
    owner: Arc<JobOwner>,
    running: FuturesUnordered<TaskFuture>,
    started: Vec<OwnerTask>,
    delayed: Vec<(OwnerTask, Instant)>,
    failing: FailingTasks,
    state: Option<JobState>,
    /// The earliest time for cleanup steps other than thawing. Until then a previous job owner or a worker
    /// may not know that the job has ended, and may still upload. An object that arrived after the cleanup
    /// would stay in the object store.
    cleanup_not_before: Instant,
}

/// The tasks that are failing, each with the time of its first failure. Task timeouts count from that time.
#[derive(Default)]
struct FailingTasks(Vec<(OwnerTask, Instant)>);

impl FailingTasks {
    /// Returns the time since `task` first failed, or zero if it is not failing.
    fn failing_for(&self, task: &OwnerTask) -> Duration {
        let since = self.0.iter().find(|(failing, _)| failing == task);
        since.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Records the outcome of a task. `Fail` keeps the entry, because recording the failure in the job may
    /// itself fail, and the task's timeout must not restart then.
    fn observe(&mut self, task: &OwnerTask, outcome: &TaskOutcome) {
        match outcome {
            TaskOutcome::Done => self.0.retain(|(failing, _)| failing != task),
            TaskOutcome::Retry(_) if self.0.iter().all(|(failing, _)| failing != task) => {
                self.0.push((task.clone(), Instant::now()));
            }
            TaskOutcome::Retry(_) | TaskOutcome::Fail(_) => {}
        }
    }
}

fn is_thaw(task: &OwnerTask) -> bool {
    matches!(task, OwnerTask::Compensate(compensation) if compensation.kind() == CompensationKind::Thaw)
}

impl OwnerLoop {
    async fn run(&mut self, replicas: &Replicas) {
        let mut lease = interval(RENEW_INTERVAL);
        let mut renewals = FuturesUnordered::new();
        let mut renewed = Instant::now();
        let monitor = WorkerMonitor::new(self.owner.clone());
        let mut raft_state = replicas.controller().map(|group| group.watch());
        loop {
            let Some(job) = leader_job(replicas, self.owner.id) else { return };
            if job.epoch() != self.owner.epoch {
                return;
            }
            // This must run even for a finished job with no tasks left: it logs the outcome and releases the
            // lock.
            self.start_tasks(&job);
            if !needs_owner(&job) {
                return;
            }
            if renewed.elapsed() >= OWNER_LEASE {
                return warn!(
                    migration = job.id,
                    "lease expired without a successful renewal; this node stops owning the migration"
                );
            }
            tokio::select! {
                _ = lease.tick() => {
                    let owner = self.owner.clone();
                    let sent = Instant::now();
                    renewals.push(async move { owner.propose(Kind::Renew(Empty {})).await.map(|_| sent) });
                    self.owner.renew_freezes(&job);
                    self.spawn_lock_renewal(&job);
                    monitor.poll(&job);
                }
                // Renewals are awaited here and not where they are sent, so that a slow controller cannot
                // delay the handling of a cancellation.
                Some(response) = renewals.next() => match response {
                    Ok(sent) => renewed = renewed.max(sent),
                    Err(error) if error.is_terminal_or_fenced() => {
                        return warn!(
                            migration = job.id,
                            %error,
                            "lease renewal refused; this node stops owning the migration"
                        );
                    }
                    Err(error) => {
                        debug!(migration = job.id, %error, "cannot renew the owner's lease; will retry");
                    }
                },
                Some((task, outcome)) = self.running.next() => {
                    self.on_task_finished(&job, task, outcome).await;
                }
                () = wait_for_change(&mut raft_state) => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Renews the cluster lock in the background while the migration is running.
    fn spawn_lock_renewal(&self, job: &Job) {
        if matches!(job.state(), JobState::Setup | JobState::Dump | JobState::Upload) {
            let owner = self.owner.clone();
            self.owner.context.env.spawner.spawn(async move {
                if let Err(reason) = owner.renew_lock().await {
                    debug!(migration = owner.id, reason, "cannot renew the migration lock; will retry");
                }
            });
        }
    }

    /// Starts the tasks that the job needs and that are not running yet. A change of the job's state first
    /// cancels all tasks of the previous state.
    fn start_tasks(&mut self, job: &Job) {
        if self.state != Some(job.state()) {
            self.running.clear();
            self.started.clear();
            self.delayed.clear();
            let is_first_poll = self.state.replace(job.state()).is_none();
            // If the job ended under a previous job owner, that owner has logged the outcome and updated its
            // metrics.
            if !(is_first_poll && job.state().is_terminal() && self.owner.epoch > 1) {
                self.owner.on_state_entered(job);
            }
            if job.state().is_terminal() {
                self.cleanup_not_before = Instant::now() + OWNER_LEASE;
                let owner = self.owner.clone();
                self.owner.context.env.spawner.spawn(async move { owner.release_lock().await });
            }
        }
        let now = Instant::now();
        self.delayed.retain(|(_, retry_at)| *retry_at > now);
        let tasks = tasks::owner_tasks(job);
        self.failing.0.retain(|(task, _)| tasks.contains(task));
        for task in tasks {
            let is_delayed = self.delayed.iter().any(|(delayed, _)| *delayed == task);
            let is_too_early = now < self.cleanup_not_before && !is_thaw(&task);
            if is_delayed || is_too_early || self.started.contains(&task) {
                continue;
            }
            self.started.push(task.clone());
            let owner = self.owner.clone();
            let job = job.clone();
            let waited = self.failing.failing_for(&task);
            self.running.push(Box::pin(async move {
                let outcome = owner.execute(&job, &task, waited).await;
                (task, outcome)
            }));
        }
    }

    async fn on_task_finished(&mut self, job: &Job, task: OwnerTask, outcome: TaskOutcome) {
        self.started.retain(|started| *started != task);
        match self.apply_task_timeout(job, &task, outcome) {
            TaskOutcome::Done => {}
            TaskOutcome::Retry(reason) => {
                debug!(migration = self.owner.id, ?task, reason, "owner task did not complete; will retry");
                // Retry a thaw sooner: it blocks clients' writes, and the group may only be electing a
                // leader.
                let delay = if is_thaw(&task) { POLL_INTERVAL } else { TASK_RETRY_DELAY };
                self.delayed.push((task, Instant::now() + delay));
            }
            TaskOutcome::Fail(failure) => {
                warn!(
                    migration = self.owner.id,
                    code = failure.code,
                    message = failure.message,
                    "owner task failed; failing the migration"
                );
                if let Err(error) = self.owner.propose(Kind::Fail(failure)).await {
                    debug!(
                        migration = self.owner.id,
                        %error,
                        "cannot record the failure in the job; will retry"
                    );
                    self.delayed.push((task, Instant::now() + TASK_RETRY_DELAY));
                }
            }
        }
    }

    /// Turns `Retry` into `Fail` if the task has been failing for too long.
    fn apply_task_timeout(&mut self, job: &Job, task: &OwnerTask, outcome: TaskOutcome) -> TaskOutcome {
        self.failing.observe(task, &outcome);
        let TaskOutcome::Retry(reason) = outcome else { return outcome };
        match self.owner.task_timeout_failure(job, task, self.failing.failing_for(task), &reason) {
            Some(failure) => TaskOutcome::Fail(failure),
            None => TaskOutcome::Retry(reason),
        }
    }
}

async fn wait_for_change(
    raft_state: &mut Option<tokio::sync::watch::Receiver<flotilla_raft_store::RaftState>>,
) {
    let is_closed = match raft_state {
        Some(raft_state) => raft_state.changed().await.is_err(),
        None => true,
    };
    if is_closed {
        *raft_state = None;
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::{Compensation, JobFreeze};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_timeout_counts_from_first_failure() {
        let mut failing = FailingTasks::default();
        let task = OwnerTask::Finish;
        // Time that passed before the first failure, such as a long upload, does not count.
        sleep(Duration::from_secs(3600)).await;
        assert_eq!(failing.failing_for(&task), Duration::ZERO);
        for seconds in 0..3 {
            failing.observe(&task, &TaskOutcome::Retry(String::new()));
            assert_eq!(failing.failing_for(&task).as_secs(), seconds);
            sleep(Duration::from_secs(1)).await;
        }
        failing.observe(&task, &TaskOutcome::Fail(flotilla_cloud_migration::JobFailure::default()));
        assert_eq!(failing.failing_for(&task).as_secs(), 3, "the failure may not be recorded in the job yet");
        failing.observe(&task, &TaskOutcome::Done);
        assert_eq!(failing.failing_for(&task), Duration::ZERO);
    }

    #[test]
    fn lease_is_revoked_at_once_if_finished_job_holds_freeze() {
        let owner = flotilla_cloud_migration::JobOwner { node: 1, epoch: 3, leased: true, renewals: 7 };
        let freeze = JobFreeze { id: 1, config: 1, started_ms: 1, ..JobFreeze::default() };
        let mut job = Job { owner: Some(owner), freeze: Some(freeze), ..Job::default() };
        let revokes_immediately = |job: &Job| should_revoke_lease(job, 2, Duration::ZERO);
        job.set_state(JobState::Upload);
        assert!(!revokes_immediately(&job), "the previous owner may still be alive");
        assert!(should_revoke_lease(&job, 2, OWNER_LEASE) && should_revoke_lease(&job, 1, Duration::ZERO));

        job.set_state(JobState::Cancelled);
        job.freeze = Some(JobFreeze { ended_ms: 2, ..freeze });
        job.compensations = vec![
            Compensation::new(CompensationKind::Thaw, 1),
            Compensation::new(CompensationKind::CleanStore, 0),
        ];
        assert!(revokes_immediately(&job), "group 1 is still frozen for a cancelled job");
        job.compensations.remove(0);
        assert!(!revokes_immediately(&job), "cleaning up the object store is not urgent");
    }
}
