//! The state of the cloud migration model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_cloud_migration::{Job, JobState};

use super::command::JobCommand;
use super::group::{GroupState, id_bit};
use super::job_store::MemJobStore;
use super::senders::{freeze_id, is_freeze_intact};
use super::{GROUPS, MigrationModel};

/// A message in the network. It may be delivered at any later time, any number of times, or never.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// A command for the job state machine.
    Command(JobCommand),
    /// A freeze request: (group, freeze id).
    Freeze(usize, u64),
    /// A thaw request: (group, freeze id).
    Thaw(usize, u64),
    /// A manifest upload: (job id, each group's write counter). It takes effect only while the job is active,
    /// because the model assumes that an object store request does not outlive its sender.
    Manifest(u64, [u8; GROUPS]),
    /// A request to delete this job's objects from the object store.
    CleanUp(u64),
}

/// A node's checkpoint of one group for one job.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Checkpoint {
    /// The group's write counter in the checkpoint, or `None` if the checkpoint is currently lost.
    pub counter: Option<u8>,
    /// Whether the node has ever lost this checkpoint. That happens at most once.
    pub lost: bool,
}

/// Facts about the execution so far (history variables). Only the properties read them.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Oracle {
    /// A bit set of every pair of write counters that the groups have had at the same instant.
    pub cuts: u16,
    /// The first terminal state of each job.
    pub terminal: BTreeMap<u64, JobState>,
    /// Whether a job's state or progress went backward.
    pub state_regressed: bool,
    /// Whether a job owner's command with a stale epoch changed a job.
    pub stale_write: bool,
    /// Whether a frozen group applied a write.
    pub frozen_write: bool,
    /// For each group, a bit set of the thawed freeze ids.
    pub thawed: [u8; GROUPS],
    /// Whether a thaw ended another job's freeze.
    pub foreign_thaw: bool,
    /// A bit set of the jobs for which a group was checkpointed while its freeze was not intact.
    pub unverified_checkpoints: u8,
}

/// A state of the whole model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct MigrationState {
    /// The controller's jobs and dump files.
    pub job_store: Arc<MemJobStore>,
    /// The shard groups, by index.
    pub groups: [GroupState; GROUPS],
    /// The checkpoints, by job id, group and node.
    pub checkpoints: BTreeMap<(u64, usize, u64), Checkpoint>,
    /// The jobs whose current job owner has crashed.
    pub crashed: BTreeSet<u64>,
    /// The sent messages that can still have an effect.
    pub in_flight: BTreeSet<Message>,
    /// The manifests in the object store, by job id. Each holds the groups' write counters.
    pub manifests: BTreeMap<u64, [u8; GROUPS]>,
    /// The jobs whose objects were deleted.
    pub cleaned_up: BTreeSet<u64>,
    /// The history variables for the properties.
    pub oracle: Oracle,
}

/// Returns the bit that represents `counters` in `Oracle::cuts`.
fn cut_bit(counters: [u8; GROUPS]) -> u16 {
    1 << (counters[0] * 4 + counters[1])
}

impl MigrationState {
    /// Returns the initial state, which has no jobs.
    pub fn initial(model: &MigrationModel) -> Self {
        let oracle = Oracle { cuts: cut_bit([0; GROUPS]), ..Oracle::default() };
        Self {
            job_store: Arc::new(MemJobStore {
                first_group_replicas: model.first_group_replicas,
                ..MemJobStore::default()
            }),
            groups: [GroupState::default(); GROUPS],
            checkpoints: BTreeMap::new(),
            crashed: BTreeSet::new(),
            in_flight: BTreeSet::new(),
            manifests: BTreeMap::new(),
            cleaned_up: BTreeSet::new(),
            oracle,
        }
    }

    /// Returns the checkpoint of `group` that `node` took for a job, if any.
    pub fn checkpoint(&self, job_id: u64, group: usize, node: u64) -> Option<Checkpoint> {
        self.checkpoints.get(&(job_id, group, node)).copied()
    }

    /// Checkpoints the current state of `group` on `node`.
    pub(super) fn take_checkpoint(&mut self, job: &Job, group: usize, node: u64) {
        let lost = self.checkpoint(job.id, group, node).is_some_and(|checkpoint| checkpoint.lost);
        let counter = Some(self.groups[group].counter);
        if !is_freeze_intact(job, &self.groups[group], group) {
            self.oracle.unverified_checkpoints |= id_bit(job.id);
        }
        self.checkpoints.insert((job.id, group, node), Checkpoint { counter, lost });
    }

    /// Returns whether the groups ever had these write counters at the same instant.
    pub fn is_consistent_cut(&self, counters: [u8; GROUPS]) -> bool {
        self.oracle.cuts & cut_bit(counters) != 0
    }

    /// Returns whether the job's freeze is active in any group.
    pub fn is_frozen_for(&self, job: &Job) -> bool {
        let freeze = freeze_id(job);
        freeze > 0 && self.groups.iter().any(|group| group.has_freeze(freeze))
    }

    /// Updates the oracle after the step from `last`.
    pub(super) fn update_oracle(&mut self, last: &MigrationState) {
        self.oracle.cuts |= cut_bit(self.groups.map(|group| group.counter));
        for (new, old) in self.groups.iter().zip(&last.groups) {
            self.oracle.frozen_write |= old.is_frozen() && new.counter > old.counter;
        }
        for (id, job) in &self.job_store.jobs {
            let before = last.job_store.jobs.get(id);
            self.oracle.state_regressed |=
                before.is_some_and(|before| job.state() < before.state() || job.progress < before.progress);
            if job.state().is_terminal() {
                self.oracle.terminal.entry(*id).or_insert(job.state());
            }
        }
    }
}
