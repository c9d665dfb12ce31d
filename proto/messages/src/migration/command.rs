//! The commands that change a job. They go through the controller's Raft log, and their preconditions are
//! checked when they are applied, so each acts as a compare-and-set.

use super::file::{FileMeta, UploadedPart};
use super::job::{FreezeAck, JobFailure};
use super::options::{JobOptions, JobTarget};
use super::schedule::BackupSchedule;
use super::state::JobState;

/// A command for a cloud migration job.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Command {
    /// The job id. It is 0 for `Create` and `Restore`, and for a `Cancel` of all jobs.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The sender's fencing token: the job owner's epoch, or a worker's assignment number. 0 for an operator.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The command. A missing kind is refused as invalid.
    #[prost(
        oneof = "Kind",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, \
                26, 27, 28, 29, 30, 31, 40, 60"
    )]
    pub kind: Option<Kind>,
}

/// The kinds of [`Command`].
///
/// Operators send `Create`, `Cancel`, `Retry` and `Forget`. Workers send the commands about files and
/// `GroupFailed`, fenced by their assignment number. `Claim`, `CompensationDone`, `Restore`, `SkipFreezeIds`
/// and the commands of the schedule ignore the epoch. The job owner sends the rest, fenced by its epoch.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Kind {
    /// Creates a job. Refused while another job is active.
    #[prost(message, tag = "3")]
    Create(Create),
    /// Cancels the job, or all active jobs if the id is 0. Returns the number of jobs cancelled.
    #[prost(message, tag = "4")]
    Cancel(Empty),
    /// Creates a new job with the target and options of a failed or cancelled one.
    #[prost(message, tag = "5")]
    Retry(Empty),
    /// Deletes a job that has ended and has been cleaned up.
    #[prost(message, tag = "6")]
    Forget(Forget),
    /// Makes a node the job owner, unless another owner holds the lease. Returns the new epoch.
    #[prost(message, tag = "7")]
    Claim(NodeRef),
    /// Renews the job owner's lease.
    #[prost(message, tag = "8")]
    Renew(Empty),
    /// Ends the lease of this epoch, because the job owner released it or stopped renewing it.
    #[prost(message, tag = "9")]
    Release(Empty),
    /// Advances the job's state or progress.
    #[prost(message, tag = "10")]
    SetProgress(SetProgress),
    /// Pins the latest config, that is, records it as the config of the dump. Every group must have settled
    /// it (finished all its shard moves up to it). Returns the freeze id.
    #[prost(message, tag = "11")]
    PinConfig(Empty),
    /// Records a group's acknowledgement of the freeze.
    #[prost(message, tag = "12")]
    GroupFrozen(GroupFrozen),
    /// Records that a group stayed read-only from its own acknowledgement until after the last group's.
    #[prost(message, tag = "13")]
    FreezeVerified(GroupRef),
    /// Ends the job with an error.
    #[prost(message, tag = "14")]
    Fail(JobFailure),
    /// Assigns a node to dump a group and upload its files. Returns the assignment number.
    #[prost(message, tag = "15")]
    Assign(Assign),
    /// Records the planned files of a group.
    #[prost(message, tag = "16")]
    FilesPlanned(FilesPlanned),
    /// Records that a file has been written to the worker's disk.
    #[prost(message, tag = "17")]
    FileDumped(FileDumped),
    /// Records that a multipart upload was started or restarted.
    #[prost(message, tag = "18")]
    UploadCreated(UploadCreated),
    /// Records uploaded parts.
    #[prost(message, tag = "19")]
    PartsDone(PartsDone),
    /// Records that a file is completely uploaded.
    #[prost(message, tag = "20")]
    FileDone(FileDone),
    /// Records that a cleanup step is done.
    #[prost(message, tag = "21")]
    CompensationDone(CompensationDone),
    /// Records the id that the migration store assigned to the job.
    #[prost(message, tag = "22")]
    SetExternalId(SetExternalId),
    /// Adds an event to the timeline.
    #[prost(message, tag = "23")]
    AddEvent(AddEvent),
    /// Records that a group's worker has failed.
    #[prost(message, tag = "24")]
    GroupFailed(GroupFailed),
    /// Opens, publishes (completes, making the data visible) or abandons a restore.
    #[prost(message, tag = "25")]
    Restore(RestoreAction),
    /// Advances the restore of a continuous backup.
    #[prost(message, tag = "40")]
    Standby(super::restore::StandbyAction),
    /// Changes the cutover record. It ignores the id and the epoch.
    #[prost(message, tag = "60")]
    ChangeCutover(super::ChangeCutoverRequest),
    /// Sets or removes the backup schedule.
    #[prost(message, tag = "26")]
    SetSchedule(SetSchedule),
    /// Creates the job of a scheduled backup. Refused unless one is due.
    #[prost(message, tag = "27")]
    RunSchedule(RunSchedule),
    /// Records an attempt to delete the expired backup that the job with this id wrote.
    #[prost(message, tag = "28")]
    BackupDeleted(BackupDeleted),
    /// Makes all further freeze ids greater than this one, which a group has already seen.
    #[prost(uint64, tag = "29")]
    SkipFreezeIds(u64),
    /// Records a point of the continuous backup. The epoch is the chain id that the sender has read.
    #[prost(message, tag = "30")]
    RecordPoint(RecordPoint),
    /// Records that no group keeps changes for a continuous backup any more.
    #[prost(message, tag = "31")]
    ArchivingStopped(Empty),
}

