//! The [`Model`] implementation: the enabled steps and their effects.

use flotilla_cloud_migration::Job;

use super::command::{JobCommand, JobCommandKind, can_still_apply};
use super::group::id_bit;
use super::mutation::MigrationMutation;
use super::properties;
use super::state::{Checkpoint, Message, MigrationState};
use super::{GROUPS, MigrationModel};
use crate::search::{Model, Property};

/// A transition of the model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MigrationStep {
    /// A user creates a job.
    Start,
    /// A user cancels this job.
    Cancel(u64),
    /// A node claims this job.
    Claim(u64),
    /// The owner of this job crashes.
    Crash(u64),
    /// This group admits a client write.
    AdmitWrite(usize),
    /// This group applies or refuses an admitted write.
    ApplyWrite(usize),
    /// The lease of a freeze expires: (group, freeze id).
    ExpireFreeze(usize, u64),
    /// A node checkpoints a group: (job id, group, node).
    TakeCheckpoint(u64, usize, u64),
    /// A node loses its checkpoint: (job id, group, node).
    LoseCheckpoint(u64, usize, u64),
    /// The network delivers a message.
    Deliver(Message),
}

impl Model for MigrationModel {
    type State = MigrationState;
    type Step = MigrationStep;

    fn initial_state(&self) -> MigrationState {
        MigrationState::initial(self)
    }

    fn steps(&self, state: &MigrationState) -> Vec<MigrationStep> {
        let mut steps = Vec::new();
        for group in 0..GROUPS {
            steps.extend([MigrationStep::AdmitWrite(group), MigrationStep::ApplyWrite(group)]);
            if self.allow_lease_expiry {
                steps.extend(
                    (1..=state.job_store.last_freeze_id)
                        .map(|freeze| MigrationStep::ExpireFreeze(group, freeze)),
                );
            }
        }
        if state.job_store.last_job_id < self.jobs {
            steps.push(MigrationStep::Start);
        }
        for (id, job) in &state.job_store.jobs {
            self.push_job_steps(*id, job, state, &mut steps);
        }
        steps.extend(state.in_flight.iter().copied().map(MigrationStep::Deliver));
        steps
    }

