//! What a record calls for. Nothing else says what an owner does next, so the next owner finds the same.

use crate::job::{Compensation, CompensationKind, Job, JobGroup};
use crate::options::FreezeUntil;
use crate::state::JobState;

/// One piece of an owner's work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnerTask {
    /// Look at the target, make a name there, and begin.
    Start,
    /// Wait until every move ended, and pin the configuration.
    PinConfig,
    /// Make this group read-only.
    Freeze(u64),
    /// See that this group was read-only without a break.
    VerifyFreeze(u64),
    /// Give this group to a node that dumps and sends it.
    Assign(u64),
    /// On to this state: everything that it builds on is there.
    Advance(JobState),
    /// Write the manifest, have the target acknowledge it, and be done.
    Finish,
    /// Undo this. (What nodes remove locally they find by themselves.)
    Compensate(Compensation),
}

/// What the owner of this record has to do now. Tasks are independent of each other.
pub fn owner_tasks(job: &Job) -> Vec<OwnerTask> {
    let mut tasks: Vec<OwnerTask> = match job.state() {
        JobState::Init => vec![OwnerTask::Start],
        JobState::Setup => setup_tasks(job),
        JobState::Dump => dump_tasks(job),
        JobState::Upload => upload_tasks(job),
        JobState::Done | JobState::Error | JobState::Cancelled => Vec::new(),
    };
    let pending = job.compensations.iter().filter(|pending| pending.undo() != CompensationKind::CleanNode);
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
    // Also where all files were made: who made them may have lost them, and they can be made again only now.
    let assign = assignment_tasks(job, JobGroup::has_work);
    let totals = job.totals();
    let planned = job.groups.iter().all(|group| group.plan_complete);
    if !assign.is_empty() || !job.groups.iter().all(JobGroup::is_pinned) {
        return assign;
    }
    let freeze_until = job.options.as_ref().map_or(FreezeUntil::Dumped, |options| options.freeze_until());
    let complete = planned && totals.files_dumped >= totals.files;
    // The proof is taken right before the freeze may end, so that a thaw in the middle is seen.
    let due = freeze_until == FreezeUntil::Pinned || (freeze_until == FreezeUntil::Dumped && complete);
    let proofs = if due { verify_tasks(job) } else { Vec::new() };
    if !complete {
        return proofs;
    }
    if proofs.is_empty() { vec![OwnerTask::Advance(JobState::Upload)] } else { proofs }
}

fn upload_tasks(job: &Job) -> Vec<OwnerTask> {
    let assign = assignment_tasks(job, |group| group.files_done < group.files_planned);
    let totals = job.totals();
    if !assign.is_empty() || totals.files_done < totals.files {
        return assign;
    }
    let proofs = verify_tasks(job);
    if proofs.is_empty() { vec![OwnerTask::Finish] } else { proofs }
}

fn verify_tasks(job: &Job) -> Vec<OwnerTask> {
    let unproven = job.groups.iter().filter(|group| !group.freeze_verified);
    unproven.map(|group| OwnerTask::VerifyFreeze(group.gid)).collect()
}

fn assignment_tasks(job: &Job, has_work: impl Fn(&JobGroup) -> bool) -> Vec<OwnerTask> {
    let idle = job.groups.iter().filter(|group| group.node == 0 && has_work(group));
    idle.map(|group| OwnerTask::Assign(group.gid)).collect()
}

/// The groups that a node is to plan, dump or send now.
pub fn assigned_groups(job: &Job, node: u64) -> impl Iterator<Item = &JobGroup> {
    let is_running = matches!(job.state(), JobState::Dump | JobState::Upload);
    let assigned = job.groups.iter().filter(move |group| is_running && group.node == node);
    assigned.filter(|group| group.has_work())
}

/// Whether a node may remove what it holds of this migration: nobody will ask for it again.
pub fn can_discard(job: &Job) -> bool {
    job.state().is_terminal() && !job.files_kept
}
