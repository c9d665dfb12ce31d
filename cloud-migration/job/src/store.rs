//! The storage interface of the job's state machine. The shard controller implements it on its replicated state.

use std::collections::BTreeMap;

use flotilla_types::EngineError;

use crate::file::{DumpFile, UploadedPart};
use crate::job::Job;
use crate::restore::RestoreRecord;

/// What commands are judged against, and where their effects go.
pub trait JobStore {
    /// Every migration, by id.
    fn jobs(&self) -> &BTreeMap<u64, Job>;

    /// A record, new or changed.
    fn put_job(&mut self, job: Job);

    /// Forgets a migration with its files and parts.
    fn remove_job(&mut self, id: u64);

    /// One file of a migration.
    fn file(&self, id: u64, index: u32) -> Result<Option<DumpFile>, EngineError>;

    /// A file, new or changed.
    fn put_file(&mut self, id: u64, file: DumpFile);

    /// One part of a file.
    fn part(&self, id: u64, index: u32, number: u32) -> Result<Option<UploadedPart>, EngineError>;

    /// A part that was sent.
    fn put_part(&mut self, id: u64, index: u32, part: UploadedPart);

    /// Forgets the parts of a file: they belong to an upload that is no more.
    fn remove_parts(&mut self, id: u64, index: u32) -> Result<(), EngineError>;

    /// An id that no migration ever had.
    fn next_job_id(&mut self) -> u64;

    /// A freeze id greater than every one before.
    fn next_freeze_id(&mut self) -> u64;

    /// The cluster at this moment.
    fn cluster(&self) -> ClusterInfo;

    /// The latest restore into this cluster. A store need not keep any.
    fn latest_restore(&self) -> Option<&RestoreRecord> {
        None
    }

    /// A restore, new or changed.
    fn put_restore_job(&mut self, _restore: RestoreRecord) {}

    /// A new configuration with the owners of the latest one. Answers its number.
    fn new_config(&mut self) -> u64 {
        self.cluster().config + 1
    }
}

/// What a migration must know of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    /// Its id, 32 hex digits.
    pub id: String,
    /// How many shards it has.
    pub shards: u32,
    /// The latest configuration.
    pub config: u64,
    /// The configuration that every group has settled.
    pub settled: u64,
    /// The groups that may own shards, by gid.
    pub groups: Vec<ClusterGroup>,
}

/// One group of a [`ClusterInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterGroup {
    /// Its gid.
    pub gid: u64,
    /// Its life.
    pub incarnation: u64,
    /// The nodes of its replicas.
    pub nodes: Vec<u64>,
}
