//! The `convergence` invariant: once all faults are healed, the cluster reaches a consistent state.
//!
//! The cluster has converged when every node responds; every group has exactly one leader and is at the
//! newest config; the replicas of a group agree on term, applied index, voters and digest; and the
//! [`key_space`] invariant holds.
//!
//! The caller enforces the deadline, and the workload checks that a final write succeeds.

use std::collections::{BTreeMap, BTreeSet};

use super::key_space;
use crate::history::{NodeView, ReplicaView};

/// The state that the cluster must converge to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExpectedState {
    /// The number of the newest configuration.
    pub config: u64,
    /// The gid that owns each shard in that config. 0 means unassigned.
    pub owners: Vec<u64>,
    /// The nodes that host each existing group, including the controller (gid 0).
    pub groups: BTreeMap<u64, BTreeSet<u64>>,
}

/// Describes each unmet convergence condition; the result is empty if the cluster has converged. `views`
/// holds one view per node, all taken at about the same time.
pub fn unmet_conditions(views: &[NodeView], expected: &ExpectedState) -> Vec<String> {
    let unresponsive = views.iter().filter(|view| view.replicas.is_none());
    let mut problems: Vec<String> =
        unresponsive.map(|view| format!("node {} is not responding", view.node)).collect();
    problems.extend(stale_replicas(views, expected));
    for (gid, nodes) in &expected.groups {
        problems.extend(check_group(views, *gid, nodes, expected.config));
    }
    if problems.is_empty() {
        problems = key_space::check(views, &expected.owners);
    }
    problems
}

fn group_name(gid: u64) -> String {
    if gid == 0 { "the controller".to_owned() } else { format!("group {gid}") }
}

/// Describes the replicas that should have been removed.
fn stale_replicas(views: &[NodeView], expected: &ExpectedState) -> Vec<String> {
    let hosted = |node: u64, gid: u64| expected.groups.get(&gid).is_some_and(|nodes| nodes.contains(&node));
    let all =
        views.iter().flat_map(|view| view.replicas.iter().flatten().map(|replica| (view.node, replica.gid)));
    let stale = all.filter(|(node, gid)| !hosted(*node, *gid));
    stale.map(|(node, gid)| format!("node {node} still has a replica of {}", group_name(gid))).collect()
}

fn check_group(views: &[NodeView], gid: u64, nodes: &BTreeSet<u64>, config: u64) -> Vec<String> {
    let name = group_name(gid);
    let mut replicas: Vec<(u64, &ReplicaView)> = Vec::new();
    let mut problems = Vec::new();
    for node in nodes {
        let on_node =
            views.iter().filter(|view| view.node == *node).flat_map(|view| view.replicas.iter().flatten());
        match on_node.filter(|replica| replica.gid == gid).max_by_key(|replica| replica.incarnation) {
            None => problems.push(format!("{name} has no replica on node {node}")),
            Some(replica) if replica.role == "stopped" || !replica.problem.is_empty() => {
                problems.push(format!("{name} on node {node} is {}: {}", replica.role, replica.problem));
            }
            Some(replica) => replicas.push((*node, replica)),
        }
    }
    let leaders: Vec<u64> =
        replicas.iter().filter(|(_, replica)| replica.role == "leader").map(|(node, _)| *node).collect();
    if leaders.len() != 1 {
        problems.push(format!("{name} has {} leaders, on nodes {leaders:?}", leaders.len()));
    }
    if let Some((first, rest)) = replicas.split_first() {
        problems.extend(rest.iter().filter_map(|other| compare_replicas(&name, *first, *other)));
        problems.extend(check_config_is_newest(&name, *first, config));
    }
    problems
}

fn check_config_is_newest(name: &str, (node, replica): (u64, &ReplicaView), config: u64) -> Option<String> {
    (replica.config != config)
        .then(|| format!("{name} on node {node} is at config {}, the newest is {config}", replica.config))
}

fn compare_replicas(
    name: &str,
    (node, first): (u64, &ReplicaView),
    (other_node, other): (u64, &ReplicaView),
) -> Option<String> {
    let voters = |replica: &ReplicaView| replica.voters.iter().copied().collect::<BTreeSet<u64>>();
    let differ = |message: &str, first: String, other: String| {
        Some(format!("{name}: {message} {first} on node {node}, {other} on node {other_node}"))
    };
    if first.term != other.term {
        return differ("term", first.term.to_string(), other.term.to_string());
    }
    if first.applied != other.applied {
        return differ("applied", first.applied.to_string(), other.applied.to_string());
    }
    if voters(first) != voters(other) {
        return differ("voters", format!("{:?}", voters(first)), format!("{:?}", voters(other)));
    }
    if first.digest != other.digest {
        return differ("digest", format!("{:x?}", first.digest), format!("{:x?}", other.digest));
    }
    None
}
