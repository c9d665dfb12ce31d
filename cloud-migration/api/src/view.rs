//! A record as people see it: one shape for JSON everywhere. What it leaves out is bulk; there are no secrets to leave out.

use serde::Serialize;

use crate::job::{CompensationKind, Job, JobFailure};

/// A record for people.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)] // The fields are named as in the record, which documents them.
pub struct JobView {
    pub id: u64,
    pub external_id: String,
    pub attempt: u32,
    pub retry_of: Option<u64>,
    pub files_of: Option<u64>,
    pub files_kept: bool,
    pub state: &'static str,
    pub progress: u32,
    pub detail: String,
    pub target: String,
    pub freeze_until: &'static str,
    pub owner: Option<OwnerView>,
    pub freeze: Option<FreezeView>,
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

/// Who drives it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct OwnerView {
    pub node: u64,
    pub epoch: u64,
    pub leased: bool,
}

/// The freeze, with the window in which writes were refused.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct FreezeView {
    pub id: u64,
    pub config: u64,
    /// From the pin to the last acknowledgement; none: not all have acknowledged.
    pub barrier_ms: Option<u64>,
    /// From the pin to the last thaw; none: some group may still be read-only.
    pub read_only_ms: Option<u64>,
}

/// A group.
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

/// Why it ended in error.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct FailureView {
    pub code: String,
    pub phase: &'static str,
    pub message: String,
    pub retryable: bool,
}

/// Something that happened.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct EventView {
    pub at: u64,
    pub description: String,
}

impl JobView {
    /// The view of a record.
    pub fn from_job(job: &Job) -> Self {
        let totals = job.totals();
        let options = job.options.clone().unwrap_or_default();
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
    let (barrier_ms, read_only_ms) = (since(freeze.complete_ms), since(freeze.thawed_ms));
    Some(FreezeView { id: freeze.id, config: freeze.config, barrier_ms, read_only_ms })
}

fn group_view(group_view: &crate::job::JobGroup) -> GroupView {
    let ack = group_view.ack.unwrap_or_default();
    GroupView {
        gid: group_view.gid,
        node: group_view.node,
        frozen: group_view.is_frozen(),
        frozen_index: ack.index,
        frozen_term: ack.term,
        freeze_verified: group_view.freeze_verified,
        files: group_view.files_planned,
        files_dumped: group_view.files_dumped,
        files_done: group_view.files_done,
    }
}

fn failure_view(failure_view: &JobFailure) -> FailureView {
    FailureView {
        code: failure_view.code.clone(),
        phase: failure_view.phase().name(),
        message: failure_view.message.clone(),
        retryable: failure_view.retryable,
    }
}

/// What is still to be undone, in words.
pub fn describe_pending_cleanup(job: &Job) -> Vec<String> {
    let describe = |compensation: &crate::job::Compensation| match compensation.undo() {
        CompensationKind::Thaw => format!("thaw group {}", compensation.id),
        CompensationKind::CleanNode => format!("node {} removes its local files", compensation.id),
        CompensationKind::CleanStore => "tidy up at the object store".to_owned(),
    };
    job.compensations.iter().map(describe).collect()
}
