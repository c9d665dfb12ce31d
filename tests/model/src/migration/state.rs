//! Everything at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_cloud_migration::{Job, JobState};

use super::command::JobCommand;
use super::group::{GroupState, id_bit};
use super::job_store::{MemJobStore, gid};
use super::senders::{freeze_id, is_freeze_intact};
use super::{GROUPS, MigrationModel};

/// Something sent. It may arrive at any later time, any number of times, or never.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// A command to the record.
    Command(JobCommand),
    /// Freeze, to a group.
    Freeze(usize, u64),
    /// Thaw, to a group.
    Thaw(usize, u64),
    /// The manifest of a migration, with each group's write counter, to the store. It arrives while the migration is not over:
    /// a request to the store ends with whoever sent it.
    Manifest(u64, [u8; GROUPS]),
    /// What a migration left in the store is deleted.
    CleanUp(u64),
}

/// What a node holds of a group for a migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Checkpoint {
    /// The write counter that was pinned; none: it is lost.
    pub counter: Option<u8>,
    /// Whether one was lost.
    pub lost: bool,
}

/// What was seen and must not be forgotten: it takes no part in any step.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Oracle {
    /// Every pair of write counters that was ever the cluster's at one moment, as bits.
    pub cuts: u16,
    /// The first terminal state of each migration.
    pub terminal: BTreeMap<u64, JobState>,
    /// A record went backward, in its state or its progress.
    pub state_regressed: bool,
    /// A command of an epoch that was over changed a record.
    pub stale_write: bool,
    /// A write was applied in a frozen group.
    pub frozen_write: bool,
    /// The freezes that were thawed in each group, as bits.
    pub thawed: [u8; GROUPS],
    /// A thaw ended another freeze than its own.
    pub foreign_thaw: bool,
    /// Migrations for which a group was pinned that was not as it had acknowledged, as bits.
    pub unverified_checkpoints: u8,
}

/// The whole model's state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ModelState {
    /// The records and their files.
    pub job_store: Arc<MemJobStore>,
    /// The groups.
    pub groups: [GroupState; GROUPS],
    /// Pins, by migration, group and node.
    pub checkpoints: BTreeMap<(u64, usize, u64), Checkpoint>,
    /// Migrations whose latest owner is dead.
    pub crashed: BTreeSet<u64>,
    /// Everything sent that can still have an effect.
    pub in_flight: BTreeSet<Message>,
    /// The manifests in the store, each written once.
    pub manifests: BTreeMap<u64, [u8; GROUPS]>,
    /// Migrations whose objects were deleted.
    pub cleaned_up: BTreeSet<u64>,
    /// The oracle.
    pub oracle: Oracle,
}

/// The bit of a pair of write counters.
fn cut_bit(counters: [u8; GROUPS]) -> u16 {
    1 << (counters[0] * 4 + counters[1])
}

impl ModelState {
    /// Nothing was asked for yet.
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

    /// What a node holds of a group.
    pub fn checkpoint(&self, job_id: u64, group: usize, node: u64) -> Option<Checkpoint> {
        self.checkpoints.get(&(job_id, group, node)).copied()
    }

    /// Pins a group at a node, as it is now.
    pub(super) fn take_checkpoint(&mut self, job: &Job, group: usize, node: u64) {
        let lost = self.checkpoint(job.id, group, node).is_some_and(|checkpoint| checkpoint.lost);
        let counter = Some(self.groups[group].counter);
        if !is_freeze_intact(job, &self.groups[group], group) {
            self.oracle.unverified_checkpoints |= id_bit(job.id);
        }
        self.checkpoints.insert((job.id, group, node), Checkpoint { counter, lost });
    }

    /// Whether these counters were ever the cluster's at one moment.
    pub fn is_consistent_cut(&self, counters: [u8; GROUPS]) -> bool {
        self.oracle.cuts & cut_bit(counters) != 0
    }

    /// Whether the migration's freeze is in force anywhere.
    pub fn is_frozen_for(&self, job: &Job) -> bool {
        let freeze = freeze_id(job);
        freeze > 0 && self.groups.iter().any(|group| group.has_freeze(freeze))
    }

    /// Notes what a step showed.
    pub(super) fn update_oracle(&mut self, last: &ModelState) {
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

    /// What every step raises: the state graph has no cycle.
    pub fn progress(&self) -> u64 {
        let jobs: u64 = self.job_store.jobs.values().map(|job| job_progress(job, &self.job_store)).sum();
        let checkpoints: u64 = self
            .checkpoints
            .values()
            .map(|checkpoint| 2 * u64::from(checkpoint.lost) + u64::from(checkpoint.counter.is_some()))
            .sum();
        let groups: u64 =
            self.groups.iter().map(|group| group_progress(group, self.job_store.last_freeze_id)).sum();
        let crashed = self.crashed.len() as u64;
        jobs + checkpoints
            + groups
            + crashed
            + self.manifests.len() as u64
            + 2 * self.cleaned_up.len() as u64
            + self.job_store.last_job_id
    }
}

// Steps that bring something back (a lease, compensations) raise something that weighs more.
fn job_progress(job: &Job, job_store: &MemJobStore) -> u64 {
    let as_int = |set: bool| u64::from(set);
    let group = |group_index: usize| {
        let group = job.group(gid(group_index)).cloned().unwrap_or_default();
        let known = as_int(group.ack.is_some())
            + as_int(group.freeze_verified)
            + as_int(group.pinned)
            + u64::from(group.assignment) * 4;
        known
            + group.lost_nodes.len() as u64 * 8
            + u64::from(group.files_planned + group.files_dumped + group.files_done)
    };
    let freeze = job.freeze.unwrap_or_default();
    let freeze = as_int(freeze.id > 0) + as_int(freeze.complete_ms > 0) + as_int(freeze.ended_ms > 0) * 100;
    let released = job.owner.is_some_and(|owner| !owner.leased);
    job.state() as u64 * 1000
        + job.epoch() * 40
        + as_int(released) * 20
        + freeze
        + (0..GROUPS).map(group).sum::<u64>()
        + job_store.files.len() as u64
        - job.compensations.len() as u64
}

fn group_progress(group: &GroupState, freezes: u64) -> u64 {
    let freeze = |freeze| match (group.has_freeze(freeze), freeze <= group.thawed_up_to) {
        (true, _) => 1,
        (false, true) => 2,
        (false, false) => 0,
    };
    let frozen: u64 = (1..=freezes).map(freeze).sum();
    u64::from(group.counter + group.refused) * 2 + u64::from(group.in_flight) + frozen
}
