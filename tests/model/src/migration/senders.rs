//! The messages that owners and workers send in each state.
//!
//! Apart from the workers' checkpoints, senders have no state of their own. Their messages are derived from
//! the job, the groups and the object store.

use flotilla_cloud_migration::tasks::{self, OwnerTask};
use flotilla_cloud_migration::{CompensationKind, FreezeUntil, Job, JobGroup, JobState};

use super::MigrationModel;
use super::command::{JobCommand, JobCommandKind};
use super::group::GroupState;
use super::job_store::{gid, group_index_of};
use super::mutation::MigrationMutation;
use super::state::{Message, MigrationState};

impl MigrationModel {
    /// Returns every message that a live owner or a worker could send in `state`. All are sent at once:
    /// sending one later is equivalent to the network delaying it.
    pub(super) fn outgoing_messages(&self, state: &MigrationState) -> Vec<Message> {
        let mut messages = Vec::new();
        for job in state.job_store.jobs.values() {
            if job.epoch() > 0 && !state.crashed.contains(&job.id) {
                self.push_owner_messages(state, job, &mut messages);
            }
            self.push_node_messages(state, job, &mut messages);
        }
        messages
    }

    fn push_owner_messages(&self, state: &MigrationState, job: &Job, messages: &mut Vec<Message>) {
        let command = |kind| Message::Command(JobCommand { job_id: job.id, epoch: job.epoch(), kind });
        for task in self.tasks(job) {
            match task {
                OwnerTask::Start => messages.push(command(JobCommandKind::Advance(JobState::Setup))),
                OwnerTask::PinConfig => messages.push(command(JobCommandKind::PinConfig)),
                OwnerTask::Freeze(gid) => {
                    let group_index = group_index_of(gid);
                    let freeze = freeze_id(job);
                    messages.push(Message::Freeze(group_index, freeze));
                    let frozen_counter = state.groups[group_index].frozen_counter(freeze);
                    messages.extend(
                        frozen_counter.map(|counter| command(JobCommandKind::Frozen(group_index, counter))),
                    );
                    // The freeze expired or was thawed, so the group refuses it from now on and the job owner
                    // times out.
                    let can_never_freeze =
                        frozen_counter.is_none() && state.groups[group_index].thawed_up_to >= freeze;
                    messages.extend(can_never_freeze.then(|| command(JobCommandKind::Fail)));
                }
                OwnerTask::VerifyFreeze(gid) => {
                    let group_index = group_index_of(gid);
                    let is_intact = is_freeze_intact(job, &state.groups[group_index], group_index);
                    messages.push(command(if is_intact {
                        JobCommandKind::FreezeVerified(group_index)
                    } else {
                        JobCommandKind::Fail
                    }));
                }
                OwnerTask::Assign(gid) => {
                    let group = job.group(gid).cloned().unwrap_or_default();
                    let assign =
                        |node| command(JobCommandKind::Assign(group_index_of(gid), node, group.assignment));
                    messages.extend(group.readers().map(assign));
                }
                OwnerTask::Advance(job_state) => messages.push(command(JobCommandKind::Advance(job_state))),
                OwnerTask::Finish => self.push_finish_messages(state, job, messages),
                OwnerTask::Compensate(compensation) => match compensation.kind() {
                    CompensationKind::Thaw => {
                        self.push_thaw_messages(state, job, group_index_of(compensation.id), messages)
                    }
                    CompensationKind::CleanStore if state.cleaned_up.contains(&job.id) => {
                        messages.push(command(JobCommandKind::CleanedUp))
                    }
                    CompensationKind::CleanStore => messages.push(Message::CleanUp(job.id)),
                    CompensationKind::CleanNode => {}
                },
            }
        }
        if self.allow_failure && !job.state().is_terminal() {
            messages.push(command(JobCommandKind::Fail));
        }
        // Any node may release a lease that it has not seen renewed. The last owner within the bounds keeps
        // its lease, so that the job can finish.
        if job.epoch() < self.epochs {
            messages.push(command(JobCommandKind::Release));
        }
    }

    /// Returns the job owner's tasks from the real code, adjusted for the mutations that skip a step.
    fn tasks(&self, job: &Job) -> Vec<OwnerTask> {
        let mut tasks = tasks::owner_tasks(job);
        let totals = job.totals();
        let planned = job.groups.iter().all(|group| group.plan_complete);
        match job.state() {
            JobState::Setup
                if job.freeze.is_some() && self.has_mutation(MigrationMutation::BarrierNotAwaited) =>
            {
                tasks.push(OwnerTask::Advance(JobState::Dump));
            }
            JobState::Dump if planned && self.has_mutation(MigrationMutation::FreezeNotVerified) => {
                tasks.retain(|task| !matches!(task, OwnerTask::VerifyFreeze(_)));
                tasks.extend(
                    (totals.files_dumped == totals.files).then_some(OwnerTask::Advance(JobState::Upload)),
                );
            }
            _ => {}
        }
        tasks
    }

