//! The Register command, by which a node announces its addresses, zone and disk id, and RemoveNode.

use flotilla_types::cluster_version::SupportedVersions;
use flotilla_types::limits::NODES_MAX;

use crate::address;
use crate::api::command::Register;
use crate::api::{ChangeCause, Code, GroupRecord, NodeRecord, Registry, RemovedDisk, Replica, ReplicaChange};
use crate::apply::bootstrap::parse_cluster_id;
use crate::decommission::{REMOVED_DISKS_MAX, decommission_reason};
use crate::placement::has_disk;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::registry::{has_quorum, present_groups};
use crate::state_machine::ShardCtrler;
use crate::write_batch::CtrlerWriteBatch;

/// The maximum length of a zone name.
const ZONE_BYTES_MAX: usize = 64;

/// Creates or updates a node's record. The latest registration wins, even if another node has registered the
/// same address: the controller's leader has checked that it displaces no running process.
///
/// If the disk id has changed, the node's replicas get new member ids. The votes and acknowledged entries on
/// the old disk are lost, so a replica that rejoined under its old member id could violate Raft's safety.
pub(crate) fn register(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Register) -> CommandResult {
    check(batch, request)?;
    if let Some(reason) = decommission_reason(&batch.registry, request.disk) {
        return Err(Refusal::new(Code::Fenced, reason));
    }
    let replaced = batch.registry.node(request.node).map(|old| old.disk).filter(|old| *old != request.disk);
    if let Some(old) = replaced {
        check_quorums_remain(batch, request)?;
        let mut removed = batch.registry.removed_disks.clone();
        removed.retain(|removed| removed.disk != request.disk);
        remember_disk(batch, removed, RemovedDisk { node: request.node, disk: old, replaced: true });
    }
    let record = NodeRecord {
        node: request.node,
        address: request.address.clone(),
        peer_address: request.peer_address.clone(),
        redis_address: request.redis_address.clone(),
        etcd_address: request.etcd_address.clone(),
        zone: request.zone.clone(),
        disk: request.disk,
        cluster_version_max: request.cluster_version_max,
        drained: batch.registry.node(request.node).is_some_and(|known| known.drained),
    };
    if batch.registry.node(request.node) == Some(&record) {
        return Ok(CommandOutput::default());
    }
    batch.put_node(record);
    // Compare with each replica's disk id, not with the node's previous record: the controller's initial
    // replicas are recorded before any node has registered.
    let is_on_other_disk = |group: &&GroupRecord| {
        let mut replicas = group.replicas.iter();
        replicas.any(|replica| replica.node == request.node && replica.disk != request.disk)
    };
    for group in present_groups(&batch.registry).filter(is_on_other_disk).cloned().collect::<Vec<_>>() {
        replace_member(batch, group, request.node, request.disk);
    }
    Ok(CommandOutput::default())
}

/// Removes a node that hosts no replicas. The controller's leader has checked that it is dead or drained.
pub(crate) fn remove_node(batch: &mut CtrlerWriteBatch<'_, '_, '_>, node: u64) -> CommandResult {
    if batch.registry.node(node).is_none() {
        let was_removed = batch.registry.removed_disks.iter().any(|removed| removed.node == node);
        let unknown = Refusal::not_found(format!("node: {node} never registered; see flotilla ctl nodes"));
        return if was_removed { Ok(CommandOutput::default()) } else { Err(unknown) };
    }
    if let Some(gid) = batch.registry.groups_on_node(node).first() {
        let note = if *gid == 0 { " (the controller)" } else { "" };
        return Err(Refusal::refused(format!(
            "node: group {gid}{note} still has a replica on node {node}; move the node's replicas first, \
             which also works while it is down: flotilla ctl drain {node} --wait"
        )));
    }
    forget_node(batch, node);
    Ok(CommandOutput::default())
}

/// Deletes the record of `node`, if it has one, and decommissions every disk that it has had. The node id may
/// register again with a new disk.
pub(crate) fn forget_node(batch: &mut CtrlerWriteBatch<'_, '_, '_>, node: u64) {
    let Some(disk) = batch.registry.node(node).map(|record| record.disk) else { return };
    batch.remove_node(node);
    let mut removed = batch.registry.removed_disks.clone();
    removed.iter_mut().filter(|earlier| earlier.node == node).for_each(|earlier| earlier.replaced = false);
    remember_disk(batch, removed, RemovedDisk { node, disk, replaced: false });
}

/// Stores `earlier` followed by `latest` as the disks that have left, without the oldest beyond the limit.
fn remember_disk(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    mut earlier: Vec<RemovedDisk>,
    latest: RemovedDisk,
) {
    earlier.push(latest);
    earlier.drain(..earlier.len().saturating_sub(REMOVED_DISKS_MAX));
    batch.put_removed_disks(earlier);
}

