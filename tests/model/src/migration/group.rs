//! A shard group, reduced to its write counter and its freezes.

use super::MigrationModel;
use super::mutation::MigrationMutation;

/// The applied state of one group.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub struct GroupState {
    /// The number of applied writes.
    pub counter: u8,
    /// The number of writes that were admitted but not yet applied.
    pub in_flight: u8,
    /// The number of writes that were refused because of a freeze.
    pub refused: u8,
    /// A bit set of the active freeze ids. The group is read-only while it is not empty.
    pub active_freezes: u8,
    /// The highest thawed freeze id. A later `Freeze` with this id or a lower one is refused.
    pub thawed_up_to: u64,
}

/// Returns the bit that represents a freeze or job id in a bit set.
pub fn id_bit(freeze: u64) -> u8 {
    1 << freeze
}

impl GroupState {
    /// Returns whether the group is read-only.
    pub fn is_frozen(&self) -> bool {
        self.active_freezes != 0
    }

    /// Returns whether `freeze` is active.
    pub fn has_freeze(&self, freeze: u64) -> bool {
        self.active_freezes & id_bit(freeze) != 0
    }

    /// Returns the write counter if `freeze` is active.
    pub fn frozen_counter(&self, freeze: u64) -> Option<u8> {
        self.has_freeze(freeze).then_some(self.counter)
    }
}

impl MigrationModel {
    /// Admits a client write, that is, proposes it. The admitting node may have a stale view of freezes, so
    /// it does not check them.
    pub(super) fn admit_write(&self, group: &GroupState) -> Option<GroupState> {
        let sent = group.counter + group.in_flight + group.refused;
        let rejected = group.is_frozen() && self.has_mutation(MigrationMutation::FreezeCheckedAtAdmission);
        (sent < self.writes && !rejected).then(|| GroupState { in_flight: group.in_flight + 1, ..*group })
    }

    /// Applies or refuses an admitted write. The freeze is checked at apply time, when all replicas agree on
    /// it.
    pub(super) fn apply_write(&self, group: &GroupState) -> Option<GroupState> {
        let in_flight = group.in_flight.checked_sub(1)?;
        if group.is_frozen() && !self.has_mutation(MigrationMutation::FreezeCheckedAtAdmission) {
            return Some(GroupState { in_flight, refused: group.refused + 1, ..*group });
        }
        Some(GroupState { in_flight, counter: group.counter + 1, ..*group })
    }

    /// Applies `Freeze`. Returns `None` if the freeze is already active or has been thawed.
    pub(super) fn freeze(&self, group: &GroupState, freeze: u64) -> Option<GroupState> {
        let already_thawed =
            freeze <= group.thawed_up_to && !self.has_mutation(MigrationMutation::ThawNotRecorded);
        (!group.has_freeze(freeze) && !already_thawed)
            .then(|| GroupState { active_freezes: group.active_freezes | id_bit(freeze), ..*group })
    }

    /// Applies a thaw, requested by the job or caused by lease expiry. The thaw is recorded even if the
    /// freeze has not arrived yet, so that a delayed `Freeze` is refused.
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
