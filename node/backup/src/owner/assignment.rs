//! Assigns each group to a node, and reassigns the groups of a node that stops answering.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Assign, Kind};
use flotilla_cloud_migration::tasks::OwnerTask;
use flotilla_cloud_migration::{FreezeUntil, Job, JobFailure, JobGroup, JobState};
use flotilla_proto::ctrl_v1::Registry;
use flotilla_proto::migration_v1::{GetWorkerStatusRequest, GetWorkerStatusResponse};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::stall::StallDetector;
use super::tasks::{JobOwner, TaskOutcome, retryable_failure};

/// Multiplies the node timeout after the thaw. Writes are no longer blocked then, and the unresponsive node
/// may hold the only copy of the files, so a longer wait is worthwhile.
const SOLE_HOLDER_TIMEOUT_FACTOR: u64 = 30;
/// How long an assignment waits for another node once a healthy follower has responded. Writes are blocked.
const SLOW_NODE_TIMEOUT: Duration = Duration::from_millis(50);

impl JobOwner {
    /// Returns the status of the worker on `node`, or `None` if the node does not respond.
    pub async fn worker_status(&self, node: u64) -> Option<GetWorkerStatusResponse> {
        self.context
            .job_client
            .worker_status(node, GetWorkerStatusRequest { id: self.id, flush: false })
            .await
    }

    /// Assigns group `gid` to the best responsive node other than `excluded_node` (0 excludes none).
    ///
    /// In order of priority, it prefers a node whose replica is not newly added, is open and in contact with
    /// a quorum, that does not lead the group, and that has the fewest groups assigned.
    pub async fn assign(&self, job: &Job, gid: u64, excluded_node: u64) -> TaskOutcome {
        let Some(group) = job.group(gid) else { return TaskOutcome::Done };
        let mut best: Option<(bool, bool, bool, usize, u64, u64)> = None;
        let cached = self.context.topology.current();
        let readers: Vec<u64> = group.readers().filter(|node| *node != excluded_node).collect();
        let ask = |node| async move { (node, self.worker_status(node).await) };
        let mut responses: FuturesUnordered<_> = readers.into_iter().map(ask).collect();
        loop {
            let response = match best {
                Some((false, false, false, ..)) => {
                    timeout(SLOW_NODE_TIMEOUT, responses.next()).await.ok().flatten()
                }
                _ => responses.next().await,
            };
            let Some((node, status)) = response else { break };
            let Some(status) = status else { continue };
            let hosted = status.groups.iter().find(|hosted| hosted.gid == gid);
            let is_leader = hosted.is_some_and(|hosted| hosted.is_leader);
            let load = job.groups.iter().filter(|group| group.node == node).count();
            // Concurrent assignments all see the same load, so use the gid to spread them over the nodes.
            let tiebreak = node.wrapping_add(gid) % group.nodes.len().max(1) as u64;
            let rank = (
                !has_established_replica(&cached.registry, gid, node),
                hosted.is_none_or(|hosted| hosted.is_cut_off),
                is_leader,
                load,
                tiebreak,
                node,
            );
            best = Some(best.map_or(rank, |best| best.min(rank)));
        }
        let Some((.., node)) = best else {
            return TaskOutcome::Retry(format!("no eligible node of group {gid} is responding"));
        };
        let assign = Assign { gid, node, previous_assignment: group.assignment };
        self.complete(Kind::Assign(assign)).await
    }
}

/// Returns whether `node` has a replica of the group that is not just being added. A new replica may wait a
/// long time for its snapshot.
fn has_established_replica(registry: &Registry, gid: u64, node: u64) -> bool {
    registry.group(gid).is_some_and(|group| {
        let first_new = group.change.as_ref().map_or(u64::MAX, |change| change.first_new_member);
        group.replicas.iter().any(|replica| replica.node == node && replica.member < first_new)
    })
}

/// Detects assigned workers that are unresponsive or stalled.
pub(super) struct WorkerMonitor {
    owner: Arc<JobOwner>,
    last_seen: Arc<Mutex<BTreeMap<u64, Instant>>>,
    stalls: StallDetector,
}

impl WorkerMonitor {
    pub fn new(owner: Arc<JobOwner>) -> Self {
        Self { owner, last_seen: Arc::default(), stalls: StallDetector::default() }
    }

    /// Polls the worker of every unfinished group in the background. Reassigns the groups of a node that has
    /// not responded within the node timeout, and fails the job if a worker has stalled.
    pub fn poll(&self, job: &Job) {
        if !matches!(job.state(), JobState::Dump | JobState::Upload) {
            return;
        }
        let node_timeout =
            Duration::from_millis(job.options.unwrap_or_default().with_defaults().node_timeout_ms);
        // The job has an entry for every group, so the tasks share one copy.
        let job = Arc::new(job.clone());
        for group in job.groups.iter().filter(|group| group.node != 0 && group.has_work()) {
            let now = Instant::now();
            let since = *self.last_seen.lock().entry(group.node).or_insert(now);
            let owner = self.owner.clone();
            let last_seen = self.last_seen.clone();
            let job = job.clone();
            let group = group.clone();
            let spawner = self.owner.context.env.spawner.clone();
            let stalls = self.stalls.clone();
            spawner.spawn(async move {
                if let Some(status) = owner.worker_status(group.node).await {
                    last_seen.lock().insert(group.node, Instant::now());
                    if let Some(message) = stalls.check(&job, &group, &status) {
                        owner.fail_node_lost(&job, message).await;
                    } else if status.groups.iter().any(|it| it.gid == group.gid && it.is_cut_off) {
                        owner.reassign_cut_off(&job, &group).await;
                    }
                } else if since.elapsed() > node_timeout {
                    owner.reassign(&job, &group, since.elapsed()).await;
                }
            });
        }
    }
}

