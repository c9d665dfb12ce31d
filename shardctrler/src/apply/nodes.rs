//! Register: a node is there, with this disk at this address.

use flotilla_types::limits::NODES_MAX;

use crate::address;
use crate::api::command::Register;
use crate::api::{ChangeCause, Code, GroupRecord, GroupState, NodeRecord, ReplicaChange};
use crate::apply::bootstrap::parse_cluster_id;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::state_machine::ShardCtrler;
use crate::txn::CtrlerTxn;

/// The longest zone, in bytes.
const ZONE_BYTES_MAX: usize = 64;

/// Records a node; what it says of itself last counts, also if an address was another node's. With another disk than before, its
/// replicas become new members: what the old disk promised (votes, entries) is gone, so whoever comes back must not speak under the
/// old name.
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
    // Not only replicas of the disk registered before: the controller's first ones are named before any node is registered.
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
    // A disk that comes back while its member is still to go was only away: it has all that the member promised.
    let reinstated = group.change.as_mut().and_then(|change| {
        let index =
            change.removing.iter().position(|removed| (removed.node, removed.disk) == (node, disk))?;
        Some(change.removing.remove(index))
    });
    let mut lost = Vec::new();
    for replica in group.replicas.iter_mut().filter(|replica| replica.node == node) {
        // Disk 0 is a first controller whose disk nobody knew at the cluster's birth: this is the one.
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

/// Whether most founders are still there. If not, they have made nothing and never will: all members start anew. Never only
/// some of them: each initialises itself with the set it knows, and two sets have majorities that do not meet.
fn has_initial_quorum(group: &GroupRecord) -> bool {
    let remaining = group.initial_members.iter().filter(|member| group.replicas.contains(member)).count();
    2 * remaining > group.initial_members.len()
}

fn check(state: &ShardCtrler, request: &Register) -> Result<(), Refusal> {
    let own_cluster = &state.registry.cluster;
    if parse_cluster_id(&request.cluster)? != parse_cluster_id(own_cluster)? {
        let message = format!(
            "cluster: this is {own_cluster}, not {}; check the node's data directory and endpoints",
            request.cluster
        );
        return Err(Refusal::new(Code::WrongCluster, message));
    }
    ensure(request.node >= 1, || "node: ids start at 1".to_owned())?;
    ensure(request.disk != 0, || "disk: its id is missing".to_owned())?;
    address::check(&request.address).map_err(|reason| {
        Refusal::invalid(format!(
            "address: {:?} is not host:port: {reason}",
            truncate_address(&request.address)
        ))
    })?;
    ensure(request.zone.len() <= ZONE_BYTES_MAX, || {
        format!("zone: {} bytes, the limit is {ZONE_BYTES_MAX}; shorten it", request.zone.len())
    })?;
    let known = state.registry.node(request.node).is_some();
    if !known && state.registry.nodes.len() >= NODES_MAX {
        return Err(Refusal::too_many(format!("node: there are {NODES_MAX} already, which is the limit")));
    }
    Ok(())
}

/// A refusal does not carry megabytes back.
fn truncate_address(text: &str) -> String {
    text.chars().take(address::ADDRESS_BYTES_MAX).collect()
}
