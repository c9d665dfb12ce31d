//! The commands to the record, and how they are judged: by the real machine, or by what is left of it when a guard is taken
//! out.

use flotilla_cloud_migration::command::{
    Assign, Command, CompensationDone, Create, Empty, FileDone, FileDumped, FilesPlanned, Frozen,
    GroupFailed, Kind, OfGroup, OfNode, Planned, SetProgress,
};
use flotilla_cloud_migration::{Ack, Dumped, Failure, Options, Record, State, Target, Undo};

use super::Migration;
use super::job_store::{MemJobStore, gid};
use super::mutation::Mutation;

/// A command to a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Order {
    /// The migration.
    pub job: u64,
    /// The owner's epoch, or the number of a node's assignment; 0: neither.
    pub epoch: u64,
    /// What it says.
    pub what: What,
}

/// What a command says.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum What {
    /// A new migration.
    Create,
    /// Call it off.
    Cancel,
    /// A node becomes its owner.
    Claim,
    /// The lease of this epoch is over.
    Release,
    /// On to this state.
    Advance(State),
    /// The configuration is pinned.
    Pin,
    /// A group is read-only, at this write counter.
    Frozen(usize, u8),
    /// A group is still read-only, at the same counter.
    Proven(usize),
    /// It cannot go on.
    Fail,
    /// A node dumps a group, after this assignment.
    Assign(usize, u64, u32),
    /// A group's file is cut.
    Planned(usize),
    /// Of a group whose plan takes a while.
    Pinned(usize),
    /// A file is made, and holds this write counter.
    Dumped(u32, u8),
    /// A file is in the store.
    Sent(u32),
    /// A node has not pinned a group, and cannot any more.
    Broken(usize),
    /// A group is thawed.
    Thawed(usize),
    /// The store is tidied up.
    Tidied,
    /// A node has removed what it held.
    Discarded(u64),
}

impl What {
    /// Whether it is an owner's, with the epoch of its claim.
    pub fn is_owners(self) -> bool {
        use What::{Advance, Assign, Fail, Frozen, Pin, Proven, Release};
        matches!(self, Release | Advance(_) | Pin | Frozen(..) | Proven(_) | Fail | Assign(..))
    }
}

impl Order {
    fn command(self, job_store: &MemJobStore, model: &Migration) -> Command {
        let freeze = job_store.records.get(&self.job).and_then(|record| record.freeze).unwrap_or_default().id;
        let kind = match self.what {
            What::Create => Kind::Create(wish(model)),
            What::Cancel => Kind::Cancel(Empty {}),
            What::Claim => Kind::Claim(OfNode { node: 1 }),
            What::Release => Kind::Release(Empty {}),
            What::Advance(to) => {
                Kind::SetProgress(SetProgress { state: to.into(), ..SetProgress::default() })
            }
            What::Pin => Kind::Pin(Empty {}),
            What::Frozen(group, counter) => {
                let ack = Ack { index: 1, term: 1, counters: counter.into() };
                Kind::Frozen(Frozen { gid: gid(group), freeze, ack: Some(ack) })
            }
            What::Proven(group) => Kind::Proven(OfGroup { gid: gid(group) }),
            What::Fail => Kind::Fail(failure("timeout")),
            What::Assign(group, node, after) => Kind::Assign(Assign { gid: gid(group), node, after }),
            What::Planned(group) => Kind::FilesPlanned(plan(group)),
            What::Pinned(group) => {
                Kind::FilesPlanned(FilesPlanned { gid: gid(group), ..FilesPlanned::default() })
            }
            What::Dumped(file, counter) => Kind::FileDumped(FileDumped { file, dumped: Some(made(counter)) }),
            What::Sent(file) => Kind::FileDone(FileDone { file, etag: "e".to_owned() }),
            What::Broken(group) => {
                Kind::GroupFailed(GroupFailed { gid: gid(group), failure: Some(failure("freeze_broken")) })
            }
            What::Thawed(group) => undone(Undo::Thaw, gid(group)),
            What::Tidied => undone(Undo::Store, 0),
            What::Discarded(node) => undone(Undo::Local, node),
        };
        Command { id: self.job, epoch: self.epoch, kind: Some(kind) }
    }
}

fn wish(model: &Migration) -> Create {
    let target = Target { url: "s3://b".to_owned(), credentials_file: String::new() };
    let options = Options { freeze_until: model.until.into(), ..Options::default() };
    Create { target: Some(target), options: Some(options) }
}

fn plan(group: usize) -> FilesPlanned {
    let shard = u32::try_from(group).unwrap_or(0);
    let files = vec![Planned { shard, bytes: 1, ..Planned::default() }];
    FilesPlanned { gid: gid(group), from: 0, files, last: true }
}

fn made(counter: u8) -> Dumped {
    Dumped { length: 1, rows: counter.into(), blake3: vec![counter; 32].into(), ..Dumped::default() }
}

