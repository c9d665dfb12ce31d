//! Assesses the health of a cluster. A moving shard is healthy while a group serves it or it is in cutover.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_node::READY_LAG_MAX;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, Replica};
use flotilla_proto::kv_v1::{ReplicaStatus, ShardPhase, ShardStatus};

use crate::probe::ClusterView;
use crate::table::format_ranges;

/// The health of a [`ClusterView`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Health {
    /// One sentence per problem; empty if the cluster is healthy.
    pub problems: Vec<String>,
    /// The shards that each group serves now.
    pub serving: BTreeMap<u64, Vec<u32>>,
    /// The shards in cutover: the source has sealed them (stopped serving them) and the target has not yet
    /// applied the last chunk.
    pub sealed: Vec<u32>,
}

impl Health {
    /// Returns the number of shards that are being served.
    pub fn serving_count(&self) -> usize {
        self.serving.values().map(Vec::len).sum()
    }
}

/// Returns the groups in the registry that are not torn down.
pub fn active_groups(view: &ClusterView) -> impl Iterator<Item = &GroupRecord> {
    view.registry.groups.iter().filter(|group| group.state() != GroupState::TornDown)
}

/// Returns the shards that the leader of group `gid` reports; empty if it has no reachable leader.
pub fn leader_shards(view: &ClusterView, gid: u64) -> &[ShardStatus] {
    let group = view.leader(gid).and_then(|(_, replica)| replica.group.as_ref());
    group.map_or(&[], |group| &group.shards)
}

/// Checks the nodes, the controller, the groups and the shards of `view`.
pub fn assess(view: &ClusterView) -> Health {
    let mut health = Health::default();
    check_nodes(view, &mut health);
    health.problems.extend(super::disks::problems(view));
    check_controller(view, &mut health);
    for group in active_groups(view) {
        check_group(view, group, &mut health);
    }
    check_shards(view, &mut health);
    if let Some(recovery) = view.registry.active_recovery() {
        let (id, phase) = (recovery.id, crate::recover::show::phase_text(recovery));
        health
            .problems
            .push(format!("recovery {id} is not complete ({phase}); see `flotilla recover verify`"));
    }
    health.problems.extend(super::clock::problems(view));
    health
}

fn check_nodes(view: &ClusterView, health: &mut Health) {
    for probed in &view.nodes {
        if let Some(status) = probed.status.as_ref().ok().filter(|status| !status.waiting_reason.is_empty()) {
            let (node, reason) = (status.node, &status.waiting_reason);
            health.problems.push(format!("node {node} ({}) is waiting: {reason}", probed.address));
        }
        let (Err(reason), node) = (&probed.status, probed.node) else { continue };
        let name = if node == 0 { "a node".to_owned() } else { format!("node {node}") };
        let problem = format!("{name} ({}) is unreachable: {reason}", probed.address);
        match view
            .registry
            .node(node)
            .filter(|_| !active_groups(view).any(|group| group.has_replica_on(node)))
        {
            Some(empty) if empty.drained => {}
            Some(_) => health.problems.push(format!(
                "{problem}; it hosts no replicas, so if it is permanently gone, run `flotilla ctl \
                 remove-node {node}`"
            )),
            None => health.problems.push(problem),
        }
    }
}

fn check_controller(view: &ClusterView, health: &mut Health) {
    // Nodes that are all waiting to be initialised have said so.
    let is_waiting =
        |probed: &crate::probe::ProbedNode| probed.status.as_ref().is_ok_and(|it| it.bootstrap == 0);
    if view.config.is_none() && (view.nodes.is_empty() || !view.nodes.iter().all(is_waiting)) {
        health.problems.push("no controller replica is reachable, so shard health is unknown".to_owned());
    }
}

