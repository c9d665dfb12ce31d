//! A group as a migration sees it: it counts writes, and can be read-only.

use super::Migration;
use super::mutation::Mutation;

/// One group's log, applied.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub struct Group {
    /// Writes applied.
    pub counter: u8,
    /// Writes that entered and are not applied yet.
    pub entered: u8,
    /// Writes refused.
    pub refused: u8,
    /// The freezes in force, by id, as bits: while there is one it is read-only.
    pub held: u8,
    /// The mark of thaws: no freeze up to this one can begin any more.
    pub mark: u64,
}

/// A freeze as a bit.
pub fn bit(freeze: u64) -> u8 {
    1 << freeze
}

impl Group {
    /// Whether it is read-only.
    pub fn is_frozen(&self) -> bool {
        self.held != 0
    }

    /// Whether this freeze is in force.
    pub fn holds(&self, freeze: u64) -> bool {
        self.held & bit(freeze) != 0
    }

    /// Its write counter, if this freeze is in force.
    pub fn proof(&self, freeze: u64) -> Option<u8> {
        self.holds(freeze).then_some(self.counter)
    }
}

impl Migration {
    /// A client's write enters at some node. What that node knows of a freeze may be old.
    pub(super) fn enter_write(&self, group: &Group) -> Option<Group> {
        let sent = group.counter + group.entered + group.refused;
        let stopped = group.is_frozen() && self.has_mutation(Mutation::FreezeAtTheEdge);
        (sent < self.writes && !stopped).then(|| Group { entered: group.entered + 1, ..*group })
    }

    /// A write is applied: the freeze is checked here, where every replica sees the same.
    pub(super) fn apply_write(&self, group: &Group) -> Option<Group> {
        let entered = group.entered.checked_sub(1)?;
        if group.is_frozen() && !self.has_mutation(Mutation::FreezeAtTheEdge) {
            return Some(Group { entered, refused: group.refused + 1, ..*group });
        }
        Some(Group { entered, counter: group.counter + 1, ..*group })
    }

    /// Freeze: refused once it was thawed.
    pub(super) fn freeze(&self, group: &Group, freeze: u64) -> Option<Group> {
        let over = freeze <= group.mark && !self.has_mutation(Mutation::FreezeWithoutMark);
        (!group.holds(freeze) && !over).then(|| Group { held: group.held | bit(freeze), ..*group })
    }

    /// Thaw, of the job or because the freeze lapsed. It leaves its mark also where nothing was frozen yet.
    pub(super) fn thaw(&self, group: &Group, freeze: u64) -> Option<Group> {
        let ended = if self.has_mutation(Mutation::ThawEndsAll) { u8::MAX } else { bit(freeze) };
        let next = Group { held: group.held & !ended, mark: group.mark.max(freeze), ..*group };
        (next != *group).then_some(next)
    }
}
