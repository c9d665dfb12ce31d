//! This node's cache of the migration jobs, and the task that keeps it current.
//!
//! The task reads the local controller replica while that replica has a leader. Otherwise it long-polls
//! another controller replica. The cache only accepts newer revisions, so the source does not matter. A job
//! lists every group, so a poll fetches only the jobs that have changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Job, JobState, RestoreRecord, tasks};
use flotilla_proto::migration_v1::{JobVersion, ListRequest, ListResponse};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::job_client::JobClient;
use crate::controller::topology::Topology;
use crate::controller::topology_watch::update_interval;
use crate::replica::Replicas;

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

/// All migration jobs at one revision of the controller's state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobsSnapshot {
    /// Increases with every change to the jobs. 0 before the first update.
    pub revision: u64,
    /// Whether the cache has received its first update.
    pub is_loaded: bool,
    /// The highest migration id allocated as of this revision.
    pub last_id: u64,
    /// The jobs by id.
    pub jobs: Arc<BTreeMap<u64, Job>>,
    /// The latest restore into this cluster.
    pub latest_restore: Option<Arc<RestoreRecord>>,
}

/// The latest [`JobsSnapshot`] that this node has seen. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct JobCache(Arc<watch::Sender<JobsSnapshot>>);

impl JobsSnapshot {
    /// Returns whether the local files and checkpoints of migration `id` are no longer needed.
    ///
    /// The cache can be stale, especially just after a restart. A missing job therefore counts as deleted
    /// only if its id had already been allocated at this revision.
    pub fn can_discard(&self, id: u64) -> bool {
        // A retry may reuse the files of an earlier migration.
        let is_needed = self.jobs.values().any(|job| job.dump_id() == id && !tasks::can_discard(job));
        id <= self.last_id && !is_needed
    }

    /// Returns the minimum time until the next remote poll.
    fn poll_interval(&self) -> Duration {
        let is_starting = |job: &Job| match job.state() {
            JobState::Init | JobState::Setup => true,
            JobState::Dump => job.groups.iter().any(|group| !group.is_pinned()),
            _ => false,
        };
        if self.jobs.values().any(is_starting) { FAST_POLL_INTERVAL } else { REMOTE_POLL_INTERVAL }
    }
}

impl JobCache {
    /// Returns the cached jobs.
    pub fn current(&self) -> JobsSnapshot {
        self.0.borrow().clone()
    }

    /// Subscribes to changes of the cached jobs.
    pub fn watch(&self) -> watch::Receiver<JobsSnapshot> {
        self.0.subscribe()
    }

    fn update(&self, revision: u64, build: impl FnOnce() -> JobsSnapshot) {
        self.0.send_if_modified(|cached| {
            let is_newer = revision > cached.revision || !cached.is_loaded;
            if is_newer {
                *cached = JobsSnapshot { revision, is_loaded: true, ..build() };
            }
            is_newer
        });
    }
}

/// Keeps `jobs` up to date until the node stops.
pub async fn watch_jobs(
    jobs: JobCache,
    replicas: Replicas,
    topology: Topology,
    job_client: JobClient,
    own_address: String,
) {
    let wait_ms = u64::try_from(LONG_POLL_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
    loop {
        match replicas.controller() {
            Some(group) if group.leader().is_some() => watch_local_replica(&group, &jobs).await,
            _ => {
                let polled_at = Instant::now();
                let mut interval = REMOTE_POLL_INTERVAL;
                let cached = jobs.current();
                let known = cached.jobs.iter().map(|(id, job)| (*id, version(job))).collect();
                let request = ListRequest { stale: true, after_revision: cached.revision, wait_ms, known };
                if let Some(response) = job_client.list_stale(request, &own_address).await {
                    jobs.update(response.revision, || snapshot_from_response(response, &cached));
                    interval = jobs.current().poll_interval();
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
    fn unknown_future_job_is_not_discarded() {
        let mut cancelled = Job { id: 2, ..Job::default() };
        cancelled.set_state(JobState::Cancelled);
        let active = Job { id: 3, ..Job::default() };
        let jobs = JobCache::default();
        let by_id = Arc::new(BTreeMap::from([(2, cancelled), (3, active)]));
        jobs.update(9, || JobsSnapshot { last_id: 3, jobs: by_id, ..JobsSnapshot::default() });
        let cached = jobs.current();
        assert_eq!([1, 2, 3, 4].map(|id| cached.can_discard(id)), [true, true, false, false]);
        jobs.update(8, JobsSnapshot::default);
        assert_eq!(jobs.current(), cached, "an older revision is ignored");
    }

    #[test]
    fn polls_fast_until_every_group_is_checkpointed() {
        let interval = |state, pinned| {
            let mut job = Job { groups: vec![JobGroup { pinned, ..JobGroup::default() }], ..Job::default() };
            job.set_state(state);
            JobsSnapshot { jobs: Arc::new(BTreeMap::from([(1, job)])), ..JobsSnapshot::default() }
                .poll_interval()
        };
        assert_eq!(interval(JobState::Setup, false), FAST_POLL_INTERVAL);
        assert_eq!(interval(JobState::Dump, false), FAST_POLL_INTERVAL);
        assert_eq!(interval(JobState::Dump, true), REMOTE_POLL_INTERVAL);
        assert_eq!(interval(JobState::Cancelled, false), REMOTE_POLL_INTERVAL);
    }
}
