//! Reads the state of the nodes directly, without RPCs, into the checker's `NodeView`s.

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_node::Node;
use flotilla_proto::kv_v1::GetStatusResponse;
use flotilla_shardkv::api::freeze::FreezeProof;
use flotilla_types::GroupId;
use flotilla_workload::status_views;

use crate::host::NodeStatus;
use crate::net::HostId;
use crate::world::World;

/// Whether a view includes the digest of each replica's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Digests {
    /// Hash all data, which is slow.
    Compute,
    /// Leave the digests out.
    Skip,
}

/// Returns a view of every node at the same instant.
pub fn poll_nodes(world: &World, digests: Digests) -> Vec<NodeView> {
    let at_ns = world.stopwatch.now_ns();
    world.host_ids().into_iter().map(|id| node_view(world, id, at_ns, digests)).collect()
}

fn node_view(world: &World, id: HostId, at_ns: u64, digests: Digests) -> NodeView {
    NodeView { at_ns, node: id, replicas: world.host(id).with_node(|node| replica_views(node, digests)) }
}

/// Returns a view of each of the node's replicas.
fn replica_views(node: &Node, digests: Digests) -> Vec<ReplicaView> {
    let GetStatusResponse { replicas, config, .. } = node.status();
    let mut views: Vec<ReplicaView> =
        replicas.iter().map(|replica| status_views::replica_view(replica, config)).collect();
    for view in &mut views {
        add_migrations(node, view);
    }
    for view in views.iter_mut().filter(|view| digests == Digests::Compute && view.problem.is_empty()) {
        // The digest's index should equal the status's, because no task runs in between.
        if let Some((applied, digest)) = node.digest(GroupId(view.gid))
            && applied == view.applied
        {
            view.digest = Some(digest);
        }
    }
    views
}

/// Adds freezes and migration jobs, which are not in the node's status, from the state machines.
fn add_migrations(node: &Node, view: &mut ReplicaView) {
    if view.gid > 0 {
        let Some(group) = node.replicas().shard_group(GroupId(view.gid)) else { return };
        let state_machine = group.machine();
        let freeze =
            |proof: &FreezeProof| status_views::freeze_view(proof, state_machine.is_thawed(proof.freeze));
        view.freezes = state_machine.active_freezes().iter().map(freeze).collect();
    } else if let Some(group) = node.replicas().controller() {
        view.jobs = group.machine().migrations().values().map(status_views::job_view).collect();
    }
}

/// Returns every replica in `views` with its node.
pub fn replicas(views: &[NodeView]) -> impl Iterator<Item = (HostId, &ReplicaView)> {
    views.iter().flat_map(|view| view.replicas.iter().flatten().map(|replica| (view.node, replica)))
}

/// Returns the node that leads a group now.
pub fn leader(world: &World, gid: u64) -> Option<HostId> {
    find_leader(&poll_nodes(world, Digests::Skip), gid).map(|(node, _)| node)
}

/// Returns the leader of a group. If several replicas claim to be leader, returns the one with the highest
/// group incarnation and term.
pub fn find_leader(views: &[NodeView], gid: u64) -> Option<(HostId, &ReplicaView)> {
    let leaders = replicas(views).filter(|(_, replica)| replica.gid == gid && replica.role == "leader");
    leaders.max_by_key(|(_, replica)| (replica.incarnation, replica.term))
}

/// Returns the hosts that have a replica of the group.
pub fn replica_hosts(views: &[NodeView], gid: u64) -> Vec<HostId> {
    let has_replica = |view: &&NodeView| view.replicas.iter().flatten().any(|replica| replica.gid == gid);
    views.iter().filter(has_replica).map(|view| view.node).collect()
}

/// Describes each node without blocking, so that the watchdog thread can call it on a stuck run.
pub fn try_describe_nodes(world: &World) -> Vec<String> {
    let describe = |id: HostId| match world.host(id).state.try_lock() {
        None => format!("node {id}: busy"),
        Some(state) => match &state.status {
            NodeStatus::Down => format!("node {id}: down"),
            NodeStatus::Starting(_) => format!("node {id}: starting"),
            NodeStatus::Stopping(_) => format!("node {id}: stopping"),
            NodeStatus::Up(..) => format!("node {id}: up"),
        },
    };
    world.host_ids().into_iter().map(describe).collect()
}
