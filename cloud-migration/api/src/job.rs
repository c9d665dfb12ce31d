//! The replicated state of one cloud migration. Every node can read it, and a new job owner resumes from it.
//!
//! The job stays small even for a large dump: its files ([`crate::file::DumpFile`]) and their parts are
//! separate rows, and the job holds only their totals. It never contains a secret, such as an access key or a
//! presigned URL.

use crate::options::{JobOptions, JobTarget};
use crate::state::JobState;

/// One cloud migration: a job that writes a consistent dump of the cluster to object storage.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Job {
    /// The job id, from 1. The cluster never reuses one.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The id that the migration store assigned. Empty until then, and always for an S3 target.
    #[prost(string, tag = "2")]
    pub external_id: String,
    /// The attempt number: 1, plus 1 for each retry. It is part of every file's object key.
    #[prost(uint32, tag = "3")]
    pub attempt: u32,
    /// The id of the job that this one retries, or 0.
    #[prost(uint64, tag = "4")]
    pub retry_of: u64,
    /// The job's state.
    #[prost(enumeration = "JobState", tag = "5")]
    pub state: i32,
    /// The progress in percent. It never decreases.
    #[prost(uint32, tag = "6")]
    pub progress: u32,
    /// A human-readable description of the current activity.
    #[prost(string, tag = "7")]
    pub detail: String,
    /// The destination of the dump.
    #[prost(message, optional, tag = "8")]
    pub target: Option<JobTarget>,
    /// The options, with defaults filled in.
    #[prost(message, optional, tag = "9")]
    pub options: Option<JobOptions>,
    /// The node that coordinates the job. Absent until a node claims it.
    #[prost(message, optional, tag = "10")]
    pub owner: Option<JobOwner>,
    /// The cluster-wide freeze. Absent until the config is pinned.
    #[prost(message, optional, tag = "11")]
    pub freeze: Option<JobFreeze>,
    /// The groups of the pinned config, in gid order. Empty until the config is pinned.
    #[prost(message, repeated, tag = "12")]
    pub groups: Vec<JobGroup>,
    /// The totals over all files.
    #[prost(message, optional, tag = "13")]
    pub totals: Option<JobTotals>,
    /// The cleanup steps that are still pending.
    #[prost(message, repeated, tag = "14")]
    pub compensations: Vec<Compensation>,
    /// The failure that ended the job, if any.
    #[prost(message, optional, tag = "15")]
    pub error: Option<JobFailure>,
    /// The creation time, as Unix milliseconds on the controller leader's clock.
    #[prost(uint64, tag = "16")]
    pub created_ms: u64,
    /// The time of the last change, as Unix milliseconds.
    #[prost(uint64, tag = "17")]
    pub updated_ms: u64,
    /// Up to 64 events, oldest first. When the list is full, events are dropped from the middle.
    #[prost(message, repeated, tag = "18")]
    pub timeline: Vec<JobEvent>,
    /// A counter that increases with each change to the job or its files.
    #[prost(uint64, tag = "20")]
    pub revision: u64,
    /// Whether the job blocks new configs. Join, Leave and Move are refused while it does.
    #[prost(bool, tag = "21")]
    pub pauses_moves: bool,
    /// The CRC32C of the files in planning order. It is final once every group's plan is complete.
    #[prost(uint32, tag = "22")]
    pub plan_digest: u32,
    /// The id of the cluster being dumped, as 32 hex digits.
    #[prost(string, tag = "23")]
    pub cluster: String,
    /// The cluster's number of shards.
    #[prost(uint32, tag = "24")]
    pub shards: u32,
    /// Whether the job failed and the nodes keep its dumped files for a retry.
    #[prost(bool, tag = "25")]
    pub files_kept: bool,
    /// The id of the job whose dumped files this job uploads, or 0 if it dumps its own.
    #[prost(uint64, tag = "26")]
    pub reuses_dump_of: u64,
}

/// The node that coordinates a job, and its lease.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct JobOwner {
    /// The node that last claimed the job.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// The fencing token of that claim, from 1. Commands with an earlier epoch are refused.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Whether the job owner still holds the lease, which ends when it is released or expires.
    #[prost(bool, tag = "3")]
    pub leased: bool,
    /// The number of lease renewals. Another node expires the lease if it sees this stay unchanged for too
    /// long.
    #[prost(uint64, tag = "4")]
    pub renewals: u64,
}

