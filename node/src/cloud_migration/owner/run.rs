//! One epoch of ownership: claim the job, renew the lease, start the tasks, and release the lease at the end.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Empty, Kind, NodeRef};
use flotilla_cloud_migration::tasks::{self, OwnerTask};
use flotilla_cloud_migration::{Command, CompensationKind, Job, JobState};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, interval, sleep, timeout};
use tracing::{debug, info, warn};

use super::assignment::WorkerMonitor;
use super::tasks::{JobOwner, TaskOutcome};
use super::{OwnerSupervisor, needs_owner};
use crate::cloud_migration::job_client::JobRpcError;
use crate::replica::Replicas;

/// How long a lease may stand still before somebody else ends it, and how long an owner goes on whose renewals nobody takes.
const OWNER_LEASE: Duration = Duration::from_secs(3);
/// How often a lease is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How often the record is looked at when nothing else wakes the owner.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a task that came to nothing waits.
const TASK_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Owns a migration until nothing is left to do, the record says that somebody else does, or this node leads no more.
pub(super) async fn run_owner(supervisor: &OwnerSupervisor, id: u64) {
    let Some(epoch) = claim(supervisor, id).await else { return };
    info!(migration = id, epoch, "migration claimed");
    let owner = Arc::new(JobOwner::new(supervisor, id, epoch));
    let mut run = OwnerLoop {
        owner: owner.clone(),
        running: FuturesUnordered::new(),
        started: Vec::new(),
        delayed: Vec::new(),
        failing: FailingTasks::default(),
        state: None,
        cleanup_not_before: Instant::now(),
    };
    run.run(&supervisor.replicas).await;
    // What was still under way ends before somebody else is let in.
    drop(run);
    // In the background: this node may lead again at once, and is to own it again then.
    supervisor.env.spawner.spawn(release_lease(owner));
    info!(migration = id, epoch, "migration let go");
}

