//! The JSON representation of a job, shared by the CLI and the HTTP API. It omits internal details.

use serde::Serialize;

use super::job::{CompensationKind, Job, JobFailure};

/// The JSON representation of a [`Job`].
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)] // `Job` documents the corresponding fields.
pub struct JobView {
    pub id: u64,
    pub external_id: String,
    pub attempt: u32,
    pub retry_of: Option<u64>,
    /// [`Job::reuses_dump_of`], or `None` if the job dumps its own files.
    pub files_of: Option<u64>,
    pub files_kept: bool,
    pub state: &'static str,
    pub progress: u32,
    pub detail: String,
    pub target: String,
    /// The id of the encryption key, or empty if the dump is not encrypted.
    pub key_id: String,
    pub freeze_until: &'static str,
    pub owner: Option<OwnerView>,
    pub freeze: Option<FreezeView>,
    /// [`Job::pauses_moves`].
    pub paused: bool,
    pub groups: Vec<GroupView>,
    pub files: u32,
    pub files_dumped: u32,
    pub files_done: u32,
    pub bytes_planned: u64,
    pub bytes_dumped: u64,
    pub bytes_files: u64,
    pub bytes_uploaded: u64,
    pub rows: u64,
    pub cleanup_pending: Vec<String>,
    pub error: Option<FailureView>,
    pub created_at: u64,
    pub updated_at: u64,
    pub timeline: Vec<EventView>,
}

/// The job's owner.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct OwnerView {
    pub node: u64,
    pub epoch: u64,
    pub leased: bool,
}

/// The job's freeze, with the duration of the write outage.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct FreezeView {
    pub id: u64,
    pub config: u64,
    /// The time from pinning the config to the last group's acknowledgement, or `None` until then.
    pub barrier_ms: Option<u64>,
    /// The time from pinning the config to the last thaw, or `None` while a group may still be read-only.
    pub read_only_ms: Option<u64>,
}

/// The progress of one group.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct GroupView {
    pub gid: u64,
    pub node: u64,
    pub frozen: bool,
    pub frozen_index: u64,
    pub frozen_term: u64,
    pub freeze_verified: bool,
    pub files: u32,
    pub files_dumped: u32,
    pub files_done: u32,
}

/// The reason why the job failed.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct FailureView {
    pub code: String,
    pub phase: &'static str,
    pub message: String,
    pub retryable: bool,
}

/// An entry in the job's timeline.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct EventView {
    pub at: u64,
    pub description: String,
}

impl JobView {
    /// Returns the view of `job`.
    pub fn from_job(job: &Job) -> Self {
        let totals = job.totals();
        let options = job.options.unwrap_or_default();
        Self {
            id: job.id,
            external_id: job.external_id.clone(),
            attempt: job.attempt,
            retry_of: (job.retry_of > 0).then_some(job.retry_of),
            files_of: (job.reuses_dump_of > 0).then_some(job.reuses_dump_of),
            files_kept: job.files_kept,
            state: job.state().name(),
            progress: job.progress,
            detail: job.detail.clone(),
            key_id: job.target.as_ref().map(|target| target.key_id.clone()).unwrap_or_default(),
            target: job.target.as_ref().map(|target| target.url.clone()).unwrap_or_default(),
            freeze_until: options.freeze_until().name(),
            owner: owner_view(job),
            freeze: freeze_view(job),
            paused: job.pauses_moves,
            groups: job.groups.iter().map(group_view).collect(),
            files: totals.files,
            files_dumped: totals.files_dumped,
            files_done: totals.files_done,
            bytes_planned: totals.bytes_planned,
            bytes_dumped: totals.bytes_dumped,
            bytes_files: totals.bytes_files,
            bytes_uploaded: totals.bytes_uploaded,
            rows: totals.rows,
            cleanup_pending: describe_pending_cleanup(job),
            error: job.error.as_ref().map(failure_view),
            created_at: job.created_ms,
            updated_at: job.updated_ms,
            timeline: job
                .timeline
                .iter()
                .map(|event| EventView { at: event.at_ms, description: event.description.clone() })
                .collect(),
        }
    }
}

fn owner_view(job: &Job) -> Option<OwnerView> {
    let owner = job.owner?;
    Some(OwnerView { node: owner.node, epoch: owner.epoch, leased: owner.leased })
}

fn freeze_view(job: &Job) -> Option<FreezeView> {
    let freeze = job.freeze?;
    let since = |at_ms: u64| (at_ms > 0).then(|| at_ms.saturating_sub(freeze.started_ms));
    let barrier_ms = since(freeze.complete_ms);
    let read_only_ms = since(freeze.thawed_ms);
    Some(FreezeView { id: freeze.id, config: freeze.config, barrier_ms, read_only_ms })
}

fn group_view(group: &super::job::JobGroup) -> GroupView {
    let ack = group.ack.unwrap_or_default();
    GroupView {
        gid: group.gid,
        node: group.node,
        frozen: group.is_frozen(),
        frozen_index: ack.index,
        frozen_term: ack.term,
        freeze_verified: group.freeze_verified,
        files: group.files_planned,
        files_dumped: group.files_dumped,
        files_done: group.files_done,
    }
}

fn failure_view(failure: &JobFailure) -> FailureView {
    FailureView {
        code: failure.code.clone(),
        phase: failure.phase().name(),
        message: failure.message.clone(),
        retryable: failure.retryable,
    }
}

/// Returns a human-readable description of each pending cleanup step.
pub fn describe_pending_cleanup(job: &Job) -> Vec<String> {
    let describe = |compensation: &super::job::Compensation| match compensation.kind() {
        CompensationKind::Thaw => format!("thaw group {}", compensation.id),
        CompensationKind::CleanNode => format!("delete local files on node {}", compensation.id),
        CompensationKind::CleanStore => "clean up the object store".to_owned(),
    };
    job.compensations.iter().map(describe).collect()
}