/// The payload of a command that has no arguments.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Empty {}

/// Deletes a job that has ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Forget {
    /// Whether to delete the job even if cleanup is pending. The pending steps are then dropped.
    #[prost(bool, tag = "1")]
    pub force: bool,
}

/// Creates a job.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Create {
    /// The destination of the dump. Required.
    #[prost(message, optional, tag = "1")]
    pub target: Option<JobTarget>,
    /// The job's options. If absent, all defaults apply.
    #[prost(message, optional, tag = "2")]
    pub options: Option<JobOptions>,
}

/// Sets or removes the backup schedule.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SetSchedule {
    /// The new schedule. If absent, the schedule is removed.
    #[prost(message, optional, tag = "1")]
    pub schedule: Option<BackupSchedule>,
}

/// Starts the scheduled backup that is due.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RunSchedule {
    /// The preflight check that failed, if any. The attempt then counts as failed, and no job is created.
    #[prost(message, optional, tag = "1")]
    pub failed_check: Option<JobFailure>,
}

/// Records a point that is committed at the target, or the failure to add one.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecordPoint {
    /// The target, which must still be that of the schedule.
    #[prost(message, optional, tag = "1")]
    pub target: Option<JobTarget>,
    /// Why no point was added. Unless it is empty, the following fields are ignored.
    #[prost(string, tag = "2")]
    pub error: String,
    /// The id of the point's chain. A greater one than before ends the previous chain.
    #[prost(uint64, tag = "3")]
    pub chain: u64,
    /// The number of the point.
    #[prost(uint64, tag = "4")]
    pub number: u64,
    /// The time of the point, in Unix milliseconds.
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
    /// The id of the job whose dump became a base with this point, or 0.
    #[prost(uint64, tag = "6")]
    pub base: u64,
    /// The id of the cutover that had fenced the cluster before the point, or 0.
    #[prost(uint64, tag = "7")]
    pub cutover: u64,
}

/// Records an attempt to delete an expired backup.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct BackupDeleted {
    /// Why the attempt failed. Empty if it succeeded.
    #[prost(string, tag = "1")]
    pub error: String,
    /// Whether the attempt only took a base out of its chain, and left its dump.
    #[prost(bool, tag = "2")]
    pub is_withdrawal: bool,
}

/// The payload of a command that names a node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct NodeRef {
    /// The node id.
    #[prost(uint64, tag = "1")]
    pub node: u64,
}

/// The payload of a command that names a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct GroupRef {
    /// The group id.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
}

/// Advances a job's state or progress.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SetProgress {
    /// The current state or the next one. Use `Fail` and `Cancel` to enter the error and cancelled states.
    #[prost(enumeration = "JobState", tag = "1")]
    pub state: i32,
    /// A percentage within the state's range, or 0 to derive it from the job's totals.
    #[prost(uint32, tag = "2")]
    pub progress: u32,
    /// A human-readable status. If empty, the current one is kept.
    #[prost(string, tag = "3")]
    pub detail: String,
}

/// Records a group's acknowledgement of the freeze. Only the first acknowledgement counts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct GroupFrozen {
    /// The frozen group.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The freeze id, which must be that of the job.
    #[prost(uint64, tag = "2")]
    pub freeze: u64,
    /// The group's position when it acknowledged. Required.
    #[prost(message, optional, tag = "3")]
    pub ack: Option<FreezeAck>,
}

/// Assigns a worker to a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Assign {
    /// The group to dump.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The worker. It must host a replica of the group and must not have lost its checkpoint.
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The group's current assignment number. The command is refused as fenced if it differs.
    #[prost(uint32, tag = "3")]
    pub previous_assignment: u32,
}

/// A planned file: a range of one shard's rows.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FilePlan {
    /// The shard that the rows belong to.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The file's number within the shard, from 0.
    #[prost(uint32, tag = "2")]
    pub file_number: u32,
    /// The inclusive start position. Empty means the start of the shard.
    #[prost(bytes = "bytes", tag = "3")]
    pub begin: bytes::Bytes,
    /// The exclusive end position. Empty means the end of the shard.
    #[prost(bytes = "bytes", tag = "4")]
    pub end: bytes::Bytes,
    /// The estimated uncompressed size of the rows.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
}