    fn next_state(&self, last: &MigrationState, step: &MigrationStep) -> Option<MigrationState> {
        let mut next = self.apply_step(last, step)?;
        next.update_oracle(last);
        let outgoing = self.outgoing_messages(&next);
        next.in_flight.extend(outgoing);
        if self.mutations.is_empty() {
            let MigrationState { job_store, groups, manifests, cleaned_up, .. } = &next;
            let has_effect = |message: &Message| match *message {
                Message::Command(command) => job_store
                    .jobs
                    .get(&command.job_id)
                    .is_some_and(|job| can_still_apply(job, job_store, command)),
                Message::Freeze(group, freeze) => groups[group].thawed_up_to < freeze,
                Message::Thaw(group, freeze) => {
                    groups[group].thawed_up_to < freeze || groups[group].has_freeze(freeze)
                }
                Message::Manifest(job_id, _) => {
                    !manifests.contains_key(&job_id)
                        && job_store.jobs.get(&job_id).is_some_and(|job| !job.state().is_terminal())
                }
                Message::CleanUp(job_id) => !cleaned_up.contains(&job_id),
            };
            next.in_flight = next.in_flight.iter().filter(|message| has_effect(message)).copied().collect();
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl MigrationModel {
    fn push_job_steps(&self, id: u64, job: &Job, state: &MigrationState, steps: &mut Vec<MigrationStep>) {
        if self.allow_cancel
            && (!job.state().is_terminal() || self.has_mutation(MigrationMutation::TerminalOverwritten))
        {
            steps.push(MigrationStep::Cancel(id));
        }
        steps.extend([MigrationStep::Claim(id), MigrationStep::Crash(id)]);
        for (group, node) in
            (0..GROUPS).flat_map(|group| (1..=self.first_group_replicas).map(move |node| (group, node)))
        {
            match state.checkpoint(id, group, node) {
                Some(Checkpoint { counter: Some(_), lost: false })
                    if self.first_group_replicas > 1 && group == 0 =>
                {
                    steps.push(MigrationStep::LoseCheckpoint(id, group, node));
                }
                Some(Checkpoint { counter: Some(_), .. }) => {}
                _ => steps.push(MigrationStep::TakeCheckpoint(id, group, node)),
            }
        }
    }

    /// Returns the state after `step`, or `None` if the step has no effect.
    fn apply_step(&self, last: &MigrationState, step: &MigrationStep) -> Option<MigrationState> {
        if let MigrationStep::Deliver(message) = *step {
            return self.deliver(last, message);
        }
        let command = |job_id, kind| JobCommand { job_id, epoch: 0, kind };
        let mut next = last.clone();
        match *step {
            MigrationStep::Start => {
                next.job_store =
                    self.apply_command(&last.job_store, command(0, JobCommandKind::Create))?.into()
            }
            MigrationStep::Cancel(job_id) => {
                next.job_store =
                    self.apply_command(&last.job_store, command(job_id, JobCommandKind::Cancel))?.into()
            }
            MigrationStep::Claim(job_id) => {
                (last.job_store.jobs.get(&job_id)?.epoch() < self.epochs).then_some(())?;
                next.job_store =
                    self.apply_command(&last.job_store, command(job_id, JobCommandKind::Claim))?.into();
                next.crashed.remove(&job_id);
            }
            MigrationStep::Crash(job_id) => {
                // The last owner within the bounds never crashes, so that the job can finish.
                let epoch = last.job_store.jobs.get(&job_id)?.epoch();
                ((1..self.epochs).contains(&epoch) && next.crashed.insert(job_id)).then_some(())?;
            }
            MigrationStep::AdmitWrite(group) => next.groups[group] = self.admit_write(&last.groups[group])?,
            MigrationStep::ApplyWrite(group) => next.groups[group] = self.apply_write(&last.groups[group])?,
            MigrationStep::ExpireFreeze(group, freeze) => {
                last.groups[group].has_freeze(freeze).then_some(())?;
                return self.deliver_thaw(last, group, freeze);
            }
            MigrationStep::TakeCheckpoint(job_id, group, node) => {
                let job = last.job_store.jobs.get(&job_id)?;
                self.can_checkpoint(last, job, group, node).then_some(())?;
                next.take_checkpoint(job, group, node);
            }
            MigrationStep::LoseCheckpoint(job_id, group, node) => {
                next.checkpoints.insert((job_id, group, node), Checkpoint { counter: None, lost: true });
            }
            MigrationStep::Deliver(_) => return None,
        }
        Some(next)
    }

    fn deliver(&self, last: &MigrationState, message: Message) -> Option<MigrationState> {
        if let Message::Command(command) = message {
            let epoch = last.job_store.jobs.get(&command.job_id)?.epoch();
            let mut next = MigrationState {
                job_store: self.apply_command(&last.job_store, command)?.into(),
                ..last.clone()
            };
            next.oracle.stale_write |= command.kind.is_from_owner() && command.epoch != epoch;
            return Some(next);
        }
        let mut next = last.clone();
        match message {
            Message::Command(_) => return None,
            Message::Freeze(group, freeze) => {
                next.groups[group] = self.freeze(&last.groups[group], freeze)?;
            }
            Message::Thaw(group, freeze) => return self.deliver_thaw(last, group, freeze),
            Message::CleanUp(job_id) => {
                next.cleaned_up.insert(job_id).then_some(())?;
                if !self.has_mutation(MigrationMutation::ManifestNotDeleted) {
                    next.manifests.remove(&job_id);
                }
            }
            Message::Manifest(job_id, counters) => {
                (!last.job_store.jobs.get(&job_id)?.state().is_terminal()).then_some(())?;
                next.manifests.insert(job_id, counters).is_none().then_some(())?;
            }
        }
        Some(next)
    }

    fn deliver_thaw(&self, last: &MigrationState, group: usize, freeze: u64) -> Option<MigrationState> {
        let mut next = last.clone();
        next.groups[group] = self.thaw(&last.groups[group], freeze)?;
        next.oracle.thawed[group] |= id_bit(freeze);
        next.oracle.foreign_thaw |=
            last.groups[group].active_freezes & !next.groups[group].active_freezes & !id_bit(freeze) != 0;
        Some(next)
    }

    /// Returns whether `step` is retried until it succeeds. That holds for claims, checkpoints, the release
    /// of a crashed owner's lease, and the messages that a live owner or worker is still sending.
    fn is_retried(&self, state: &MigrationState, step: &MigrationStep, outgoing: &[Message]) -> bool {
        match *step {
            MigrationStep::Claim(_) | MigrationStep::TakeCheckpoint(..) => true,
            MigrationStep::Deliver(Message::Command(JobCommand {
                job_id,
                kind: JobCommandKind::Release,
                ..
            })) => state.crashed.contains(&job_id),
            MigrationStep::Deliver(message) => outgoing.contains(&message),
            _ => false,
        }
    }

    /// Returns whether a retried step would change the state.
    pub(super) fn can_make_progress(&self, state: &MigrationState) -> bool {
        let outgoing = self.outgoing_messages(state);
        let mut retried =
            self.steps(state).into_iter().filter(|step| self.is_retried(state, step, &outgoing));
        retried.any(|step| self.apply_step(state, &step).is_some_and(|next| next != *state))
    }
}