impl JobOwner {
    /// Moves `group` from a replica that is cut off and has no checkpoint to one that has a quorum, if any.
    /// The former may never apply the freeze, which blocks writes meanwhile.
    async fn reassign_cut_off(&self, job: &Job, group: &JobGroup) {
        if group.is_pinned() || !job.needs_freeze() {
            return;
        }
        let others: Vec<u64> = group.readers().filter(|node| *node != group.node).collect();
        for node in others {
            let Some(status) = self.worker_status(node).await else { continue };
            if status.groups.iter().any(|it| it.gid == group.gid && !it.is_cut_off) {
                // After a failure, the next poll tries again.
                self.assign(job, group.gid, group.node).await;
                return;
            }
        }
    }

    /// Moves `group` from its unresponsive node to another one, if possible.
    ///
    /// Another replica can produce the same files while the group is frozen, or if every replica took a
    /// checkpoint. Otherwise only the unresponsive node has the files, and the job owner waits for it. If the
    /// group cannot be reassigned within [`node_lost_timeout`], the job fails.
    async fn reassign(&self, job: &Job, group: &JobGroup, unresponsive_for: Duration) {
        let freeze_until = job.options.unwrap_or_default().freeze_until();
        // In this mode every replica should have a checkpoint. One that does not reports a failure, and the
        // group is assigned to the next.
        let has_other_replica =
            freeze_until == FreezeUntil::Pinned && group.readers().any(|node| node != group.node);
        let reason = if job.needs_freeze() || has_other_replica {
            warn!(
                migration = job.id,
                node = group.node,
                gid = group.gid,
                "node is unresponsive; reassigning its group to another node"
            );
            match self.assign(job, group.gid, group.node).await {
                TaskOutcome::Retry(reason) => reason,
                TaskOutcome::Done | TaskOutcome::Fail(_) => return,
            }
        } else {
            format!("no other node has the dump files of group {}", group.gid)
        };
        if unresponsive_for <= node_lost_timeout(job) {
            return;
        }
        let message = format!(
            "node {} has been unresponsive for {} s, and {reason}",
            group.node,
            unresponsive_for.as_secs()
        );
        self.fail_node_lost(job, message).await;
    }

    async fn fail_node_lost(&self, job: &Job, message: String) {
        if let Err(error) = self.propose(Kind::Fail(retryable_failure("node_lost", job, message))).await {
            tracing::debug!(%error, "cannot record the failure in the job");
        }
    }

    /// Returns a `node_lost` failure if `task` has been waiting for its group for longer than
    /// [`node_lost_timeout`]. Returns `None` for tasks other than `VerifyFreeze` and `Assign`.
    pub fn task_timeout_failure(
        &self,
        job: &Job,
        task: &OwnerTask,
        unresponsive_for: Duration,
        reason: &str,
    ) -> Option<JobFailure> {
        let (OwnerTask::VerifyFreeze(gid) | OwnerTask::Assign(gid)) = task else { return None };
        let message =
            format!("group {gid} has been unresponsive for {} s: {reason}", unresponsive_for.as_secs());
        (unresponsive_for > node_lost_timeout(job)).then(|| retryable_failure("node_lost", job, message))
    }
}

/// Returns how long to wait for an unresponsive node or group that the job cannot finish without.
fn node_lost_timeout(job: &Job) -> Duration {
    let timeout_ms = job.options.unwrap_or_default().with_defaults().node_timeout_ms;
    Duration::from_millis(
        job.frozen_timeout_ms().unwrap_or(timeout_ms.saturating_mul(SOLE_HOLDER_TIMEOUT_FACTOR)),
    )
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::{JobFreeze, JobOptions, JobState};

    use super::*;

    #[test]
    fn job_waits_longer_for_a_lost_node_once_writes_are_accepted_again() {
        let options = JobOptions { node_timeout_ms: 500, freeze_timeout_ms: 4000, ..JobOptions::default() };
        let freeze = JobFreeze { id: 1, config: 1, started_ms: 1, ..JobFreeze::default() };
        let mut job = Job { options: Some(options), freeze: Some(freeze), ..Job::default() };
        job.set_state(JobState::Dump);
        assert_eq!(node_lost_timeout(&job), Duration::from_secs(4));
        job.set_state(JobState::Upload);
        job.freeze = Some(JobFreeze { ended_ms: 2, ..freeze });
        assert_eq!(node_lost_timeout(&job), Duration::from_secs(15));
    }
}