/// Ends an owner's lease, so that whoever comes next need not wait for that. An owner goes when its node leads no more, and
/// just then there may be no leader to be told: it is tried until there is one, or the lease would be over anyhow.
async fn release_lease(owner: Arc<JobOwner>) {
    let release = async {
        loop {
            // One controller that does not answer is not to take all of the time.
            let result = timeout(RENEW_INTERVAL, owner.propose(Kind::Release(Empty {}))).await;
            if !matches!(result, Err(_) | Ok(Err(JobRpcError::Unreachable(_)))) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(OWNER_LEASE, release).await;
}

/// The next epoch, once no lease stands; none if that is not for this node to have.
async fn claim(supervisor: &OwnerSupervisor, id: u64) -> Option<u64> {
    let (node, replicas, job_client) = (supervisor.node.get(), &supervisor.replicas, &supervisor.job_client);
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
                "the lease on the migration is over"
            );
            if job_client.propose(command(owner.epoch, Kind::Release(Empty {}))).await.is_ok() {
                continue;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether `node`, which leads now, ends the lease of whoever drove this before and has not renewed it for so long.
fn should_revoke_lease(job: &Job, node: u64, unrenewed_for: Duration) -> bool {
    // A lease of this very node is of its earlier life, or of one that has just let go.
    let is_own_lease = job.owner.is_some_and(|owner| owner.node == node);
    // Groups are read-only for nothing, and to thaw one twice does no harm. All else waits ([`OwnerLoop::cleanup_not_before`]).
    let urgent = job.state().is_terminal() && job.holds_freeze();
    is_own_lease || urgent || unrenewed_for >= OWNER_LEASE
}

/// The record as the local replica has it, if that one leads.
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
    /// Until then others may still be at work on what is over, as they have not heard that it is: an earlier owner, nodes that send
    /// files. Groups are thawed, and nothing else is done. What arrived at the store last would otherwise stay there.
    cleanup_not_before: Instant,
}

/// Tasks that have come to nothing, and since when: what deadlines count from.
#[derive(Default)]
struct FailingTasks(Vec<(OwnerTask, Instant)>);

impl FailingTasks {
    /// How long a task has come to nothing; no time at all before it has once.
    fn failing_for(&self, task: &OwnerTask) -> Duration {
        let since = self.0.iter().find(|(failing, _)| failing == task);
        since.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// A task ended. One that fails for good goes on failing until the record says so.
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
    matches!(task, OwnerTask::Compensate(compensation) if compensation.undo() == CompensationKind::Thaw)
}

impl OwnerLoop {
    async fn run(&mut self, replicas: &Replicas) {
        let mut lease = interval(RENEW_INTERVAL);
        let (mut renewals, mut renewed) = (FuturesUnordered::new(), Instant::now());
        let monitor = WorkerMonitor::new(self.owner.clone());
        let mut progress = replicas.controller().map(|group| group.watch());
        loop {
            let Some(job) = leader_job(replicas, self.owner.id) else { return };
            if job.epoch() != self.owner.epoch {
                return;
            }
            // The end is looked at too, also if it leaves nothing to do: it is told, and the lock given back.
            self.start_tasks(&job);
            if !needs_owner(&job) {
                return;
            }
            if renewed.elapsed() >= OWNER_LEASE {
                return warn!(
                    migration = job.id,
                    "no controller takes the renewals: somebody else may own the migration"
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
                // Not awaited where it begins: the migration may be called off while a controller is slow to answer.
                Some(response) = renewals.next() => match response {
                    Ok(sent) => renewed = renewed.max(sent),
                    Err(error) if error.is_terminal_or_fenced() => {
                        return warn!(migration = job.id, %error, "the migration has another owner");
                    }
                    Err(error) => debug!(migration = job.id, %error, "lease not renewed"),
                },
                Some((task, outcome)) = self.running.next() => self.on_task_finished(&job, task, outcome).await,
                () = wait_for_change(&mut progress) => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Holds the lock while the migration goes on, in the background: nothing waits for it.
    fn spawn_lock_renewal(&self, job: &Job) {
        if matches!(job.state(), JobState::Setup | JobState::Dump | JobState::Upload) {
            let owner = self.owner.clone();
            self.owner.env.spawner.spawn(async move {
                if let Err(reason) = owner.renew_lock().await {
                    debug!(migration = owner.id, reason, "lock not renewed");
                }
            });
        }
    }

    /// Starts what the record calls for. What it no longer calls for is dropped with the state it belonged to.
    fn start_tasks(&mut self, job: &Job) {
        if self.state != Some(job.state()) {
            self.running.clear();
            self.started.clear();
            self.delayed.clear();
            let is_first_poll = self.state.replace(job.state()).is_none();
            // An end that came under an earlier owner was told, and counted, by that one.
            if !(is_first_poll && job.state().is_terminal() && self.owner.epoch > 1) {
                self.owner.on_state_entered(job);
            }
            if job.state().is_terminal() {
                self.cleanup_not_before = Instant::now() + OWNER_LEASE;
                let owner = self.owner.clone();
                self.owner.env.spawner.spawn(async move { owner.release_lock().await });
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
            let (owner, job, waited) = (self.owner.clone(), job.clone(), self.failing.failing_for(&task));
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
                debug!(migration = self.owner.id, ?task, reason, "not yet");
                // Clients wait for a thaw, and its group may only be between two leaders.
                let delay = if is_thaw(&task) { POLL_INTERVAL } else { TASK_RETRY_DELAY };
                self.delayed.push((task, Instant::now() + delay));
            }
            TaskOutcome::Fail(failure) => {
                warn!(
                    migration = self.owner.id,
                    code = failure.code,
                    message = failure.message,
                    "the migration fails"
                );
                if let Err(error) = self.owner.propose(Kind::Fail(failure)).await {
                    debug!(migration = self.owner.id, %error, "failure not recorded");
                    self.delayed.push((task, Instant::now() + TASK_RETRY_DELAY));
                }
            }
        }
    }

    /// What came to nothing for too long has failed.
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
    progress: &mut Option<tokio::sync::watch::Receiver<flotilla_raft_store::RaftState>>,
) {
    let is_closed = match progress {
        Some(progress) => progress.changed().await.is_err(),
        None => true,
    };
    if is_closed {
        *progress = None;
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::{Compensation, JobFreeze};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_timeout_counts_from_first_failure() {
        let (mut failing, task) = (FailingTasks::default(), OwnerTask::Finish);
        // A long upload went before.
        sleep(Duration::from_secs(3600)).await;
        assert_eq!(failing.failing_for(&task), Duration::ZERO);
        for seconds in 0..3 {
            failing.observe(&task, &TaskOutcome::Retry(String::new()));
            assert_eq!(failing.failing_for(&task).as_secs(), seconds);
            sleep(Duration::from_secs(1)).await;
        }
        failing.observe(&task, &TaskOutcome::Fail(flotilla_cloud_migration::JobFailure::default()));
        assert_eq!(failing.failing_for(&task).as_secs(), 3, "the record may not have heard of it");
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
        assert!(!revokes_immediately(&job), "its owner may be alive");
        assert!(should_revoke_lease(&job, 2, OWNER_LEASE) && should_revoke_lease(&job, 1, Duration::ZERO));

        job.set_state(JobState::Cancelled);
        job.freeze = Some(JobFreeze { ended_ms: 2, ..freeze });
        job.compensations = vec![
            Compensation::new(CompensationKind::Thaw, 1),
            Compensation::new(CompensationKind::CleanStore, 0),
        ];
        assert!(revokes_immediately(&job), "group 1 is read-only for nothing");
        job.compensations.remove(0);
        assert!(!revokes_immediately(&job), "the store can wait");
    }
}
