//! Checks that new nodes are reachable at their peer address.
//!
//! A node that sends heartbeats may still be unreachable, because of a wrong address or a firewall. It
//! would stay the emptiest node and be chosen for every new replica, and none of those changes would finish.
//! Nodes that already host a replica have been reached, and are not checked.

use std::collections::BTreeSet;

use flotilla_node_base::controller::client::ControllerClient;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, NodeRecord, Registry};
use futures::future::join_all;

use super::liveness::Liveness;

/// Pings the new nodes that send heartbeats, and records in `liveness` those that do not reply. Returns a
/// message for operators about each unreachable node.
pub async fn check(liveness: &Liveness, controller: &ControllerClient, registry: &Registry) -> Vec<String> {
    let active_groups = registry.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    let hosts: BTreeSet<u64> = active_groups.flat_map(established_nodes).collect();
    let is_new = |record: &&NodeRecord| {
        !record.drained && !hosts.contains(&record.node) && liveness.has_recent_heartbeat(record.node)
    };
    let new: Vec<&NodeRecord> = registry.nodes.iter().filter(is_new).collect();
    let results = join_all(new.iter().map(|record| controller.ping(&record.peer_address))).await;
    let unreachable: Vec<&NodeRecord> = new
        .into_iter()
        .zip(results)
        .filter_map(|(record, result)| result.is_err().then_some(record))
        .collect();
    liveness.set_unreachable(unreachable.iter().map(|record| record.node));
    let describe = |NodeRecord { node, peer_address, .. }: &NodeRecord| {
        format!(
            "node {node} sends heartbeats but is unreachable at {peer_address}, so it gets no replicas: \
             check its --advertise and --peer-advertise addresses and firewalls"
        )
    };
    unreachable.into_iter().map(describe).collect()
}

/// Returns the nodes of a group's members, except those that its pending change adds.
fn established_nodes(group: &GroupRecord) -> impl Iterator<Item = u64> {
    let first_new = group.change.as_ref().map_or(u64::MAX, |change| change.first_new_member);
    let old = group
        .replicas
        .iter()
        .chain(group.removing_replicas())
        .filter(move |replica| replica.member < first_new);
    old.map(|replica| replica.node)
}
