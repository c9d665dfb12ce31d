//! Questions about the registry that both the commands and the planners ask.

use crate::api::{GroupRecord, GroupState, Registry, Replica};

/// Returns the controller and the groups that are not torn down.
pub(crate) fn present_groups(registry: &Registry) -> impl Iterator<Item = &GroupRecord> {
    registry.groups.iter().filter(|group| group.state() != GroupState::TornDown)
}

/// Returns whether `node` is registered and drained.
pub(crate) fn is_drained(registry: &Registry, node: u64) -> bool {
    registry.node(node).is_some_and(|record| record.drained)
}

/// Returns the members from before the group's replica change, or all members if it has none.
pub(crate) fn members_before_change(group: &GroupRecord) -> impl Iterator<Item = &Replica> {
    let first_new = group.change.as_ref().map_or(u64::MAX, |change| change.first_new_member);
    group.replicas.iter().chain(group.removing_replicas()).filter(move |replica| replica.member < first_new)
}

/// Returns whether more than half of the [`members_before_change`] are present.
pub(crate) fn has_quorum(group: &GroupRecord, is_present: impl Fn(&Replica) -> bool) -> bool {
    let present = members_before_change(group).filter(|replica| is_present(replica));
    2 * present.count() > members_before_change(group).count()
}
