//! The job's commands in a compact form, and their application to the real job state machine.
//!
//! The real code has no switches for mutations. A guard is disabled by altering the state machine's input so
//! that the guard passes, or by altering its output afterwards.

use flotilla_cloud_migration::command::{
    Assign, Command, CompensationDone, Create, Empty, FileDone, FileDumped, FilePlan, FilesPlanned,
    GroupFailed, GroupFrozen, GroupRef, Kind, NodeRef, SetProgress,
};
use flotilla_cloud_migration::{
    CompensationKind, FileMeta, FreezeAck, Job, JobFailure, JobOptions, JobState, JobTarget,
};

use super::MigrationModel;
use super::job_store::{MemJobStore, gid};
use super::mutation::MigrationMutation;

/// A command for the job state machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct JobCommand {
    /// The job's id, or 0 for `Create`.
    pub job_id: u64,
    /// The fencing token: the job owner's epoch, a worker's assignment number, or 0 if the command needs
    /// none.
    pub epoch: u64,
    /// The operation.
    pub kind: JobCommandKind,
}

/// The operation of a [`JobCommand`]. A `usize` field is a group index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum JobCommandKind {
    /// Creates a job.
    Create,
    /// Cancels the job.
    Cancel,
    /// Makes a node the job's owner, with the next epoch.
    Claim,
    /// Ends the job owner's lease for this epoch.
    Release,
    /// Advances the job to this state.
    Advance(JobState),
    /// Pins the shard config and allocates the freeze id.
    PinConfig,
    /// Reports that a group is frozen at this write counter.
    Frozen(usize, u8),
    /// Reports that a group is still frozen at the counter that it acknowledged.
    FreezeVerified(usize),
    /// Fails the job.
    Fail,
    /// Assigns a group to a worker node: (group, node, previous assignment number).
    Assign(usize, u64, u32),
    /// Reports a group's complete file plan, which is a single file.
    Planned(usize),
    /// Reports that a group has been checkpointed, before its file plan is ready.
    Checkpointed(usize),
    /// Reports that a file has been dumped: (file index, write counter of its contents).
    Dumped(u32, u8),
    /// Reports that the file with this index has been uploaded.
    Uploaded(u32),
    /// Reports that a worker has no checkpoint of a group and cannot take one, because the freeze has ended.
    FreezeBroken(usize),
    /// Reports that a group has been thawed.
    Thawed(usize),
    /// Reports that the job's objects have been deleted from the object store.
    CleanedUp,
    /// Reports that this node has deleted its local checkpoints and files.
    Discarded(u64),
}

impl JobCommandKind {
    /// Returns whether the command is fenced by the job owner's epoch.
    pub fn is_from_owner(self) -> bool {
        use JobCommandKind::{Advance, Assign, Fail, FreezeVerified, Frozen, PinConfig, Release};
        matches!(self, Release | Advance(_) | PinConfig | Frozen(..) | FreezeVerified(_) | Fail | Assign(..))
    }
}

