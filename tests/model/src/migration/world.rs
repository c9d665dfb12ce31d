//! Everything at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_cloud_migration::{Record, State};

use super::group::{Group, bit};
use super::job_store::{MemJobStore, gid};
use super::order::Order;
use super::senders::{freeze_of, is_unbroken};
use super::{GROUPS, Migration};

/// Something sent. It may arrive at any later time, any number of times, or never.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// A command to the record.
    Order(Order),
    /// Freeze, to a group.
    Freeze(usize, u64),
    /// Thaw, to a group.
    Thaw(usize, u64),
    /// The manifest of a migration, with each group's write counter, to the store. It arrives while the migration is not over:
    /// a request to the store ends with whoever sent it.
    Manifest(u64, [u8; GROUPS]),
    /// What a migration left in the store is deleted.
    Tidy(u64),
}

/// What a node holds of a group for a migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Pin {
    /// The write counter that was pinned; none: it is lost.
    pub counter: Option<u8>,
    /// Whether one was lost.
    pub lost: bool,
}

/// What was seen and must not be forgotten: it takes no part in any step.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Witness {
    /// Every pair of write counters that was ever the cluster's at one moment, as bits.
    pub cuts: u16,
    /// The first terminal state of each migration.
    pub terminal: BTreeMap<u64, State>,
    /// A record went backward, in its state or its progress.
    pub backward: bool,
    /// A command of an epoch that was over changed a record.
    pub stale_write: bool,
    /// A write was applied in a frozen group.
    pub frozen_write: bool,
    /// The freezes that were thawed in each group, as bits.
    pub thawed: [u8; GROUPS],
    /// A thaw ended another freeze than its own.
    pub foreign_thaw: bool,
    /// Migrations for which a group was pinned that was not as it had acknowledged, as bits.
    pub loose: u8,
}

/// The whole model's state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The records and their files.
    pub job_store: Arc<MemJobStore>,
    /// The groups.
    pub groups: [Group; GROUPS],
    /// Pins, by migration, group and node.
    pub pins: BTreeMap<(u64, usize, u64), Pin>,
    /// Migrations whose latest owner is dead.
    pub crashed: BTreeSet<u64>,
    /// Everything sent that can still have an effect.
    pub sent: BTreeSet<Message>,
    /// The manifests in the store, each written once.
    pub manifests: BTreeMap<u64, [u8; GROUPS]>,
    /// Migrations whose objects were deleted.
    pub tidied: BTreeSet<u64>,
    /// The oracle.
    pub witness: Witness,
}

/// The bit of a pair of write counters.
fn cut(counters: [u8; GROUPS]) -> u16 {
    1 << (counters[0] * 4 + counters[1])
}

impl World {
    /// Nothing was asked for yet.
    pub fn first(model: &Migration) -> Self {
        let witness = Witness { cuts: cut([0; GROUPS]), ..Witness::default() };
        Self {
            job_store: Arc::new(MemJobStore { readers: model.readers, ..MemJobStore::default() }),
            groups: [Group::default(); GROUPS],
            pins: BTreeMap::new(),
            crashed: BTreeSet::new(),
            sent: BTreeSet::new(),
            manifests: BTreeMap::new(),
            tidied: BTreeSet::new(),
            witness,
        }
    }

    /// What a node holds of a group.
    pub fn pin(&self, job: u64, group: usize, node: u64) -> Option<Pin> {
        self.pins.get(&(job, group, node)).copied()
    }

    /// Pins a group at a node, as it is now.
    pub(super) fn take_pin(&mut self, record: &Record, group: usize, node: u64) {
        let lost = self.pin(record.id, group, node).is_some_and(|pin| pin.lost);
        let counter = Some(self.groups[group].counter);
        if !is_unbroken(record, &self.groups[group], group) {
            self.witness.loose |= bit(record.id);
        }
        self.pins.insert((record.id, group, node), Pin { counter, lost });
    }

    /// Whether these counters were ever the cluster's at one moment.
    pub fn was_cut(&self, counters: [u8; GROUPS]) -> bool {
        self.witness.cuts & cut(counters) != 0
    }

    /// Whether the migration's freeze is in force anywhere.
    pub fn is_frozen_for(&self, record: &Record) -> bool {
        let freeze = freeze_of(record);
        freeze > 0 && self.groups.iter().any(|group| group.holds(freeze))
    }

    /// Notes what a step showed.
    pub(super) fn note(&mut self, last: &World) {
        self.witness.cuts |= cut(self.groups.map(|group| group.counter));
        for (new, old) in self.groups.iter().zip(&last.groups) {
            self.witness.frozen_write |= old.is_frozen() && new.counter > old.counter;
        }
        for (id, record) in &self.job_store.records {
            let before = last.job_store.records.get(id);
            self.witness.backward |= before
                .is_some_and(|before| record.state() < before.state() || record.progress < before.progress);
            if record.state().is_terminal() {
                self.witness.terminal.entry(*id).or_insert(record.state());
            }
        }
    }

    /// What every step raises: the state graph has no cycle.
    pub fn progress(&self) -> u64 {
        let records: u64 =
            self.job_store.records.values().map(|record| of_record(record, &self.job_store)).sum();
        let pins: u64 =
            self.pins.values().map(|pin| 2 * u64::from(pin.lost) + u64::from(pin.counter.is_some())).sum();
        let groups: u64 = self.groups.iter().map(|group| of_group(group, self.job_store.freezes)).sum();
        let died = self.crashed.len() as u64;
        records
            + pins
            + groups
            + died
            + self.manifests.len() as u64
            + 2 * self.tidied.len() as u64
            + self.job_store.migrations
    }
}

// Steps that bring something back (a lease, compensations) raise something that weighs more.
fn of_record(record: &Record, job_store: &MemJobStore) -> u64 {
    let yes = |set: bool| u64::from(set);
    let group = |at: usize| {
        let group = record.group(gid(at)).cloned().unwrap_or_default();
        let known = yes(group.ack.is_some())
            + yes(group.proven)
            + yes(group.pinned)
            + u64::from(group.assignment) * 4;
        known + group.lost.len() as u64 * 8 + u64::from(group.planned + group.dumped + group.done)
    };
    let freeze = record.freeze.unwrap_or_default();
    let freeze = yes(freeze.id > 0) + yes(freeze.complete_ms > 0) + yes(freeze.ended_ms > 0) * 100;
    let released = record.owner.is_some_and(|owner| !owner.leased);
    record.state() as u64 * 1000
        + record.epoch() * 40
        + yes(released) * 20
        + freeze
        + (0..GROUPS).map(group).sum::<u64>()
        + job_store.files.len() as u64
        - record.compensations.len() as u64
}

fn of_group(group: &Group, freezes: u64) -> u64 {
    let freeze = |freeze| match (group.holds(freeze), freeze <= group.mark) {
        (true, _) => 1,
        (false, true) => 2,
        (false, false) => 0,
    };
    let frozen: u64 = (1..=freezes).map(freeze).sum();
    u64::from(group.counter + group.refused) * 2 + u64::from(group.entered) + frozen
}
