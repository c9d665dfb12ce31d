//! Decides which disks may no longer join the cluster.
//!
//! The registry remembers the disks that have left: those of removed nodes, and those whose node id was taken
//! over by another disk. A node that starts on a *decommissioned* disk exits and deletes nothing.

use crate::api::{GroupRecord, GroupState, Registry};

/// The number of disks that the registry remembers. An older disk can register again like a new one.
pub(crate) const REMOVED_DISKS_MAX: usize = 1024;

/// Returns why `disk` is decommissioned, for the operator of its node, or `None` if it is not.
///
/// The disk of a removed node is always decommissioned. A replaced disk is decommissioned once no group lists
/// a replica on it. Until then it may return, because a group may need its votes and its log.
pub fn decommission_reason(registry: &Registry, disk: u64) -> Option<String> {
    let removed = registry.removed_disks.iter().find(|removed| removed.disk == disk)?;
    let node = removed.node;
    if !removed.replaced {
        return Some(format!(
            "node {node} was removed from the cluster, so this data directory cannot be used again; its data \
             is left in place; to add the node again, start it with an empty data directory and, on a secure \
             cluster, a new node id"
        ));
    }
    let is_needed = |group: &GroupRecord| {
        group.state() != GroupState::TornDown
            && group.removing_replicas().iter().any(|replica| replica.disk == disk)
    };
    (!registry.groups.iter().any(is_needed)).then(|| {
        format!(
            "node {node} was replaced by a process with another data directory, so this one cannot be used \
             again; its data is left in place; start the node with the directory that replaced it, or with \
             an empty one"
        )
    })
}
