//! Assigns each group to a node, and reassigns the groups of a node that stops answering.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Assign, Kind};
use flotilla_cloud_migration::tasks::OwnerTask;
use flotilla_cloud_migration::{FreezeUntil, Job, JobFailure, JobGroup, JobState};
use flotilla_proto::ctrl_v1::Registry;
use flotilla_proto::migration_v1::{GetWorkerStatusRequest, GetWorkerStatusResponse};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;

use super::stall::StallDetector;
use super::tasks::{JobOwner, TaskOutcome, job_failure};

/// Once writes go on, whoever has what is left to send is waited for this many times longer.
const SOLE_HOLDER_TIMEOUT_FACTOR: u64 = 30;

impl JobOwner {
    /// What a node says of its work; none if it does not answer.
    pub async fn worker_status(&self, node: u64) -> Option<GetWorkerStatusResponse> {
        self.job_client.worker_status(node, GetWorkerStatusRequest { id: self.id, flush: false }).await
    }

    /// Gives a group to the best node that answers: one whose replica is not just coming or going, that has it open and does not lead
    /// it, with the least to do.
    pub async fn assign(&self, job: &Job, gid: u64, excluded_node: u64) -> TaskOutcome {
        let Some(group) = job.group(gid) else { return TaskOutcome::Done };
        let mut best: Option<(bool, bool, bool, usize, u64, u64)> = None;
        let cached = self.topology.current();
        let readers: Vec<u64> = group.readers().filter(|node| *node != excluded_node).collect();
        for node in readers {
            let Some(status) = self.worker_status(node).await else { continue };
            let hosted = status.groups.iter().find(|hosted| hosted.gid == gid);
            let is_leader = hosted.is_some_and(|hosted| hosted.is_leader);
            let load = job.groups.iter().filter(|group| group.node == node).count();
            // Groups that are given away at the same moment are to go to different nodes.
            let tiebreak = node.wrapping_add(gid) % group.nodes.len().max(1) as u64;
            let rank = (
                !has_established_replica(&cached.registry, gid, node),
                hosted.is_none(),
                is_leader,
                load,
                tiebreak,
                node,
            );
            best = Some(best.map_or(rank, |best| best.min(rank)));
        }
        let Some((.., node)) = best else {
            return TaskOutcome::Retry(format!("no node of group {gid} answers"));
        };
        let assign = Assign { gid, node, previous_assignment: group.assignment };
        self.propose(Kind::Assign(assign)).await.map_or_else(TaskOutcome::from, |_| TaskOutcome::Done)
    }
}

/// Whether a node has a replica of the group that is not new: one that is may wait for its snapshot for long.
fn has_established_replica(registry: &Registry, gid: u64, node: u64) -> bool {
    registry.group(gid).is_some_and(|group| {
        let first_new = group.change.as_ref().map_or(u64::MAX, |change| change.first_new_member);
        group.replicas.iter().any(|replica| replica.node == node && replica.member < first_new)
    })
}

/// Watches over the nodes at work.
pub(super) struct WorkerMonitor {
    owner: Arc<JobOwner>,
    last_seen: Arc<Mutex<BTreeMap<u64, Instant>>>,
    stalls: StallDetector,
}

impl WorkerMonitor {
    pub fn new(owner: Arc<JobOwner>) -> Self {
        Self { owner, last_seen: Arc::default(), stalls: StallDetector::default() }
    }

    /// Asks every node that has something to do, in the background, and gives the work of the silent ones to others.
    pub fn poll(&self, job: &Job) {
        if !matches!(job.state(), JobState::Dump | JobState::Upload) {
            return;
        }
        let node_timeout =
            Duration::from_millis(job.options.clone().unwrap_or_default().with_defaults().node_timeout_ms);
        for group in job.groups.iter().filter(|group| group.node != 0 && group.has_work()) {
            let now = Instant::now();
            let since = *self.last_seen.lock().entry(group.node).or_insert(now);
            let (owner, last_seen, job, group) =
                (self.owner.clone(), self.last_seen.clone(), job.clone(), group.clone());
            let spawner = self.owner.env.spawner.clone();
            let stalls = self.stalls.clone();
            spawner.spawn(async move {
                if let Some(status) = owner.worker_status(group.node).await {
                    last_seen.lock().insert(group.node, Instant::now());
                    if let Some(message) = stalls.check(&job, &group, &status) {
                        owner.fail_node_lost(&job, message).await;
                    }
                } else if since.elapsed() > node_timeout {
                    owner.reassign(&job, &group, since.elapsed()).await;
                }
            });
        }
    }
}

impl JobOwner {
    /// While the group is read-only, or where every replica has pinned it, another one can make the same files. Else only this
    /// node has them, and it is waited for. Nobody is waited for without end.
    async fn reassign(&self, job: &Job, group: &JobGroup, unresponsive_for: Duration) {
        let freeze_until = job.options.clone().unwrap_or_default().freeze_until();
        // Every replica has pinned then; one that has not says so, and the next one is asked.
        let has_other_replica =
            freeze_until == FreezeUntil::Pinned && group.readers().any(|node| node != group.node);
        let reason = if job.needs_freeze() || has_other_replica {
            warn!(
                migration = job.id,
                node = group.node,
                gid = group.gid,
                "a silent node's work goes to another one"
            );
            match self.assign(job, group.gid, group.node).await {
                TaskOutcome::Retry(reason) => reason,
                TaskOutcome::Done | TaskOutcome::Fail(_) => return,
            }
        } else {
            format!("it alone holds files of group {}", group.gid)
        };
        if unresponsive_for <= node_lost_timeout(job) {
            return;
        }
        let message =
            format!("node {} has been silent for {} s, and {reason}", group.node, unresponsive_for.as_secs());
        self.fail_node_lost(job, message).await;
    }

    async fn fail_node_lost(&self, job: &Job, message: String) {
        if let Err(error) = self.propose(Kind::Fail(job_failure("node_lost", job, message, true))).await {
            tracing::debug!(%error, "failure not recorded");
        }
    }

    /// The end of a task that has come to nothing for so long, if nobody is to wait for it any longer: its group is gone.
    pub fn task_timeout_failure(
        &self,
        job: &Job,
        task: &OwnerTask,
        unresponsive_for: Duration,
        reason: &str,
    ) -> Option<JobFailure> {
        let (OwnerTask::VerifyFreeze(gid) | OwnerTask::Assign(gid)) = task else { return None };
        let message = format!("group {gid} has not answered for {} s: {reason}", unresponsive_for.as_secs());
        (unresponsive_for > node_lost_timeout(job)).then(|| job_failure("node_lost", job, message, true))
    }
}

/// How long somebody silent without whom it cannot go on is waited for.
fn node_lost_timeout(job: &Job) -> Duration {
    let timeout_ms = job.options.clone().unwrap_or_default().with_defaults().node_timeout_ms;
    Duration::from_millis(
        job.frozen_timeout_ms().unwrap_or(timeout_ms.saturating_mul(SOLE_HOLDER_TIMEOUT_FACTOR)),
    )
}
