//! The storage interface of the job's state machine. The shard controller implements it on its replicated
//! state.

use std::collections::BTreeMap;

use flotilla_types::EngineError;

use crate::file::{DumpFile, UploadedPart};
use crate::job::Job;
use crate::restore::RestoreRecord;
use crate::schedule::Backups;

/// The replicated state that commands read and modify. Reads must see earlier writes of the same command.
pub trait JobStore {
    /// Returns all jobs, by id.
    fn jobs(&self) -> &BTreeMap<u64, Job>;

    /// Inserts or replaces a job.
    fn put_job(&mut self, job: Job);

    /// Removes job `id` with its files and parts.
    fn remove_job(&mut self, id: u64);

    /// Returns file `index` of job `id`, if it exists.
    ///
    /// # Errors
    /// Fails if the storage engine fails or the row is corrupt.
    fn file(&self, id: u64, index: u32) -> Result<Option<DumpFile>, EngineError>;

    /// Inserts or replaces a file of job `id`.
    fn put_file(&mut self, id: u64, file: DumpFile);

    /// Returns part `number` of file `index` of job `id`, if it has been recorded.
    ///
    /// # Errors
    /// Fails if the storage engine fails or the row is corrupt.
    fn part(&self, id: u64, index: u32, number: u32) -> Result<Option<UploadedPart>, EngineError>;

    /// Inserts or replaces an uploaded part of file `index` of job `id`.
    fn put_part(&mut self, id: u64, index: u32, part: UploadedPart);

    /// Removes all parts of file `index` of job `id`, because their multipart upload was replaced.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    fn remove_parts(&mut self, id: u64, index: u32) -> Result<(), EngineError>;

    /// Allocates a job id that has never been used.
    fn next_job_id(&mut self) -> u64;

    /// Allocates a freeze id greater than all earlier ones.
    fn next_freeze_id(&mut self) -> u64;

    /// Makes all further freeze ids greater than `id`. The default is for stores whose ids are never forged.
    fn skip_freeze_ids(&mut self, _id: u64) {}

    /// Returns the schedule and the record of backups. The default is for stores that keep neither.
    fn backups(&self) -> Backups {
        Backups::default()
    }

    /// Replaces the schedule and the record of backups.
    fn set_backups(&mut self, _backups: Backups) {}

    /// Returns the current state of the cluster.
    fn cluster(&self) -> ClusterInfo;

    /// Returns the cluster version. The default is for stores that keep no schedule.
    fn cluster_version(&self) -> u32 {
        flotilla_types::cluster_version::FIRST
    }

    /// Returns the latest restore into this cluster. The default is for stores that do not support restores.
    fn latest_restore(&self) -> Option<&RestoreRecord> {
        None
    }

    /// Replaces the latest restore.
    fn set_latest_restore(&mut self, _restore: RestoreRecord) {}

    /// Creates a new config with the same shard assignment as the latest one, and returns its number.
    fn new_config(&mut self) -> u64 {
        self.cluster().config + 1
    }
}

/// The facts about the cluster that a job depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    /// The cluster id, as 32 hex digits.
    pub id: String,
    /// The number of shards.
    pub shards: u32,
    /// The number of the latest config.
    pub config: u64,
    /// The latest config for which every group has finished its shard moves.
    pub settled: u64,
    /// The groups that may own shards, ordered by gid.
    pub groups: Vec<ClusterGroup>,
}

/// One group of a [`ClusterInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterGroup {
    /// The group id.
    pub gid: u64,
    /// The group's incarnation, which distinguishes it from earlier groups with the same gid.
    pub incarnation: u64,
    /// The nodes that host the group's replicas.
    pub nodes: Vec<u64>,
}
