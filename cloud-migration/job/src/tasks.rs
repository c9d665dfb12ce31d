//! Derives the pending work from a job. The tasks depend only on replicated state, so a new job owner resumes
//! exactly where the previous one stopped.

use crate::job::{Compensation, CompensationKind, Job, JobGroup};
use crate::options::FreezeUntil;
use crate::state::JobState;

/// A step for the job's owner to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnerTask {
    /// Check the target, register the job with it if necessary, and enter `setup`.
    Start,
    /// Wait for all shard moves to finish, then pin the config.
    PinConfig,
    /// Make the group with this gid read-only.
    Freeze(u64),
    /// Verify that the group with this gid has been read-only ever since it acknowledged the freeze.
    VerifyFreeze(u64),
    /// Assign the group with this gid to a worker node, which dumps and uploads it.
    Assign(u64),
    /// Enter this state, whose prerequisites are met.
    Advance(JobState),
    /// Write the manifest, wait for the target to acknowledge it, and enter `done`.
    Finish,
    /// Run this cleanup step. It is never a `CleanNode`, which each node performs on its own.
    Compensate(Compensation),
}

/// Returns the tasks that the job's owner must perform now. They are independent and may run concurrently.
pub fn owner_tasks(job: &Job) -> Vec<OwnerTask> {
    let mut tasks: Vec<OwnerTask> = match job.state() {
        JobState::Init => vec![OwnerTask::Start],
        JobState::Setup => setup_tasks(job),
        JobState::Dump => dump_tasks(job),
        JobState::Upload => upload_tasks(job),
        JobState::Done | JobState::Error | JobState::Cancelled => Vec::new(),
    };
    let pending = job.compensations.iter().filter(|pending| pending.kind() != CompensationKind::CleanNode);
    tasks.extend(pending.cloned().map(OwnerTask::Compensate));
    tasks
}

fn setup_tasks(job: &Job) -> Vec<OwnerTask> {
    if job.freeze.is_none() {
        return vec![OwnerTask::PinConfig];
    }
    let unfrozen: Vec<OwnerTask> = job
        .groups
        .iter()
        .filter(|group| !group.is_frozen())
        .map(|group| OwnerTask::Freeze(group.gid))
        .collect();
    if !unfrozen.is_empty() {
        return unfrozen;
    }
    vec![OwnerTask::Advance(JobState::Dump)]
}

fn dump_tasks(job: &Job) -> Vec<OwnerTask> {
    // Reassign a group even if all its files were dumped. Its worker may have lost them, and they must be
    // dumped again now, before the freeze ends.
    let mut tasks = assignment_tasks(job, JobGroup::has_work);
    let totals = job.totals();
    let planned = job.groups.iter().all(|group| group.plan_complete);
    let pinned = job.groups.iter().all(JobGroup::is_pinned);
    let complete = tasks.is_empty() && pinned && planned && totals.files_dumped >= totals.files;
    let is_verification_due = match job.options.unwrap_or_default().freeze_until() {
        // Each checkpoint proves by itself that it has the frozen state, so this need not wait for them.
        FreezeUntil::Pinned => true,
        // Verify just before the freeze may end, to detect a thaw at any time during the dump.
        FreezeUntil::Dumped => complete,
        FreezeUntil::Done => false,
    };
    if is_verification_due {
        tasks.extend(verify_tasks(job));
    }
    if complete && tasks.is_empty() { vec![OwnerTask::Advance(JobState::Upload)] } else { tasks }
}

fn upload_tasks(job: &Job) -> Vec<OwnerTask> {
    let assign = assignment_tasks(job, |group| group.files_done < group.files_planned);
    let totals = job.totals();
    if !assign.is_empty() || totals.files_done < totals.files {
        return assign;
    }
    let verifications = verify_tasks(job);
    if verifications.is_empty() { vec![OwnerTask::Finish] } else { verifications }
}

fn verify_tasks(job: &Job) -> Vec<OwnerTask> {
    let unverified = job.groups.iter().filter(|group| !group.freeze_verified);
    unverified.map(|group| OwnerTask::VerifyFreeze(group.gid)).collect()
}

fn assignment_tasks(job: &Job, has_work: impl Fn(&JobGroup) -> bool) -> Vec<OwnerTask> {
    let idle = job.groups.iter().filter(|group| group.node == 0 && has_work(group));
    idle.map(|group| OwnerTask::Assign(group.gid)).collect()
}

/// Returns the groups that `node` must plan, dump or upload now.
pub fn assigned_groups(job: &Job, node: u64) -> impl Iterator<Item = &JobGroup> {
    let is_running = matches!(job.state(), JobState::Dump | JobState::Upload);
    let assigned = job.groups.iter().filter(move |group| is_running && group.node == node);
    assigned.filter(|group| group.has_work())
}

/// Returns whether nodes may delete their local files and checkpoints of `job`.
pub fn can_discard(job: &Job) -> bool {
    job.state().is_terminal() && !job.files_kept
}