/// The freeze that makes all groups read-only for a job. Times are Unix milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct JobFreeze {
    /// The freeze id, which increases with every freeze in the cluster.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The pinned config. Every group had settled it (finished all its shard moves up to it), and no new
    /// config is created while the job pauses moves.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// When the config was pinned. Groups are frozen from then on, and keys do not expire in a frozen group.
    #[prost(uint64, tag = "3")]
    pub started_ms: u64,
    /// When the last group acknowledged the freeze, or 0 until then.
    #[prost(uint64, tag = "4")]
    pub complete_ms: u64,
    /// When the job decided to thaw the groups, or 0 until then.
    #[prost(uint64, tag = "5")]
    pub ended_ms: u64,
    /// When the last group was thawed, or 0 until then.
    #[prost(uint64, tag = "6")]
    pub thawed_ms: u64,
}

/// The progress of one group in a job.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct JobGroup {
    /// The group id.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The group's incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The group's acknowledgement of the freeze. Absent until it is frozen.
    #[prost(message, optional, tag = "3")]
    pub ack: Option<FreezeAck>,
    /// Whether the group was found still frozen, with no writes, after all groups had acknowledged.
    #[prost(bool, tag = "4")]
    pub freeze_verified: bool,
    /// The worker: the node that dumps the group and uploads its files. 0 if none is assigned.
    #[prost(uint64, tag = "5")]
    pub node: u64,
    /// The worker's fencing token, which increases with each assignment. Commands with an earlier number are
    /// refused.
    #[prost(uint32, tag = "6")]
    pub assignment: u32,
    /// The number of files planned so far.
    #[prost(uint32, tag = "7")]
    pub files_planned: u32,
    /// Whether all of the group's files are planned.
    #[prost(bool, tag = "8")]
    pub plan_complete: bool,
    /// The number of files dumped.
    #[prost(uint32, tag = "9")]
    pub files_dumped: u32,
    /// The number of files completely uploaded.
    #[prost(uint32, tag = "10")]
    pub files_done: u32,
    /// The nodes that hosted a replica of the group when the config was pinned.
    #[prost(uint64, repeated, tag = "11")]
    pub nodes: Vec<u64>,
    /// The nodes that can no longer read the group's frozen state. This is unrelated to the scheduler's lost
    /// nodes.
    #[prost(uint64, repeated, tag = "12")]
    pub lost_nodes: Vec<u64>,
    /// Whether the group did not respond to the thaw. It then thaws itself when the freeze's lease expires.
    #[prost(bool, tag = "13")]
    pub thaw_unconfirmed: bool,
    /// Whether a worker holds a checkpoint of the frozen group and has begun to plan its files.
    #[prost(bool, tag = "14")]
    pub pinned: bool,
}

/// A group's acknowledgement of the freeze.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct FreezeAck {
    /// A log index that the group's leader had applied when it acknowledged. The freeze was active at that
    /// index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The leader's term at that time.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The sum of the write counters of the group's shards. The freeze is intact only if it stays the same.
    #[prost(uint64, tag = "3")]
    pub write_counter_sum: u64,
}

/// The totals over a job's files.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct JobTotals {
    /// The number of files planned.
    #[prost(uint32, tag = "1")]
    pub files: u32,
    /// The number of files dumped.
    #[prost(uint32, tag = "2")]
    pub files_dumped: u32,
    /// The number of files completely uploaded.
    #[prost(uint32, tag = "3")]
    pub files_done: u32,
    /// The estimated uncompressed size of all planned files.
    #[prost(uint64, tag = "4")]
    pub bytes_planned: u64,
    /// The part of `bytes_planned` that belongs to dumped files. It uses the same estimates, so the ratio is
    /// the progress.
    #[prost(uint64, tag = "5")]
    pub bytes_dumped: u64,
    /// The actual size of the dumped files, after compression.
    #[prost(uint64, tag = "6")]
    pub bytes_files: u64,
    /// The part of `bytes_files` that is uploaded, including the finished parts of incomplete uploads.
    #[prost(uint64, tag = "7")]
    pub bytes_uploaded: u64,
    /// The number of rows in the dumped files.
    #[prost(uint64, tag = "8")]
    pub rows: u64,
}

/// A pending cleanup step. It is removed from the job when it is done.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Message)]
pub struct Compensation {
    /// The kind of step.
    #[prost(enumeration = "CompensationKind", tag = "1")]
    pub kind: i32,
    /// The gid for `Thaw`, the node id for `CleanNode`, and 0 for `CleanStore`.
    #[prost(uint64, tag = "2")]
    pub id: u64,
}

/// The kinds of cleanup step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum CompensationKind {
    /// Thaws group `id`.
    Thaw = 0,
    /// Deletes the job's local files and checkpoints on node `id`.
    CleanNode = 1,
    /// Aborts the job's multipart uploads and, unless `keep_objects` is set, deletes its objects.
    CleanStore = 2,
}