    fn push_finish_messages(&self, state: &MigrationState, job: &Job, messages: &mut Vec<Message>) {
        let dumped_counters =
            [state.job_store.dumped_counter(job.id, 0), state.job_store.dumped_counter(job.id, 1)];
        if let [Some(first), Some(second)] = dumped_counters {
            messages.push(Message::Manifest(job.id, [first, second]));
        }
        if state.manifests.contains_key(&job.id) {
            let kind = JobCommandKind::Advance(JobState::Done);
            messages.push(Message::Command(JobCommand { job_id: job.id, epoch: job.epoch(), kind }));
        }
    }

    fn push_thaw_messages(
        &self,
        state: &MigrationState,
        job: &Job,
        group_index: usize,
        messages: &mut Vec<Message>,
    ) {
        let freeze = freeze_id(job);
        messages.push(Message::Thaw(group_index, freeze));
        let acked =
            state.groups[group_index].thawed_up_to >= freeze && !state.groups[group_index].has_freeze(freeze);
        if acked || self.has_mutation(MigrationMutation::ThawCompletedWithoutAck) {
            messages.push(Message::Command(JobCommand {
                job_id: job.id,
                epoch: 0,
                kind: JobCommandKind::Thawed(group_index),
            }));
        }
    }

    fn push_node_messages(&self, state: &MigrationState, job: &Job, messages: &mut Vec<Message>) {
        for node in 1..=self.first_group_replicas {
            for group in tasks::assigned_groups(job, node) {
                self.push_worker_messages(state, job, group, messages);
            }
            if tasks::can_discard(job) && job.has_compensation(CompensationKind::CleanNode, node) {
                let kind = JobCommandKind::Discarded(node);
                messages.push(Message::Command(JobCommand { job_id: job.id, epoch: 0, kind }));
            }
        }
    }

    /// Adds the reports of the worker that is assigned to `group`.
    fn push_worker_messages(
        &self,
        state: &MigrationState,
        job: &Job,
        group: &JobGroup,
        messages: &mut Vec<Message>,
    ) {
        let group_index = group_index_of(group.gid);
        let command =
            |kind| Message::Command(JobCommand { job_id: job.id, epoch: group.assignment.into(), kind });
        let checkpoint_counter =
            state.checkpoint(job.id, group_index, group.node).and_then(|checkpoint| checkpoint.counter);
        let Some(checkpoint_counter) = checkpoint_counter else {
            // Taking the checkpoint is a separate step. The worker reports a failure once that is impossible.
            let is_broken = !is_freeze_intact(job, &state.groups[group_index], group_index);
            messages.extend(is_broken.then(|| command(JobCommandKind::FreezeBroken(group_index))));
            return;
        };
        messages.extend(
            (self.freeze_until == FreezeUntil::Pinned)
                .then(|| command(JobCommandKind::Checkpointed(group_index))),
        );
        messages.push(command(JobCommandKind::Planned(group_index)));
        let Some(file) = state.job_store.file_of(job.id, group_index) else { return };
        let counter = if self.has_mutation(MigrationMutation::DumpReadsLiveState) {
            state.groups[group_index].counter
        } else {
            checkpoint_counter
        };
        messages.push(command(JobCommandKind::Dumped(file.index, counter)));
        if job.state() == JobState::Upload {
            messages.push(command(JobCommandKind::Uploaded(file.index)));
        }
    }

    /// Returns whether `node` may checkpoint a group now. The assigned worker may, and with
    /// `FreezeUntil::Pinned` so may every replica of the group.
    pub(super) fn can_checkpoint(
        &self,
        state: &MigrationState,
        job: &Job,
        group_index: usize,
        node: u64,
    ) -> bool {
        let group = job.group(gid(group_index)).cloned().unwrap_or_default();
        let is_required =
            group.node == node || (self.freeze_until == FreezeUntil::Pinned && group.ack.is_some());
        let is_intact = is_freeze_intact(job, &state.groups[group_index], group_index)
            || self.has_mutation(MigrationMutation::CheckpointUnchecked);
        is_required && group.nodes.contains(&node) && is_intact && !job.state().is_terminal()
    }
}

/// Returns the job's freeze id, or 0 if none has been allocated yet.
pub(super) fn freeze_id(job: &Job) -> u64 {
    job.freeze.unwrap_or_default().id
}

/// Returns whether the group is still frozen for `job` at the write counter that it acknowledged.
pub(super) fn is_freeze_intact(job: &Job, group: &GroupState, group_index: usize) -> bool {
    let ack = job.group(gid(group_index)).and_then(|group| group.ack);
    let counter = ack.and_then(|ack| u8::try_from(ack.write_counter_sum).ok());
    counter.is_some() && group.frozen_counter(freeze_id(job)) == counter
}
