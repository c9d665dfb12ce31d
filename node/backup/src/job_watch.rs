//! The task that keeps this node's cache of the migration jobs current.
//!
//! The task reads the local controller replica while that replica has a leader. Otherwise it long-polls
//! another controller replica. A job lists every group, so a poll fetches only the jobs that have changed.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Job, JobState};
use flotilla_node_base::controller::job_cache::{JobCache, JobsSnapshot};
use flotilla_node_base::controller::topology::update_interval;
use flotilla_node_data::NodeContext;
use flotilla_proto::migration_v1::{JobVersion, ListRequest, ListResponse};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::BackupContext;

/// The minimum time between two polls of a remote controller replica.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Replaces [`REMOTE_POLL_INTERVAL`] until every group has a checkpoint. A node that learns of the freeze
/// late keeps writes blocked for longer, and one that learns of it after the thaw can no longer take a
/// checkpoint.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the remote replica may hold a poll while the jobs do not change. Long polling lets a node without
/// a controller replica see a cancellation at once, yet send few requests while idle.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the local replica to change before rechecking that it still has a leader.
const LOCAL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the minimum time until the next remote poll.
fn poll_interval(cached: &JobsSnapshot) -> Duration {
    let is_starting = |job: &Job| match job.state() {
        JobState::Init | JobState::Setup => true,
        JobState::Dump => job.groups.iter().any(|group| !group.is_pinned()),
        _ => false,
    };
    if cached.jobs.values().any(is_starting) { FAST_POLL_INTERVAL } else { REMOTE_POLL_INTERVAL }
}

/// Keeps `jobs` up to date until the node stops.
pub async fn watch_jobs(context: BackupContext) {
    let NodeContext { jobs, replicas, topology, identity, .. } = &*context;
    let wait_ms = u64::try_from(LONG_POLL_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
    loop {
        match replicas.controller() {
            Some(group) if group.leader().is_some() => watch_local_replica(&group, jobs).await,
            _ => {
                let polled_at = Instant::now();
                let mut interval = REMOTE_POLL_INTERVAL;
                let cached = jobs.current();
                let known = cached.jobs.iter().map(|(id, job)| (*id, version(job))).collect();
                let request = ListRequest { stale: true, after_revision: cached.revision, wait_ms, known };
                if let Some(response) = context.job_client.list_stale(request, &identity.peer_address).await {
                    jobs.update(response.revision, || snapshot_from_response(response, &cached));
                    interval = poll_interval(&jobs.current());
                }
                sleep_until(polled_at + interval.max(update_interval(&topology.current().registry))).await;
            }
        }
    }
}

/// Returns the version by which a poll tells whether `job` has changed.
pub(super) fn version(job: &Job) -> JobVersion {
    JobVersion { revision: job.revision, updated_ms: job.updated_ms }
}

/// Completes `response` with the unchanged jobs of `known`, the snapshot that its request described.
fn snapshot_from_response(response: ListResponse, known: &JobsSnapshot) -> JobsSnapshot {
    let ListResponse { jobs, unchanged_ids, last_id, restore, .. } = response;
    let unchanged = unchanged_ids.iter().filter_map(|id| known.jobs.get(id).cloned());
    let by_id = Arc::new(jobs.into_iter().chain(unchanged).map(|job| (job.id, job)).collect());
    JobsSnapshot { last_id, jobs: by_id, latest_restore: restore.map(Arc::new), ..JobsSnapshot::default() }
}

async fn watch_local_replica(group: &Group<ShardCtrler>, jobs: &JobCache) {
    let mut raft_state = group.watch();
    loop {
        raft_state.mark_unchanged();
        let machine = group.machine();
        if machine.is_bootstrapped() {
            jobs.update(machine.migrations_revision(), || JobsSnapshot {
                last_id: machine.last_migration_id(),
                jobs: machine.migrations().clone(),
                latest_restore: machine.latest_restore().cloned(),
                ..JobsSnapshot::default()
            });
        }
        let changed =
            timeout_at(group.store().aligned_deadline(LOCAL_POLL_INTERVAL), raft_state.changed()).await;
        if matches!(changed, Ok(Err(_))) || group.leader().is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::JobGroup;

    use super::*;

    #[test]
    fn polls_fast_until_every_group_is_checkpointed() {
        let interval = |state, pinned| {
            let mut job = Job { groups: vec![JobGroup { pinned, ..JobGroup::default() }], ..Job::default() };
            job.set_state(state);
            poll_interval(&JobsSnapshot { jobs: Arc::new([(1, job)].into()), ..JobsSnapshot::default() })
        };
        assert_eq!(interval(JobState::Setup, false), FAST_POLL_INTERVAL);
        assert_eq!(interval(JobState::Dump, false), FAST_POLL_INTERVAL);
        assert_eq!(interval(JobState::Dump, true), REMOTE_POLL_INTERVAL);
        assert_eq!(interval(JobState::Cancelled, false), REMOTE_POLL_INTERVAL);
    }
}
