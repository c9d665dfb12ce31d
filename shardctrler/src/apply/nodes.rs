//! The Register command, by which a node announces its address, zone and disk id.

use flotilla_types::limits::NODES_MAX;

use crate::address;
use crate::api::command::Register;
use crate::api::{ChangeCause, Code, GroupRecord, GroupState, NodeRecord, ReplicaChange};
use crate::apply::bootstrap::parse_cluster_id;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::state_machine::ShardCtrler;
use crate::txn::CtrlerTxn;

/// The maximum length of a zone name.
const ZONE_BYTES_MAX: usize = 64;

/// Creates or updates a node's record. The latest registration wins, even if another node has registered the
/// same address.
///
/// If the disk id has changed, the node's replicas get new member ids. The votes and acknowledged entries on
/// the old disk are lost, so a replica that rejoined under its old member id could violate Raft's safety.
pub(crate) fn register(txn: &mut CtrlerTxn<'_, '_, '_>, request: &Register) -> CommandResult {
    check(txn, request)?;
    let record = NodeRecord {
        node: request.node,
        address: request.address.clone(),
        zone: request.zone.clone(),
        disk: request.disk,
        drained: txn.registry.node(request.node).is_some_and(|known| known.drained),
    };
    if txn.registry.node(request.node) == Some(&record) {
        return Ok(CommandOutput::default());
    }
    txn.put_node(record);
    // Compare with each replica's disk id, not with the node's previous record: the controller's initial
    // replicas are recorded before any node has registered.
    let is_on_other_disk = |group: &&GroupRecord| {
        let mut replicas = group.replicas.iter();
        replicas.any(|replica| replica.node == request.node && replica.disk != request.disk)
    };
    let groups = txn.registry.groups.iter();
    let active = groups.filter(|group| group.state() != GroupState::TornDown);
    for group in active.filter(is_on_other_disk).cloned().collect::<Vec<_>>() {
        replace_member(txn, group, request.node, request.disk);
    }
    Ok(CommandOutput::default())
}

fn replace_member(txn: &mut CtrlerTxn<'_, '_, '_>, mut group: GroupRecord, node: u64, disk: u64) {
    let first_new_member = txn.counters.next_member;
    // If an earlier disk returns while its member is still waiting to be removed, reinstate that member. Its
    // votes and acknowledged entries are intact.
    let reinstated = group.change.as_mut().and_then(|change| {
        let index =
            change.removing.iter().position(|removed| (removed.node, removed.disk) == (node, disk))?;
        Some(change.removing.remove(index))
    });
    let mut lost = Vec::new();
    for replica in group.replicas.iter_mut().filter(|replica| replica.node == node) {
        // Disk id 0 marks an initial controller replica whose disk was unknown at bootstrap. Bind it now.
        if replica.disk == 0 {
            replica.disk = disk;
        } else {
            lost.push(*replica);
            *replica = reinstated.unwrap_or_else(|| txn.allocate_member(node, disk));
        }
    }
    if group.initialised && !lost.is_empty() {
        let wiped = || ReplicaChange {
            cause: ChangeCause::Wiped.into(),
            first_new_member,
            ..ReplicaChange::default()
        };
        let change = group.change.get_or_insert_with(wiped);
        change.revision = txn.counters.revision + 1;
        change.adding_node = if change.adding_node == 0 { node } else { change.adding_node };
        change.removing.extend(lost);
    }
    if !group.initialised && !has_initial_quorum(&group) {
        for replica in &mut group.replicas {
            *replica = txn.allocate_member(replica.node, replica.disk);
        }
        group.initial_members.clone_from(&group.replicas);
    }
    txn.put_group(group);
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
    address::check(&request.address).map_err(|reason| {
        Refusal::invalid(format!(
            "address: {:?} is not host:port: {reason}",
            truncate_address(&request.address)
        ))
    })?;
    ensure(request.zone.len() <= ZONE_BYTES_MAX, || {
        format!("zone: length is {} bytes, the limit is {ZONE_BYTES_MAX}; shorten it", request.zone.len())
    })?;
    let known = state.registry.node(request.node).is_some();
    if !known && state.registry.nodes.len() >= NODES_MAX {
        return Err(Refusal::too_many(format!("node: the limit of {NODES_MAX} nodes is reached")));
    }
    Ok(())
}

/// Truncates an address so that a refusal message does not echo arbitrarily large input.
fn truncate_address(text: &str) -> String {
    text.chars().take(address::ADDRESS_BYTES_MAX).collect()
}