/// The reason why a job failed. It never contains a secret.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct JobFailure {
    /// A machine-readable code, such as `freeze_timeout`, `drain_timeout`, `freeze_broken` or
    /// `target_denied`.
    #[prost(string, tag = "1")]
    pub code: String,
    /// The state in which the job failed.
    #[prost(enumeration = "JobState", tag = "2")]
    pub phase: i32,
    /// A human-readable explanation.
    #[prost(string, tag = "3")]
    pub message: String,
    /// Whether a retry may succeed without any other change.
    #[prost(bool, tag = "4")]
    pub retryable: bool,
}

/// An entry in a job's timeline.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct JobEvent {
    /// The time of the event, as Unix milliseconds.
    #[prost(uint64, tag = "1")]
    pub at_ms: u64,
    /// A human-readable description.
    #[prost(string, tag = "2")]
    pub description: String,
}

impl JobGroup {
    /// Returns whether the group has acknowledged the freeze.
    pub fn is_frozen(&self) -> bool {
        self.ack.is_some()
    }

    /// Returns whether a worker holds a checkpoint, so that the dump no longer needs the group to be frozen.
    pub fn is_pinned(&self) -> bool {
        self.pinned
    }

    /// Returns whether any of the group's files remain to be planned, dumped or uploaded.
    pub fn has_work(&self) -> bool {
        !self.plan_complete || self.files_done < self.files_planned
    }

    /// Returns the nodes that can still read the group's frozen state.
    pub fn readers(&self) -> impl Iterator<Item = u64> + '_ {
        self.nodes.iter().copied().filter(|node| !self.lost_nodes.contains(node))
    }
}

impl Compensation {
    /// Returns the cleanup step of kind `kind` for `id`.
    pub fn new(kind: CompensationKind, id: u64) -> Self {
        Self { kind: kind.into(), id }
    }
}

impl Job {
    /// Returns whether the job needs a job owner, because it is active or has cleanup pending.
    pub fn has_pending_work(&self) -> bool {
        !self.state().is_terminal() || self.is_cleanup_pending()
    }

    /// Returns whether any cleanup step is pending.
    pub fn is_cleanup_pending(&self) -> bool {
        !self.compensations.is_empty()
    }

    /// Returns the id of the job that dumped the files. Nodes store the files under that id, and the files
    /// contain it.
    pub fn dump_id(&self) -> u64 {
        if self.reuses_dump_of == 0 { self.id } else { self.reuses_dump_of }
    }

    /// Returns the job owner's epoch, or 0 if the job has never been claimed.
    pub fn epoch(&self) -> u64 {
        self.owner.map_or(0, |owner| owner.epoch)
    }

    /// Returns the totals, which are all 0 until files are planned.
    pub fn totals(&self) -> JobTotals {
        self.totals.unwrap_or_default()
    }

    /// Returns the progress of group `gid`, if it is part of the pinned config.
    pub fn group(&self, gid: u64) -> Option<&JobGroup> {
        self.groups.iter().find(|group| group.gid == gid)
    }

    /// Returns whether the given cleanup step is pending.
    pub fn has_compensation(&self, kind: CompensationKind, id: u64) -> bool {
        self.compensations.contains(&Compensation::new(kind, id))
    }

    /// Returns whether any group may still be read-only because of this job.
    pub fn holds_freeze(&self) -> bool {
        let thaw_pending = self.compensations.iter().any(|step| step.kind() == CompensationKind::Thaw);
        thaw_pending || self.needs_freeze()
    }

    /// Returns whether the groups should be frozen now: the freeze has started and the thaw is not yet
    /// decided.
    pub fn needs_freeze(&self) -> bool {
        self.freeze.is_some_and(|freeze| freeze.ended_ms == 0)
    }

    /// Returns how long the job may wait for an unresponsive node, group or object store while it blocks
    /// writes, in milliseconds. Returns `None` if the groups need not be frozen.
    ///
    /// The limit is the larger of the node timeout and the freeze timeout. After it the job fails, so that a
    /// dead dependency cannot keep the cluster read-only.
    pub fn frozen_timeout_ms(&self) -> Option<u64> {
        let options = self.options.clone().unwrap_or_default().with_defaults();
        self.needs_freeze().then_some(options.node_timeout_ms.max(options.freeze_timeout_ms))
    }

    /// Returns the directory of the job's files, relative to the target's prefix:
    /// `m<id>-a<attempt>-<cluster>`.
    ///
    /// The first 8 digits of the cluster id keep two clusters from overwriting each other's files. The
    /// manifest is stored directly under the prefix, next to this directory.
    pub fn directory(&self) -> String {
        let cluster = self.cluster.get(..8).unwrap_or(&self.cluster);
        format!("m{}-a{}-{cluster}", self.id, self.attempt).trim_end_matches('-').to_owned()
    }
}
