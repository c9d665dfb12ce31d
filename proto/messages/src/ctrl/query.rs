//! The reads of the controller, which do not go through the Raft log.

use std::collections::BTreeMap;

use crate::migration::{DumpFile, Job, UploadedPart};
use flotilla_types::{ConfigNum, ShardConfig};

/// A read of the controller's state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Query {
    /// Reads the config with this number, or the latest config if `None`.
    Config(Option<ConfigNum>),
    /// Reads the counters for `GetStatus`.
    Status,
    /// Computes a digest of all rows.
    Digest,
    /// Reads all cloud migration jobs.
    Migrations,
    /// Reads a page of a job's files. The fields are the job id, the first file index and the maximum number
    /// of files.
    MigrationFiles(u64, u32, u32),
    /// Reads the uploaded parts of one file. The fields are the job id and the file index.
    MigrationParts(u64, u32),
}

/// The result of a [`Query`], in the variant of the same name.
#[derive(Clone, PartialEq, Debug)]
pub enum QueryResult {
    /// The config, or the reason why it is unavailable.
    Config(ConfigLookup),
    /// The controller's counters.
    Status(ControllerStatus),
    /// The digest. Replicas at the same applied index have the same digest.
    Digest(u64),
    /// The jobs by id.
    Migrations(std::sync::Arc<BTreeMap<u64, Job>>),
    /// The files, in index order.
    MigrationFiles(Vec<DumpFile>),
    /// The parts, in order of their numbers.
    MigrationParts(Vec<UploadedPart>),
}

/// The result of looking up a config by number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConfigLookup {
    /// The requested config.
    Found(ShardConfig),
    /// The config does not exist yet. Holds the latest config number, which is 0 before bootstrap.
    NotYet(ConfigNum),
    /// The config was deleted after every group had settled it (finished all its shard moves up to it). Holds
    /// the oldest retained config number.
    Compacted(ConfigNum),
}

/// The controller's counters, for `GetStatus`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ControllerStatus {
    /// The number of the latest config.
    pub config: u64,
    /// The number of the oldest retained config.
    pub config_oldest: u64,
    /// The registry's revision.
    pub revision: u64,
    /// The number of `Live` shard groups (joined and not leaving).
    pub groups: u64,
    /// The number of registered nodes.
    pub nodes: u64,
}