/// Holds back a node's new disk while a shard group has no quorum without the old one.
///
/// Such a group could never add a replica on the new disk. The likely cause is a disk that is not mounted,
/// and discarding its data is a decision for the operator.
fn check_quorums_remain(state: &ShardCtrler, request: &Register) -> Result<(), Refusal> {
    let registry: &Registry = &state.registry;
    let node: u64 = request.node;
    let is_present_now = |replica: &Replica| has_disk(registry, replica);
    let is_present_after = |replica: &Replica| match replica.node == node {
        true => replica.disk == request.disk,
        false => has_disk(registry, replica),
    };
    let loses_quorum = |group: &&GroupRecord| {
        group.initialised && has_quorum(group, is_present_now) && !has_quorum(group, is_present_after)
    };
    let Some(GroupRecord { gid, .. }) = state.active_groups().find(loses_quorum) else { return Ok(()) };
    let message = format!(
        "node {node} has started with another data directory than the registered one, without which group \
         {gid} has no quorum; check --dir and that the disk is mounted, then restart the node; if that disk \
         is lost for good, see flotilla recover"
    );
    Err(Refusal::new(Code::Paused, message))
}

fn replace_member(batch: &mut CtrlerWriteBatch<'_, '_, '_>, mut group: GroupRecord, node: u64, disk: u64) {
    let first_new_member = batch.counters.next_member;
    // If an earlier disk returns while its member is still waiting to be removed, reinstate that member. Its
    // votes and acknowledged entries are intact.
    let reinstated = group.change.as_mut().and_then(|change| {
        let index =
            change.removing.iter().position(|removed| (removed.node, removed.disk) == (node, disk))?;
        Some(change.removing.remove(index))
    });
    let mut lost = Vec::new();
    for replica in group.replicas.iter_mut().filter(|replica| replica.node == node) {
        lost.push(*replica);
        *replica = reinstated.unwrap_or_else(|| batch.allocate_member(node, disk));
    }
    if group.initialised && !lost.is_empty() {
        let wiped = || ReplicaChange {
            cause: ChangeCause::Wiped.into(),
            first_new_member,
            ..ReplicaChange::default()
        };
        let change = group.change.get_or_insert_with(wiped);
        change.revision = batch.counters.revision + 1;
        change.adding_node = if change.adding_node == 0 { node } else { change.adding_node };
        change.removing.extend(lost);
    }
    if !group.initialised && !has_initial_quorum(&group) {
        for replica in &mut group.replicas {
            *replica = batch.allocate_member(replica.node, replica.disk);
        }
        group.initial_members.clone_from(&group.replicas);
    }
    batch.put_group(group);
}

/// Returns whether a quorum of the group's initial members still exists.
///
/// Without one, an uninitialised group can never elect a leader, and the caller issues new member ids to all
/// replicas. Replacing only some would be unsafe: each member initialises Raft with the member set that it
/// knows, and two different sets can have disjoint quorums.
fn has_initial_quorum(group: &GroupRecord) -> bool {
    let remaining = group.initial_members.iter().filter(|member| group.replicas.contains(member)).count();
    2 * remaining > group.initial_members.len()
}

fn check(state: &ShardCtrler, request: &Register) -> Result<(), Refusal> {
    let own_cluster = &state.registry.cluster;
    if parse_cluster_id(&request.cluster)? != parse_cluster_id(own_cluster)? {
        let message = format!(
            "cluster: this cluster's id is {own_cluster}, not {}; check the node's data directory and \
             endpoints",
            request.cluster
        );
        return Err(Refusal::new(Code::WrongCluster, message));
    }
    ensure(request.node >= 1, || "node: ids start at 1".to_owned())?;
    ensure(request.disk != 0, || "disk: the disk id is missing".to_owned())?;
    check_address("address", &request.address, "--advertise")?;
    check_address("peer_address", &request.peer_address, "--peer-advertise")?;
    ensure(request.peer_address != request.address, || {
        format!("peer_address: {} is also the client address; correct --peer-advertise", request.address)
    })?;
    if !request.redis_address.is_empty() {
        check_address("redis_address", &request.redis_address, "--redis-advertise")?;
    }
    if !request.etcd_address.is_empty() {
        check_address("etcd_address", &request.etcd_address, "--etcd-advertise")?;
    }
    ensure(request.zone.len() <= ZONE_BYTES_MAX, || {
        format!("zone: length is {} bytes, the limit is {ZONE_BYTES_MAX}; shorten it", request.zone.len())
    })?;
    let supported = SupportedVersions { min: request.cluster_version_min, max: request.cluster_version_max };
    supported
        .check(state.latest_config.cluster_version)
        .map_err(|error| Refusal::invalid(error.to_string()))?;
    let known = state.registry.node(request.node).is_some();
    if !known && state.registry.nodes.len() >= NODES_MAX {
        return Err(Refusal::too_many(format!("node: the limit of {NODES_MAX} nodes is reached")));
    }
    Ok(())
}

/// Checks the address `text` in the request's `field`, which a node takes from `flag`.
fn check_address(field: &str, text: &str, flag: &str) -> Result<(), Refusal> {
    address::check(text).map_err(|reason| {
        Refusal::invalid(format!("{field}: {:?} is not host:port: {reason}", truncate_address(text)))
    })?;
    ensure(!address::is_wildcard(text), || {
        format!(
            "{field}: {text} is a wildcard, which no peer can connect to; set {flag} to the node's own address"
        )
    })
}

/// Truncates an address so that a refusal message does not echo arbitrarily large input.
fn truncate_address(text: &str) -> String {
    text.chars().take(address::ADDRESS_BYTES_MAX).collect()
}
