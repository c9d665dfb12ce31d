//! This node's cache of the cloud migration jobs. It accepts only newer revisions, so their source does not
//! matter.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_cloud_migration::{Job, RestoreRecord, tasks};
use tokio::sync::watch;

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

    /// Replaces the cached jobs with the result of `build`, if `revision` is newer.
    pub fn update(&self, revision: u64, build: impl FnOnce() -> JobsSnapshot) {
        self.0.send_if_modified(|cached| {
            let is_newer = revision > cached.revision || !cached.is_loaded;
            if is_newer {
                *cached = JobsSnapshot { revision, is_loaded: true, ..build() };
            }
            is_newer
        });
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::JobState;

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
}