fn check_group(view: &ClusterView, group: &GroupRecord, health: &mut Health) {
    let name = group_name(group.gid);
    let reachable: BTreeSet<u64> =
        view.nodes.iter().filter(|probed| probed.status.is_ok()).map(|probed| probed.node).collect();
    let unreachable = group.replicas.iter().filter(|replica| !reachable.contains(&replica.node)).count();
    let has_other_disk = |replica: &&Replica| {
        let mut statuses = view.nodes.iter().filter_map(|probed| probed.status.as_ref().ok());
        statuses.any(|status| status.node == replica.node && status.disk != replica.disk)
    };
    let (wiped, total) = (group.replicas.iter().filter(has_other_disk).count(), group.replicas.len());
    // A survivor may still report itself as the leader.
    if wiped > 0 && 2 * (unreachable + wiped) >= total {
        health.problems.push(format!(
            "{name} has no quorum: {wiped} of its {total} replicas are on nodes that run with another data \
             directory; mount the disks or correct --dir, or see `flotilla recover --help` if the data is gone \
             for good"
        ));
    } else if view.leader(group.gid).is_none() {
        health.problems.push(match unreachable {
            0 => format!("{name} has no leader (an election may be in progress)"),
            _ if 2 * unreachable >= total => format!(
                "{name} has no leader: {unreachable} of its {total} replicas are unreachable; start their nodes, \
                 or see `flotilla recover --help` if their data is gone for good"
            ),
            _ => format!("{name} has no leader: {unreachable} of its {total} replicas are unreachable"),
        });
    }
    for replica in group.replicas.iter().filter(|replica| reachable.contains(&replica.node)) {
        let node = replica.node;
        // A replica that could not be opened reports its error without a member id.
        let reported = view.replicas(group.gid).find(|(replica_node, status)| {
            *replica_node == node && (status.member == replica.member || status.member == 0)
        });
        match reported {
            None => health.problems.push(format!("node {node} has not opened its replica of {name} yet")),
            Some((_, status)) if status.role == "stopped" || !status.last_error.is_empty() => {
                let reason =
                    if status.last_error.is_empty() { "no reason given" } else { &status.last_error };
                health.problems.push(format!("{name} on node {node} ({}): {reason}", status.role));
            }
            Some((_, status)) => {
                let problem =
                    view.leader(group.gid).and_then(|(_, leader)| replica_lag_problem(status, leader));
                health.problems.extend(problem.map(|problem| format!("{name} on node {node} {problem}")));
            }
        }
    }
}

/// Describes why `replica` is not caught up with `leader`, if it is not. A rolling restart must wait for such
/// a replica before it stops the next node.
fn replica_lag_problem(replica: &ReplicaStatus, leader: &ReplicaStatus) -> Option<String> {
    let behind = leader.committed.saturating_sub(replica.applied);
    if replica.leader_node == 0 {
        Some("has not heard from its leader".to_owned())
    } else if replica.last_log.max(replica.applied) < leader.purged {
        Some("needs a snapshot".to_owned())
    } else {
        (behind > READY_LAG_MAX).then(|| format!("is {behind} entries behind"))
    }
}

/// Returns the name of a group for messages: `group 3`, or `the controller`.
pub fn group_name(gid: u64) -> String {
    if gid == 0 { "the controller".to_owned() } else { format!("group {gid}") }
}

fn check_shards(view: &ClusterView, health: &mut Health) {
    let Some(config) = &view.config else { return };
    let mut served: BTreeMap<u32, u64> = BTreeMap::new();
    let mut sealed = BTreeSet::new();
    for group in active_groups(view) {
        for shard in leader_shards(view, group.gid) {
            match shard.phase() {
                ShardPhase::Serving | ShardPhase::Gcing | ShardPhase::BePulling => {
                    served.insert(shard.shard, group.gid);
                }
                ShardPhase::Sealed => {
                    sealed.insert(shard.shard);
                }
                ShardPhase::Absent | ShardPhase::Pulling => {}
            }
        }
    }
    let mut missing: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for (shard, owner) in config.owners() {
        let (shard, owner) = (shard.get(), owner.get());
        match served.get(&shard) {
            Some(gid) => health.serving.entry(*gid).or_default().push(shard),
            None if sealed.contains(&shard) => health.sealed.push(shard),
            None => missing.entry(owner).or_default().push(shard),
        }
    }
    health.problems.extend(missing.iter().map(|(owner, shards)| not_served_message(view, *owner, shards)));
}