impl JobCommand {
    fn to_proto(self, job_store: &MemJobStore, model: &MigrationModel) -> Command {
        let freeze = job_store.jobs.get(&self.job_id).and_then(|job| job.freeze).unwrap_or_default().id;
        let kind = match self.kind {
            JobCommandKind::Create => Kind::Create(create_command(model)),
            JobCommandKind::Cancel => Kind::Cancel(Empty {}),
            JobCommandKind::Claim => Kind::Claim(NodeRef { node: 1 }),
            JobCommandKind::Release => Kind::Release(Empty {}),
            JobCommandKind::Advance(to) => {
                Kind::SetProgress(SetProgress { state: to.into(), ..SetProgress::default() })
            }
            JobCommandKind::PinConfig => Kind::PinConfig(Empty {}),
            JobCommandKind::Frozen(group, counter) => {
                let ack = FreezeAck { index: 1, term: 1, write_counter_sum: counter.into() };
                Kind::GroupFrozen(GroupFrozen { gid: gid(group), freeze, ack: Some(ack) })
            }
            JobCommandKind::FreezeVerified(group) => Kind::FreezeVerified(GroupRef { gid: gid(group) }),
            JobCommandKind::Fail => Kind::Fail(failure("timeout")),
            JobCommandKind::Assign(group, node, previous_assignment) => {
                Kind::Assign(Assign { gid: gid(group), node, previous_assignment })
            }
            JobCommandKind::Planned(group) => Kind::FilesPlanned(files_planned(group)),
            JobCommandKind::Checkpointed(group) => {
                Kind::FilesPlanned(FilesPlanned { gid: gid(group), ..FilesPlanned::default() })
            }
            JobCommandKind::Dumped(file, counter) => {
                Kind::FileDumped(FileDumped { file, meta: Some(dumped_file(counter)) })
            }
            JobCommandKind::Uploaded(file) => Kind::FileDone(FileDone { file, etag: "e".to_owned() }),
            JobCommandKind::FreezeBroken(group) => {
                Kind::GroupFailed(GroupFailed { gid: gid(group), failure: Some(failure("freeze_broken")) })
            }
            JobCommandKind::Thawed(group) => compensation_done(CompensationKind::Thaw, gid(group)),
            JobCommandKind::CleanedUp => compensation_done(CompensationKind::CleanStore, 0),
            JobCommandKind::Discarded(node) => compensation_done(CompensationKind::CleanNode, node),
        };
        Command { id: self.job_id, epoch: self.epoch, kind: Some(kind) }
    }
}

fn create_command(model: &MigrationModel) -> Create {
    let target = JobTarget { url: "s3://b".to_owned(), ..JobTarget::default() };
    let options = JobOptions { freeze_until: model.freeze_until.into(), ..JobOptions::default() };
    Create { target: Some(target), options: Some(options) }
}

fn files_planned(group: usize) -> FilesPlanned {
    let shard = u32::try_from(group).unwrap_or(0);
    let files = vec![FilePlan { shard, bytes: 1, ..FilePlan::default() }];
    FilesPlanned { gid: gid(group), offset: 0, files, last: true }
}

fn dumped_file(counter: u8) -> FileMeta {
    FileMeta { length: 1, rows: counter.into(), blake3: vec![counter; 32].into(), ..FileMeta::default() }
}

fn failure(code: &str) -> JobFailure {
    JobFailure { code: code.to_owned(), ..JobFailure::default() }
}

fn compensation_done(undo: CompensationKind, subject: u64) -> Kind {
    Kind::CompensationDone(CompensationDone { kind: undo.into(), id: subject, thaw_unconfirmed: false })
}

impl MigrationModel {
    /// Applies `command` and returns the new store, or `None` if the command is refused or changes nothing.
    pub(super) fn apply_command(&self, last: &MemJobStore, command: JobCommand) -> Option<MemJobStore> {
        let mut next = last.clone();
        let mut command = command;
        if !self.mutate_input(&mut next, &mut command) {
            return None;
        }
        let proto = command.to_proto(&next, self);
        if flotilla_cloud_migration::apply(&mut next, &proto, 1).is_err() {
            assert!(
                !self.mutations.is_empty() || next == *last,
                "a refused command changed the store: {command:?}"
            );
            return None;
        }
        self.mutate_output(last, &mut next, command);
        next.clear_informational_fields();
        (next != *last).then_some(next)
    }

    /// Alters the store or the command so that the guard disabled by a mutation passes. Returns false if the
    /// command must be dropped instead.
    fn mutate_input(&self, job_store: &mut MemJobStore, command: &mut JobCommand) -> bool {
        if command.kind == JobCommandKind::Create && self.has_mutation(MigrationMutation::ConcurrentJobs) {
            job_store.jobs.clear();
        }
        let Some(job) = job_store.jobs.get_mut(&command.job_id) else { return true };
        if job.state().is_terminal() && command.kind == JobCommandKind::Claim {
            return !self.has_mutation(MigrationMutation::TerminalJobNotClaimed);
        }
        let is_terminal_step = matches!(
            command.kind,
            JobCommandKind::Cancel | JobCommandKind::Fail | JobCommandKind::Advance(JobState::Done)
        );
        if is_terminal_step
            && job.state().is_terminal()
            && self.has_mutation(MigrationMutation::TerminalOverwritten)
        {
            job.set_state(JobState::Upload);
        }
        if let (JobCommandKind::Advance(to), true) =
            (command.kind, self.has_mutation(MigrationMutation::StateNotCompared))
        {
            job.set_state(JobState::try_from(to as i32 - 1).unwrap_or(JobState::Init));
        }
        if command.kind == JobCommandKind::Advance(JobState::Dump)
            && self.has_mutation(MigrationMutation::BarrierNotAwaited)
        {
            for group in &mut job.groups {
                group.ack.get_or_insert(FreezeAck::default());
            }
        }
        if matches!(command.kind, JobCommandKind::Advance(_))
            && self.has_mutation(MigrationMutation::FreezeNotVerified)
        {
            job.groups.iter_mut().for_each(|group| group.freeze_verified = true);
        }
        if command.kind.is_from_owner() && self.has_mutation(MigrationMutation::EpochNotCompared) {
            command.epoch = job.epoch();
        }
        true
    }

