//! What the owner and the nodes send in a given world. They keep nothing in memory that the next one could not find in
//! the record, the groups and the store; a node's pins apart, which are in the world.

use flotilla_cloud_migration::work::{self, Task};
use flotilla_cloud_migration::{FreezeUntil, Group as Carried, Record, State, Undo};

use super::Migration;
use super::group::Group;
use super::job_store::{gid, group_of};
use super::mutation::Mutation;
use super::order::{Order, What};
use super::world::{Message, World};

impl Migration {
    /// Everything that is sent now, by the living owners and the nodes. (What may be sent is sent: a message that must not
    /// arrive yet is one that is late.)
    pub(super) fn offers(&self, world: &World) -> Vec<Message> {
        let mut messages = Vec::new();
        for record in world.job_store.records.values() {
            if record.epoch() > 0 && !world.crashed.contains(&record.id) {
                self.of_owner(world, record, &mut messages);
            }
            self.of_nodes(world, record, &mut messages);
        }
        messages
    }

    fn of_owner(&self, world: &World, record: &Record, messages: &mut Vec<Message>) {
        let order = |what| Message::Order(Order { job: record.id, epoch: record.epoch(), what });
        for task in self.tasks(record) {
            match task {
                Task::Begin => messages.push(order(What::Advance(State::Setup))),
                Task::Pin => messages.push(order(What::Pin)),
                Task::Freeze(gid) => {
                    let (at, freeze) = (group_of(gid), freeze_of(record));
                    messages.push(Message::Freeze(at, freeze));
                    let proof = world.groups[at].proof(freeze);
                    messages.extend(proof.map(|counter| order(What::Frozen(at, counter))));
                    // It lapsed, or was thawed: it will never be, and the owner's patience ends.
                    let never = proof.is_none() && world.groups[at].mark >= freeze;
                    messages.extend(never.then(|| order(What::Fail)));
                }
                Task::Prove(gid) => {
                    let at = group_of(gid);
                    let whole = is_unbroken(record, &world.groups[at], at);
                    messages.push(order(if whole { What::Proven(at) } else { What::Fail }));
                }
                Task::Assign(gid) => {
                    let group = record.group(gid).cloned().unwrap_or_default();
                    let assign = |node| order(What::Assign(group_of(gid), node, group.assignment));
                    messages.extend(group.readers().map(assign));
                }
                Task::Advance(state) => messages.push(order(What::Advance(state))),
                Task::Finish => self.finish(world, record, messages),
                Task::Undo(owed) => match owed.undo() {
                    Undo::Thaw => self.thaw_group(world, record, group_of(owed.of), messages),
                    Undo::Store if world.tidied.contains(&record.id) => messages.push(order(What::Tidied)),
                    Undo::Store => messages.push(Message::Tidy(record.id)),
                    Undo::Local => {}
                },
            }
        }
        if self.fails && !record.state().is_terminal() {
            messages.push(order(What::Fail));
        }
        // Anybody who has seen the lease stand still ends it. The last owner of the bounds holds on, so that somebody finishes.
        if record.epoch() < self.epochs {
            messages.push(order(What::Release));
        }
    }

    /// What the record calls for; a mistaken owner goes further.
    fn tasks(&self, record: &Record) -> Vec<Task> {
        let mut tasks = work::of_owner(record);
        let totals = record.totals();
        let planned = record.groups.iter().all(|group| group.planned_all);
        match record.state() {
            State::Setup if record.freeze.is_some() && self.has_mutation(Mutation::BarrierNotAwaited) => {
                tasks.push(Task::Advance(State::Dump));
            }
            State::Dump if planned && self.has_mutation(Mutation::ProofNotAwaited) => {
                tasks.retain(|task| !matches!(task, Task::Prove(_)));
                tasks.extend((totals.files_dumped == totals.files).then_some(Task::Advance(State::Upload)));
            }
            _ => {}
        }
        tasks
    }

    fn finish(&self, world: &World, record: &Record, messages: &mut Vec<Message>) {
        let files = [world.job_store.dumped(record.id, 0), world.job_store.dumped(record.id, 1)];
        if let [Some(first), Some(second)] = files {
            messages.push(Message::Manifest(record.id, [first, second]));
        }
        if world.manifests.contains_key(&record.id) {
            let what = What::Advance(State::Done);
            messages.push(Message::Order(Order { job: record.id, epoch: record.epoch(), what }));
        }
    }

    fn thaw_group(&self, world: &World, record: &Record, at: usize, messages: &mut Vec<Message>) {
        let freeze = freeze_of(record);
        messages.push(Message::Thaw(at, freeze));
        let answered = world.groups[at].mark >= freeze && !world.groups[at].holds(freeze);
        if answered || self.has_mutation(Mutation::ThawTickedOffEarly) {
            messages.push(Message::Order(Order { job: record.id, epoch: 0, what: What::Thawed(at) }));
        }
    }

    fn of_nodes(&self, world: &World, record: &Record, messages: &mut Vec<Message>) {
        for node in 1..=self.readers {
            for group in work::of_node(record, node) {
                self.carry(world, record, group, messages);
            }
            if work::may_discard(record) && record.owes(Undo::Local, node) {
                let what = What::Discarded(node);
                messages.push(Message::Order(Order { job: record.id, epoch: 0, what }));
            }
        }
    }

    /// What the node that is assigned to a group says of it.
    fn carry(&self, world: &World, record: &Record, group: &Carried, messages: &mut Vec<Message>) {
        let at = group_of(group.gid);
        let order = |what| Message::Order(Order { job: record.id, epoch: group.assignment.into(), what });
        let pinned = world.pin(record.id, at, group.node).and_then(|pin| pin.counter);
        let Some(pinned) = pinned else {
            // It pins as soon as it can; once it cannot any more, it says so.
            let over = !is_unbroken(record, &world.groups[at], at);
            messages.extend(over.then(|| order(What::Broken(at))));
            return;
        };
        messages.extend((self.until == FreezeUntil::Pinned).then(|| order(What::Pinned(at))));
        messages.push(order(What::Planned(at)));
        let Some(file) = world.job_store.file_of(record.id, at) else { return };
        let counter = if self.has_mutation(Mutation::DumpsLate) { world.groups[at].counter } else { pinned };
        messages.push(order(What::Dumped(file.index, counter)));
        if record.state() == State::Upload {
            messages.push(order(What::Sent(file.index)));
        }
    }

    /// Whether this node may pin a group for a migration now: it is assigned to it, or every replica is to pin.
    pub(super) fn may_pin(&self, world: &World, record: &Record, at: usize, node: u64) -> bool {
        let group = record.group(gid(at)).cloned().unwrap_or_default();
        let wanted = group.node == node || (self.until == FreezeUntil::Pinned && group.ack.is_some());
        let unbroken =
            is_unbroken(record, &world.groups[at], at) || self.has_mutation(Mutation::PinUnchecked);
        wanted && group.nodes.contains(&node) && unbroken && !record.state().is_terminal()
    }
}

/// The freeze of a migration; 0: none yet.
pub(super) fn freeze_of(record: &Record) -> u64 {
    record.freeze.unwrap_or_default().id
}

/// Whether a group is in the freeze that it has acknowledged, at the same counter.
pub(super) fn is_unbroken(record: &Record, group: &Group, at: usize) -> bool {
    let ack = record.group(gid(at)).and_then(|group| group.ack);
    let counter = ack.and_then(|ack| u8::try_from(ack.counters).ok());
    counter.is_some() && group.proof(freeze_of(record)) == counter
}