fn not_served_message(view: &ClusterView, owner: u64, shards: &[u32]) -> String {
    let subject = match shards {
        [shard] => format!("shard {shard} is not served"),
        _ => format!("shards {} are not served", format_ranges(shards)),
    };
    let reason = match (owner, view.leader(owner)) {
        (0, _) => "no group has joined yet (flotilla ctl join GID=NODE,NODE,NODE)".to_owned(),
        (_, None) => format!("group {owner} owns them and has no leader"),
        _ => format!("group {owner} has not received them yet"),
    };
    format!("{subject}: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::ProbedNode;
    use flotilla_proto::ctrl_v1::{NodeRecord, Replica, ShardConfig};
    use flotilla_proto::kv_v1::{GetStatusResponse, GroupStatus};

    fn shard(shard: u32, phase: ShardPhase) -> ShardStatus {
        ShardStatus { shard, phase: phase.into(), ..ShardStatus::default() }
    }

    fn leader(gid: u64, shards: Vec<ShardStatus>) -> ReplicaStatus {
        let group = Some(GroupStatus { shards, ..GroupStatus::default() });
        let role = "leader".into();
        ReplicaStatus { gid, member: gid, role, term: 1, leader_node: 1, group, ..ReplicaStatus::default() }
    }

    /// Returns a view of one node, which hosts the only replica of groups 1 and 2.
    fn view(owners: Vec<u64>, replicas: Vec<ReplicaStatus>) -> ClusterView {
        let record = |gid| GroupRecord {
            gid,
            replicas: vec![Replica { node: 1, member: gid, disk: 0 }],
            ..GroupRecord::default()
        };
        let mut view =
            ClusterView { config: Some(ShardConfig { num: 3, shards: owners }), ..ClusterView::default() };
        view.registry.groups = vec![record(1), record(2)];
        view.registry.nodes = vec![NodeRecord { node: 1, ..NodeRecord::default() }];
        let status = GetStatusResponse { node: 1, replicas, ..GetStatusResponse::default() };
        view.nodes = vec![ProbedNode { node: 1, address: "a:1".into(), status: Ok(status) }];
        view
    }

    #[test]
    fn moving_shard_is_healthy_while_source_serves_it() {
        let first = leader(1, vec![shard(0, ShardPhase::Serving), shard(1, ShardPhase::BePulling)]);
        let second = leader(2, vec![shard(1, ShardPhase::Pulling)]);
        let health = assess(&view(vec![1, 2], vec![first, second]));
        assert_eq!(health.problems, Vec::<String>::new());
        assert_eq!(health.serving, BTreeMap::from([(1, vec![0, 1])]));
    }

    #[test]
    fn reports_unserved_shard_with_reason() {
        let first = leader(1, vec![shard(0, ShardPhase::Serving)]);
        let follower = ReplicaStatus { role: "follower".into(), ..leader(2, vec![]) };
        let health = assess(&view(vec![1, 2, 0], vec![first, follower]));
        let problems = health.problems.join("\n");
        assert!(problems.contains("group 2 has no leader"), "{problems}");
        assert!(problems.contains("shard 1 is not served: group 2 owns"), "{problems}");
        assert!(problems.contains("shard 2 is not served: no group has joined"), "{problems}");
    }

    #[test]
    fn lagging_replica_is_unhealthy() {
        let problems = |leader_node, applied| {
            let leading = leader(1, vec![shard(0, ShardPhase::Serving)]);
            let leading = ReplicaStatus { committed: 5000, applied: 5000, purged: 2000, ..leading };
            let mut view = view(vec![1], vec![leading, leader(2, vec![])]);
            view.registry.groups[0].replicas.push(Replica { node: 2, member: 9, disk: 0 });
            let follower =
                ReplicaStatus { gid: 1, member: 9, leader_node, applied, ..ReplicaStatus::default() };
            let status =
                GetStatusResponse { node: 2, replicas: vec![follower], ..GetStatusResponse::default() };
            view.nodes.push(ProbedNode { node: 2, address: "b:1".into(), status: Ok(status) });
            assess(&view).problems.join("\n")
        };
        assert_eq!(problems(1, 4000), "");
        assert_eq!(problems(1, 3999), "group 1 on node 2 is 1001 entries behind");
        assert_eq!(problems(1, 1999), "group 1 on node 2 needs a snapshot");
        assert_eq!(problems(0, 5000), "group 1 on node 2 has not heard from its leader");
    }

    #[test]
    fn reports_unreachable_node_and_missing_replica() {
        let mut down = view(vec![1], vec![leader(1, vec![shard(0, ShardPhase::Serving)])]);
        let problems = assess(&down).problems.join("\n");
        assert!(problems.contains("node 1 has not opened its replica of group 2 yet"), "{problems}");
        down.nodes[0].status = Err("connection refused".into());
        let problems = assess(&down).problems.join("\n");
        assert!(problems.contains("node 1 (a:1) is unreachable: connection refused"), "{problems}");
        assert!(problems.contains("1 of its 1 replicas are unreachable"), "{problems}");
    }
}
