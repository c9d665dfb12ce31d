//! How many replicas a group should have, and which commands would lower its fault tolerance.
//!
//! A group follows the cluster setting `replicas`, unless an operator has given it another size with Join or
//! by adding a replica. The scheduler keeps that size, `GroupRecord::explicit_replicas`, instead. Removing a
//! replica never lowers the size below the setting, so the scheduler adds one again.

use flotilla_types::GroupId;

use crate::api::{FAULT_TOLERANT_REPLICAS_MIN, GroupRecord, GroupState, Registry};
use crate::registry::{is_drained, present_groups};

/// Returns the number of replicas that the scheduler should give `group` now.
pub(crate) fn wanted_replicas(registry: &Registry, group: &GroupRecord) -> usize {
    let setting = registry.replicas_setting();
    // A recovery adds replicas itself, once the survivors are ready for them.
    if setting == 0 || group.state() != GroupState::Live || registry.active_recovery().is_some() {
        return group.replicas.len();
    }
    usize::try_from(group.explicit_replicas).ok().filter(|explicit| *explicit > 0).unwrap_or(setting)
}

/// Returns whether `node` is drained and has no replica left, so that it may stay stopped.
pub fn is_fully_drained(registry: &Registry, node: u64) -> bool {
    is_drained(registry, node) && registry.groups_on_node(node).is_empty()
}

/// Returns the cluster setting `replicas`, or the number of nodes that are not drained if that is less.
pub(crate) fn attainable_replicas(registry: &Registry) -> usize {
    registry.replicas_setting().min(registry.nodes.iter().filter(|record| !record.drained).count())
}

/// Returns `explicit_replicas` for a group that joins with `count` replicas. A group that is small only for
/// lack of nodes follows the setting, and so grows with the cluster.
pub(crate) fn explicit_after_join(registry: &Registry, count: usize) -> u64 {
    let follows_setting = registry.replicas_setting() == 0 || count == attainable_replicas(registry);
    if follows_setting { 0 } else { count as u64 }
}

/// Returns `explicit_replicas` for a group whose number of replicas an operator has just changed.
pub(crate) fn explicit_after_resize(registry: &Registry, group: &GroupRecord) -> u64 {
    let setting = registry.replicas_setting() as u64;
    let count = group.replicas.len() as u64;
    if setting > 0 && count > setting {
        count
    } else if count < setting && (1..setting).contains(&group.explicit_replicas) {
        count.max(group.explicit_replicas)
    } else {
        0
    }
}

/// Returns the message of a refusal if group `gid` tolerates less on the nodes `after` than on `before`.
pub(crate) fn tolerance_loss(registry: &Registry, gid: u64, before: &[u64], after: &[u64]) -> Option<String> {
    let failures = |nodes: &[u64]| nodes.len().saturating_sub(1) / 2;
    let loss = if failures(after) < failures(before) {
        format!(
            "would have {} replicas, of which {} may fail instead of {}; to move the replica, use --to NODE",
            after.len(),
            failures(after),
            failures(before)
        )
    } else if after.len() == 1 && before.len() > 1 {
        "would have a single copy of its data; to move the replica, use --to NODE".to_owned()
    } else if before.len() >= FAULT_TOLERANT_REPLICAS_MIN && registry.critical_zone(before).is_none() {
        let zone = registry.critical_zone(after)?;
        format!("would lose its quorum if zone {zone:?} failed; it needs a node in another zone")
    } else {
        return None;
    };
    let note = if gid == GroupId::CONTROLLER.get() { " (the controller)" } else { "" };
    Some(format!("group {gid}{note} {loss}; to accept the lower fault tolerance, repeat with --force"))
}

/// Returns the message of a refusal if changing the setting to `replicas` would lower fault tolerance. A
/// higher value does so if the additional replicas would crowd one zone. Without shard groups, none does.
pub(crate) fn setting_loss(registry: &Registry, replicas: usize) -> Option<String> {
    let live = || registry.groups.iter().filter(|group| group.state() == GroupState::Live);
    let smallest = live().filter(|group| group.gid != 0).map(|group| group.replicas.len()).min()?;
    let kept = match registry.replicas_setting() {
        // New groups would be smaller than the existing ones, and take shards from them.
        0 if replicas > 0 => smallest,
        setting => setting,
    };
    if replicas < kept {
        return Some(format!(
            "the cluster would no longer keep {kept} replicas of each group; to accept the lower fault \
             tolerance, repeat with --force"
        ));
    }
    let can_host = |node: u64| registry.node(node).is_some_and(|record| !record.drained);
    live().find_map(|group| {
        let mut grown = group.nodes();
        while grown.len() < replicas
            && let Some(node) = next_node(registry, &grown, can_host)
        {
            grown.push(node);
        }
        tolerance_loss(registry, group.gid, &group.nodes(), &grown)
    })
}

/// Returns the message of a refusal if draining `node`, in addition to the nodes that are already drained,
/// would lower the fault tolerance of a group. Only a node that `can_host` replicas takes any.
pub fn drain_loss(registry: &Registry, node: u64, can_host: impl Fn(u64) -> bool) -> Option<String> {
    let is_drained = |other: u64| is_drained(registry, other);
    present_groups(registry).find_map(|group| {
        let before = nodes_after_drains(registry, group, is_drained, &can_host);
        let after =
            nodes_after_drains(registry, group, |other| other == node || is_drained(other), &can_host);
        tolerance_loss(registry, group.gid, &before, &after)
    })
}

/// Returns nodes in the zones that `group` will use once the scheduler has moved it off the drained nodes.
fn nodes_after_drains(
    registry: &Registry,
    group: &GroupRecord,
    is_drained: impl Fn(u64) -> bool,
    can_host: impl Fn(u64) -> bool,
) -> Vec<u64> {
    let (outgoing, mut nodes): (Vec<u64>, Vec<u64>) =
        group.nodes().into_iter().partition(|node| is_drained(*node));
    for node in outgoing {
        let best = next_node(registry, &nodes, |to| !is_drained(to) && can_host(to));
        nodes.push(best.unwrap_or(node));
    }
    nodes
}

/// Returns a node in the zone in which the scheduler would add a replica to those on `nodes`.
fn next_node(registry: &Registry, nodes: &[u64], can_host: impl Fn(u64) -> bool) -> Option<u64> {
    let all = registry.nodes.iter().map(|record| record.node);
    all.filter(|to| !nodes.contains(to) && can_host(*to))
        .min_by_key(|to| registry.count_in_zone_of(*to, nodes))
}
