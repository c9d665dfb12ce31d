//! What the nodes say of themselves, as the record's views.

use flotilla_checker::history::{ReplicaView, View};
use flotilla_node::Node;
use flotilla_proto::kv_v1::GetStatusResponse;
use flotilla_shardkv::api::freeze::FreezeProof;
use flotilla_types::GroupId;
use flotilla_workload::views;

use crate::host::Life;
use crate::net::MachineId;
use crate::world::World;

/// One look at every machine, at one moment. With `digests`, each replica's rows are hashed.
pub fn look(world: &World, digests: bool) -> Vec<View> {
    let at_ns = world.stopwatch.now_ns();
    world.ids().into_iter().map(|id| view(world, id, at_ns, digests)).collect()
}

fn view(world: &World, id: MachineId, at_ns: u64, digests: bool) -> View {
    View { at_ns, node: id, replicas: world.machine(id).ask(|node| replicas(node, digests)) }
}

/// What a node says of its replicas at this moment.
pub fn replicas(node: &Node, digests: bool) -> Vec<ReplicaView> {
    let GetStatusResponse { replicas, config, .. } = node.report();
    let mut views: Vec<ReplicaView> =
        replicas.iter().map(|replica| views::replica(replica, config)).collect();
    for view in &mut views {
        add_migrations(node, view);
    }
    for view in views.iter_mut().filter(|view| digests && view.problem.is_empty()) {
        // A digest is of its own index, which is the status' one: nothing runs in between.
        if let Some((applied, digest)) = node.digest(GroupId(view.gid))
            && applied == view.applied
        {
            view.digest = Some(digest);
        }
    }
    views
}

/// What only the machines themselves say: freezes and migrations.
fn add_migrations(node: &Node, view: &mut ReplicaView) {
    if view.gid > 0 {
        let Some(group) = node.replicas().shards(GroupId(view.gid)) else { return };
        let machine = group.machine();
        let freeze = |proof: &FreezeProof| views::freeze(proof, machine.is_thawed(proof.freeze));
        view.freezes = machine.frozen().iter().map(freeze).collect();
    } else if let Some(group) = node.replicas().controller() {
        view.jobs = group.machine().migrations().values().map(views::job).collect();
    }
}

/// The leader of a group: of several that believe to be, the one of the greatest term.
pub fn leader(views: &[View], gid: u64) -> Option<(MachineId, &ReplicaView)> {
    let all =
        views.iter().flat_map(|view| view.replicas.iter().flatten().map(|replica| (view.node, replica)));
    let leaders = all.filter(|(_, replica)| replica.gid == gid && replica.role == "leader");
    leaders.max_by_key(|(_, replica)| (replica.incarnation, replica.term))
}

/// The nodes that host a replica of a group.
pub fn hosts(views: &[View], gid: u64) -> Vec<MachineId> {
    let hosts = |view: &&View| view.replicas.iter().flatten().any(|replica| replica.gid == gid);
    views.iter().filter(hosts).map(|view| view.node).collect()
}

/// A look by another thread while the run is stuck, in words.
pub fn try_look(world: &World) -> Vec<String> {
    let words = |id: MachineId| match world.machine(id).state.try_lock() {
        None => format!("node {id}: busy"),
        Some(state) => match &state.life {
            Life::Down => format!("node {id}: down"),
            Life::Starting(_) => format!("node {id}: starting"),
            Life::Stopping(_) => format!("node {id}: stopping"),
            Life::Up(..) => format!("node {id}: up"),
        },
    };
    world.ids().into_iter().map(words).collect()
}