    /// Alters the resulting store to match the output of the mutated state machine, and undoes temporary
    /// changes made by `mutate_input`.
    fn mutate_output(&self, last: &MemJobStore, next: &mut MemJobStore, command: JobCommand) {
        if command.kind == JobCommandKind::Create && self.has_mutation(MigrationMutation::ConcurrentJobs) {
            next.jobs.extend(last.jobs.clone());
        }
        let forgets_thaw = command.kind == JobCommandKind::Fail
            && self.has_mutation(MigrationMutation::ErrorForgetsThaw)
            || command.kind == JobCommandKind::Cancel
                && self.has_mutation(MigrationMutation::CancelForgetsThaw);
        let Some(job) = next.jobs.get_mut(&command.job_id) else { return };
        if forgets_thaw {
            job.compensations.retain(|compensation| compensation.kind() != CompensationKind::Thaw);
        }
        if command.kind == JobCommandKind::Advance(JobState::Dump)
            && self.has_mutation(MigrationMutation::BarrierNotAwaited)
        {
            for group in &mut job.groups {
                group.ack = group.ack.filter(|ack| ack.index > 0);
            }
        }
    }
}

/// Returns whether `command` may have an effect now or later. Other commands can be dropped from the network
/// without losing any behaviour, which keeps the state space small.
pub(super) fn can_still_apply(job: &Job, job_store: &MemJobStore, command: JobCommand) -> bool {
    let group = |group: usize| job.group(gid(group)).cloned().unwrap_or_default();
    let is_assigned = |group_index: usize| u64::from(group(group_index).assignment) <= command.epoch;
    let file = |index: u32| job_store.files.get(&(command.job_id, index));
    match command.kind {
        JobCommandKind::Thawed(group) => job.has_compensation(CompensationKind::Thaw, gid(group)),
        JobCommandKind::CleanedUp => job.has_compensation(CompensationKind::CleanStore, 0),
        JobCommandKind::Discarded(node) => job.has_compensation(CompensationKind::CleanNode, node),
        JobCommandKind::Release => command.epoch >= job.epoch() && job.has_pending_work(),
        _ if job.state().is_terminal() => false,
        command_kind if command_kind.is_from_owner() && command.epoch < job.epoch() => false,
        JobCommandKind::Advance(to) => job.state() < to,
        JobCommandKind::PinConfig => job.freeze.is_none(),
        JobCommandKind::Frozen(group_index, _) => group(group_index).ack.is_none(),
        JobCommandKind::FreezeVerified(group_index) => !group(group_index).freeze_verified,
        JobCommandKind::Assign(group_index, _, previous_assignment) => {
            group(group_index).assignment <= previous_assignment
        }
        JobCommandKind::Planned(group_index) => is_assigned(group_index) && !group(group_index).plan_complete,
        JobCommandKind::Checkpointed(group_index) => {
            is_assigned(group_index) && !group(group_index).is_pinned()
        }
        JobCommandKind::FreezeBroken(group_index) => is_assigned(group_index),
        JobCommandKind::Dumped(index, _) => file(index).is_none_or(|file| file.meta.is_none()),
        JobCommandKind::Uploaded(index) => file(index).is_none_or(|file| file.etag.is_empty()),
        _ => true,
    }
}