/// Records planned files of a group. With no files, it only records that the worker holds a checkpoint.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FilesPlanned {
    /// The group that the files are read from.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The number of the group's files that were planned before these. It makes the command idempotent.
    #[prost(uint32, tag = "2")]
    pub offset: u32,
    /// The files, ordered by shard and file number.
    #[prost(message, repeated, tag = "3")]
    pub files: Vec<FilePlan>,
    /// Whether the group's plan is complete with these files.
    #[prost(bool, tag = "4")]
    pub last: bool,
}

/// Records that a file has been written to the worker's disk.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FileDumped {
    /// The file's index in the job.
    #[prost(uint32, tag = "1")]
    pub file: u32,
    /// The file's size and checksums. If the file was dumped before, they must match the recorded ones.
    #[prost(message, optional, tag = "2")]
    pub meta: Option<FileMeta>,
}

/// Records that a multipart upload was started.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct UploadCreated {
    /// The file's index in the job.
    #[prost(uint32, tag = "1")]
    pub file: u32,
    /// The id of the upload that this one replaces. Empty for the file's first upload.
    #[prost(string, tag = "2")]
    pub replaces: String,
    /// The upload id that the object store assigned.
    #[prost(string, tag = "3")]
    pub upload: String,
    /// The size of every part except the last.
    #[prost(uint64, tag = "4")]
    pub part_bytes: u64,
}

/// Records uploaded parts of a file.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PartsDone {
    /// The file's index in the job.
    #[prost(uint32, tag = "1")]
    pub file: u32,
    /// The id of the multipart upload that the parts belong to.
    #[prost(string, tag = "2")]
    pub upload: String,
    /// The uploaded parts.
    #[prost(message, repeated, tag = "3")]
    pub parts: Vec<UploadedPart>,
}

/// Records that a file is completely uploaded.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FileDone {
    /// The file's index in the job.
    #[prost(uint32, tag = "1")]
    pub file: u32,
    /// The object's ETag, verbatim.
    #[prost(string, tag = "2")]
    pub etag: String,
}

/// Records that a cleanup step is done. It is not fenced: the steps are idempotent, so any node may report
/// one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct CompensationDone {
    /// The kind of step.
    #[prost(enumeration = "super::job::CompensationKind", tag = "1")]
    pub kind: i32,
    /// The gid or node id that the step applies to, or 0.
    #[prost(uint64, tag = "2")]
    pub id: u64,
    /// For a thaw: the group did not respond, and will thaw itself when the freeze's lease expires.
    #[prost(bool, tag = "3")]
    pub thaw_unconfirmed: bool,
}

/// Records the id that the migration store assigned to the job.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SetExternalId {
    /// The migration store's id for the job.
    #[prost(string, tag = "1")]
    pub external_id: String,
}

/// Adds an event to the job's timeline.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct AddEvent {
    /// A human-readable description.
    #[prost(string, tag = "1")]
    pub description: String,
}

/// Records that a group's worker has failed.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct GroupFailed {
    /// The group that the worker was assigned to.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The failure. The code `pin_lost` (the worker has lost its checkpoint), or `freeze_broken` after the
    /// freeze was verified, frees the group for another worker that can still read it. Any other failure ends
    /// the job.
    #[prost(message, optional, tag = "2")]
    pub failure: Option<JobFailure>,
}

/// One step of a restore into this cluster.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RestoreAction {
    /// The restore id. With `Abandon`, 0 selects the open restore.
    #[prost(fixed64, tag = "1")]
    pub restore: u64,
    /// The step to take.
    #[prost(enumeration = "RestoreStep", tag = "2")]
    pub step: i32,
    /// For `Open`, the URL of the dump.
    #[prost(string, tag = "3")]
    pub url: String,
    /// For `Open`, the id of the cluster that was dumped.
    #[prost(string, tag = "4")]
    pub source: String,
    /// For `Abandon`, a human-readable reason.
    #[prost(string, tag = "5")]
    pub reason: String,
    /// For `Publish` and `Abandon`, the config that `Open` returned. It identifies the attempt, because all
    /// attempts to restore one dump have the same restore id.
    #[prost(uint64, tag = "6")]
    pub config: u64,
    /// For `Open` of a continuous backup, the request and the base.
    #[prost(message, optional, boxed, tag = "7")]
    pub standby: Option<Box<super::Standby>>,
}

/// The steps of a restore.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RestoreStep {
    /// Starts the restore. Returns the config at which the groups restore.
    Open = 0,
    /// Makes the groups serve the imported rows, which have all been verified.
    Publish = 1,
    /// Makes the groups discard the imported rows.
    Abandon = 2,
}
