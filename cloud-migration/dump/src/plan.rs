//! `plan.json`, the first object of a dump. It lists the expected files, so that the objects of an unfinished
//! dump can be identified.

use serde::{Deserialize, Serialize};

use super::header::FORMAT;
use super::position::Position;
use flotilla_messages::migration::DumpFile;
use flotilla_messages::migration::Job;

/// The plan's file name in the job's directory.
pub const PLAN_NAME: &str = "plan.json";

/// The list of files that a job is going to upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DumpPlan {
    /// The format version.
    pub format: u32,
    /// The id of the source cluster.
    pub cluster: String,
    /// The id of the cloud migration.
    pub migration: u64,
    /// The job's attempt number, starting at 1.
    pub attempt: u32,
    /// The number of shards in the source cluster.
    pub shards: u32,
    /// The number of the config that the job pinned.
    pub config: u64,
    /// The start of the freeze, in Unix milliseconds.
    pub frozen_at_ms: u64,
    /// The files, in the order in which they were planned.
    pub files: Vec<PlannedFile>,
}

/// The plan entry of one dump file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedFile {
    /// The object key, relative to the target prefix.
    pub key: String,
    /// The group that owns the shard.
    pub gid: u64,
    /// The shard that the rows come from.
    pub shard: u32,
    /// The inclusive start of the file's range.
    pub start: Position,
    /// The exclusive end of the file's range. `None` means the end of the shard.
    pub end: Option<Position>,
    /// The estimated uncompressed size of the rows.
    pub bytes: u64,
}

impl DumpPlan {
    /// Builds the plan from a job and its files. The result is deterministic.
    pub fn from_job(job: &Job, files: &[DumpFile]) -> Self {
        Self {
            format: FORMAT,
            cluster: job.cluster.clone(),
            migration: job.id,
            attempt: job.attempt,
            shards: job.shards,
            config: job.freeze.map_or(0, |freeze| freeze.config),
            frozen_at_ms: job.freeze.map_or(0, |freeze| freeze.started_ms),
            files: files.iter().map(PlannedFile::from_file).collect(),
        }
    }

    /// Serializes the plan as compact JSON, deterministically.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a plan always serializes")
    }
}

impl PlannedFile {
    fn from_file(file: &DumpFile) -> Self {
        let (start, end) = position_range(file);
        Self {
            key: file.key.clone(),
            gid: file.gid,
            shard: file.shard,
            start,
            end,
            bytes: file.planned_bytes,
        }
    }
}

/// Returns the start and end of the file's range. An empty `DumpFile::end` means the end of the shard.
pub(super) fn position_range(file: &DumpFile) -> (Position, Option<Position>) {
    let end = (!file.end.is_empty()).then(|| Position(file.end.to_vec()));
    (Position(file.begin.to_vec()), end)
}