fn failure(code: &str) -> Failure {
    Failure { code: code.to_owned(), ..Failure::default() }
}

fn undone(undo: Undo, of: u64) -> Kind {
    Kind::CompensationDone(CompensationDone { undo: undo.into(), of, unreached: false })
}

impl Migration {
    /// What a command changes; none: nothing, or it is refused.
    pub(super) fn judge(&self, last: &MemJobStore, order: Order) -> Option<MemJobStore> {
        let (mut next, mut order) = (last.clone(), order);
        if !self.take_guards_out(&mut next, &mut order) {
            return None;
        }
        let command = order.command(&next, self);
        if flotilla_cloud_migration::apply(&mut next, &command, 1).is_err() {
            assert!(
                !self.mutations.is_empty() || next == *last,
                "what is refused changes nothing: {order:?}"
            );
            return None;
        }
        self.spoil(last, &mut next, order);
        next.forget_stories();
        (next != *last).then_some(next)
    }

    /// Shows the machine something that the guard taken out lets pass. False: it is not even asked.
    fn take_guards_out(&self, job_store: &mut MemJobStore, order: &mut Order) -> bool {
        if order.what == What::Create && self.has_mutation(Mutation::TwoAtOnce) {
            job_store.records.clear();
        }
        let Some(record) = job_store.records.get_mut(&order.job) else { return true };
        if record.state().is_terminal() && order.what == What::Claim {
            return !self.has_mutation(Mutation::TerminalIsNotClaimed);
        }
        let ends = matches!(order.what, What::Cancel | What::Fail | What::Advance(State::Done));
        if ends && record.state().is_terminal() && self.has_mutation(Mutation::TerminalOverwritten) {
            record.set_state(State::Upload);
        }
        if let (What::Advance(to), true) = (order.what, self.has_mutation(Mutation::StateNotCompared)) {
            record.set_state(State::try_from(to as i32 - 1).unwrap_or(State::Init));
        }
        if order.what == What::Advance(State::Dump) && self.has_mutation(Mutation::BarrierNotAwaited) {
            for group in &mut record.groups {
                group.ack.get_or_insert(Ack::default());
            }
        }
        if matches!(order.what, What::Advance(_)) && self.has_mutation(Mutation::ProofNotAwaited) {
            record.groups.iter_mut().for_each(|group| group.proven = true);
        }
        if order.what.is_owners() && self.has_mutation(Mutation::EpochNotCompared) {
            order.epoch = record.epoch();
        }
        true
    }

    /// Takes away what a mistaken machine would not have written, or puts back what it would not have touched.
    fn spoil(&self, last: &MemJobStore, next: &mut MemJobStore, order: Order) {
        if order.what == What::Create && self.has_mutation(Mutation::TwoAtOnce) {
            next.records.extend(last.records.clone());
        }
        let forgets = order.what == What::Fail && self.has_mutation(Mutation::ErrorForgetsThaw)
            || order.what == What::Cancel && self.has_mutation(Mutation::CancelForgetsThaw);
        let Some(record) = next.records.get_mut(&order.job) else { return };
        if forgets {
            record.compensations.retain(|owed| owed.undo() != Undo::Thaw);
        }
        if order.what == What::Advance(State::Dump) && self.has_mutation(Mutation::BarrierNotAwaited) {
            for group in &mut record.groups {
                group.ack = group.ack.filter(|ack| ack.index > 0);
            }
        }
    }
}

/// Whether a command may have an effect now or later. (What can have none is refused for ever, and forgetting it changes
/// nothing.)
pub(super) fn can_still_act(record: &Record, job_store: &MemJobStore, order: Order) -> bool {
    let group = |group: usize| record.group(gid(group)).cloned().unwrap_or_default();
    let assigned = |at: usize| u64::from(group(at).assignment) <= order.epoch;
    let file = |index: u32| job_store.files.get(&(order.job, index));
    match order.what {
        What::Thawed(group) => record.owes(Undo::Thaw, gid(group)),
        What::Tidied => record.owes(Undo::Store, 0),
        What::Discarded(node) => record.owes(Undo::Local, node),
        What::Release => order.epoch >= record.epoch() && record.is_owed(),
        _ if record.state().is_terminal() => false,
        what if what.is_owners() && order.epoch < record.epoch() => false,
        What::Advance(to) => record.state() < to,
        What::Pin => record.freeze.is_none(),
        What::Frozen(at, _) => group(at).ack.is_none(),
        What::Proven(at) => !group(at).proven,
        What::Assign(at, _, after) => group(at).assignment <= after,
        What::Planned(at) => assigned(at) && !group(at).planned_all,
        What::Pinned(at) => assigned(at) && !group(at).is_pinned(),
        What::Broken(at) => assigned(at),
        What::Dumped(index, _) => file(index).is_none_or(|file| file.dumped.is_none()),
        What::Sent(index) => file(index).is_none_or(|file| file.etag.is_empty()),
        _ => true,
    }
}
