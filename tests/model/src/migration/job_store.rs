//! The in-memory store that the real job state machine writes to. Fields that are only informational are
//! cleared, so that equivalent states compare equal.

use std::collections::BTreeMap;

use flotilla_cloud_migration::store::ClusterGroup;
use flotilla_cloud_migration::{ClusterInfo, DumpFile, Job, JobStore, UploadedPart};
use flotilla_types::EngineError;

use super::GROUPS;

/// The controller's migration state, held in memory.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct MemJobStore {
    /// The jobs, by id.
    pub jobs: BTreeMap<u64, Job>,
    /// The dump files, by job id and file index.
    pub files: BTreeMap<(u64, u32), DumpFile>,
    /// The last allocated job id.
    pub last_job_id: u64,
    /// The last allocated freeze id.
    pub last_freeze_id: u64,
    /// The number of replicas of the first group. The second group always has one.
    pub first_group_replicas: u64,
}

/// Returns the gid of the group with this index.
pub fn gid(group: usize) -> u64 {
    group as u64 + 1
}

/// Returns the index of the group with this gid.
pub fn group_index_of(gid: u64) -> usize {
    usize::try_from(gid).unwrap_or(0) - 1
}

impl MemJobStore {
    /// Returns a group's dump file, or `None` if it has not been planned yet.
    pub fn file_of(&self, job_id: u64, group: usize) -> Option<&DumpFile> {
        let mut files = self.files.range((job_id, 0)..(job_id + 1, 0)).map(|(_, file)| file);
        files.find(|file| file.gid == gid(group))
    }

    /// Returns the write counter captured in a group's file, or `None` if the file has not been dumped yet.
    pub fn dumped_counter(&self, job_id: u64, group: usize) -> Option<u8> {
        let dumped = self.file_of(job_id, group)?.meta.as_ref()?;
        u8::try_from(dumped.rows).ok()
    }

    /// Clears the timeline, detail text and revision of each job. No decision depends on them.
    pub(super) fn clear_informational_fields(&mut self) {
        for job in self.jobs.values_mut() {
            job.timeline.clear();
            job.detail.clear();
            job.revision = 0;
        }
    }
}

impl JobStore for MemJobStore {
    fn jobs(&self) -> &BTreeMap<u64, Job> {
        &self.jobs
    }

    fn put_job(&mut self, job: Job) {
        self.jobs.insert(job.id, job);
    }

    fn remove_job(&mut self, id: u64) {
        self.jobs.remove(&id);
        self.files.retain(|(job_id, _), _| *job_id != id);
    }

    fn file(&self, id: u64, index: u32) -> Result<Option<DumpFile>, EngineError> {
        Ok(self.files.get(&(id, index)).cloned())
    }

    fn put_file(&mut self, id: u64, file: DumpFile) {
        self.files.insert((id, file.index), file);
    }

    // Multipart uploads are not modelled.
    fn part(&self, _: u64, _: u32, _: u32) -> Result<Option<UploadedPart>, EngineError> {
        Ok(None)
    }

    fn put_part(&mut self, _: u64, _: u32, _: UploadedPart) {}

    fn remove_parts(&mut self, _: u64, _: u32) -> Result<(), EngineError> {
        Ok(())
    }

    fn next_job_id(&mut self) -> u64 {
        self.last_job_id += 1;
        self.last_job_id
    }

    fn next_freeze_id(&mut self) -> u64 {
        self.last_freeze_id += 1;
        self.last_freeze_id
    }

    fn cluster(&self) -> ClusterInfo {
        // Only the first group can have several replicas. A second such group would only multiply the states.
        let nodes = |group| if group == 0 { (1..=self.first_group_replicas).collect() } else { vec![1] };
        let group = |group| ClusterGroup { gid: gid(group), incarnation: 1, nodes: nodes(group) };
        ClusterInfo {
            id: "c".to_owned(),
            shards: GROUPS as u32,
            config: 1,
            settled: 1,
            groups: (0..GROUPS).map(group).collect(),
        }
    }
}
