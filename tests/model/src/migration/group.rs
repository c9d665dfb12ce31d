//! A group as a migration sees it: it counts writes, and can be read-only.

use super::MigrationModel;
use super::mutation::MigrationMutation;

/// One group's log, applied.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub struct GroupState {
    /// Writes applied.
    pub counter: u8,
    /// Writes that entered and are not applied yet.
    pub in_flight: u8,
    /// Writes refused.
    pub refused: u8,
    /// The freezes in force, by id, as bits: while there is one it is read-only.
    pub active_freezes: u8,
    /// The mark of thaws: no freeze up to this one can begin any more.
    pub thawed_up_to: u64,
}

/// A freeze as a bit.
pub fn id_bit(freeze: u64) -> u8 {
    1 << freeze
}

impl GroupState {
    /// Whether it is read-only.
    pub fn is_frozen(&self) -> bool {
        self.active_freezes != 0
    }

    /// Whether this freeze is in force.
    pub fn has_freeze(&self, freeze: u64) -> bool {
        self.active_freezes & id_bit(freeze) != 0
    }

    /// Its write counter, if this freeze is in force.
    pub fn frozen_counter(&self, freeze: u64) -> Option<u8> {
        self.has_freeze(freeze).then_some(self.counter)
    }
}

impl MigrationModel {
    /// A client's write enters at some node. What that node knows of a freeze may be old.
    pub(super) fn admit_write(&self, group: &GroupState) -> Option<GroupState> {
        let sent = group.counter + group.in_flight + group.refused;
        let rejected = group.is_frozen() && self.has_mutation(MigrationMutation::FreezeCheckedAtAdmission);
        (sent < self.writes && !rejected).then(|| GroupState { in_flight: group.in_flight + 1, ..*group })
    }

    /// A write is applied: the freeze is checked here, where every replica sees the same.
    pub(super) fn apply_write(&self, group: &GroupState) -> Option<GroupState> {
        let in_flight = group.in_flight.checked_sub(1)?;
        if group.is_frozen() && !self.has_mutation(MigrationMutation::FreezeCheckedAtAdmission) {
            return Some(GroupState { in_flight, refused: group.refused + 1, ..*group });
        }
        Some(GroupState { in_flight, counter: group.counter + 1, ..*group })
    }

    /// Freeze: refused once it was thawed.
    pub(super) fn freeze(&self, group: &GroupState, freeze: u64) -> Option<GroupState> {
        let already_thawed =
            freeze <= group.thawed_up_to && !self.has_mutation(MigrationMutation::ThawNotRecorded);
        (!group.has_freeze(freeze) && !already_thawed)
            .then(|| GroupState { active_freezes: group.active_freezes | id_bit(freeze), ..*group })
    }

    /// Thaw, of the job or because the freeze lapsed. It leaves its mark also where nothing was frozen yet.
    pub(super) fn thaw(&self, group: &GroupState, freeze: u64) -> Option<GroupState> {
        let ended = if self.has_mutation(MigrationMutation::ThawEndsAll) { u8::MAX } else { id_bit(freeze) };
        let next = GroupState {
            active_freezes: group.active_freezes & !ended,
            thawed_up_to: group.thawed_up_to.max(freeze),
            ..*group
        };
        (next != *group).then_some(next)
    }
}
