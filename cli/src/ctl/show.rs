//! Formats configs, groups and nodes as JSON and as tables.

use std::collections::BTreeMap;

use flotilla_proto::ctrl_v1::{
    GetSchedulerStatusResponse, GroupRecord, GroupState, NodeRecord, Registry, ShardConfig,
    get_scheduler_status_response,
};
use flotilla_proto::format::{change_cause as cause_name, group_state as state_name, millis};
use serde_json::{Value, json};

use crate::table::{self, format_ranges, table};

/// Returns the current nodes of each group that was a member in `config`. A shard owner that is missing from
/// the registry is listed without nodes.
fn group_nodes(config: &ShardConfig, registry: &Registry) -> BTreeMap<u64, Vec<u64>> {
    let is_member = |group: &&GroupRecord| {
        group.gid != 0
            && group.incarnation <= config.num
            && (group.leave_config == 0 || group.leave_config > config.num)
    };
    let nodes = |group: &GroupRecord| group.replicas.iter().map(|replica| replica.node).collect();
    let mut by_group: BTreeMap<u64, Vec<u64>> =
        registry.groups.iter().filter(is_member).map(|group| (group.gid, nodes(group))).collect();
    for gid in config.shards.iter().filter(|gid| **gid != 0) {
        by_group.entry(*gid).or_default();
    }
    by_group
}

/// Returns `{"num": n, "shards": [gid, ...], "groups": {gid: [node, ...]}}`.
pub fn config_json(config: &ShardConfig, registry: &Registry) -> Value {
    json!({ "num": config.num, "shards": config.shards, "groups": group_nodes(config, registry) })
}

/// Formats `config` as a table of groups with their nodes and shards, followed by the `pinned` shards.
pub fn config_text(config: &ShardConfig, registry: &Registry, pinned: &[u32]) -> String {
    let mut rows = table([">group", "nodes", ">shards", "shard ids"]);
    let shards_of = |gid: u64| -> Vec<u32> {
        let owned = config.owners().filter(|(_, owner)| owner.get() == gid);
        owned.map(|(shard, _)| shard.get()).collect()
    };
    for (gid, nodes) in group_nodes(config, registry) {
        let shards = shards_of(gid);
        rows.add_row([gid.to_string(), join_ids(&nodes), shards.len().to_string(), format_ranges(&shards)]);
    }
    let unassigned = shards_of(0);
    if !unassigned.is_empty() {
        rows.add_row([
            "unassigned".into(),
            String::new(),
            unassigned.len().to_string(),
            format_ranges(&unassigned),
        ]);
    }
    let pins = match pinned {
        [] => String::new(),
        _ => format!("\npinned shards: {}\n", format_ranges(pinned)),
    };
    format!("config {}\n\n{}{pins}", config.num, table::render(&rows))
}

fn join_ids(numbers: &[u64]) -> String {
    numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

/// Returns every group in the registry as JSON.
pub fn groups_json(registry: &Registry) -> Vec<Value> {
    registry.groups.iter().map(group_json).collect()
}

fn group_json(group: &GroupRecord) -> Value {
    let replica = |replica: &flotilla_proto::ctrl_v1::Replica| {
        let node = replica.node;
        let member = replica.member;
        let disk = replica.disk.to_string();
        json!({ "node": node, "member": member, "disk": disk })
    };
    json!({
        "gid": group.gid,
        "incarnation": group.incarnation,
        "state": state_name(group.state()),
        "initialised": group.initialised,
        "settled": group.settled,
        "leave_config": group.leave_config,
        "replicas": group.replicas.iter().map(replica).collect::<Vec<_>>(),
        "change": group.change.as_ref().map(|change| json!({
            "cause": cause_name(change.cause()),
            "adding_node": change.adding_node,
            "removing_nodes": change.removing.iter().map(|replica| replica.node).collect::<Vec<_>>(),
        })),
    })
}

/// Returns the liveness of `node` as the controller leader sees it.
pub fn node_liveness(
    scheduler: &GetSchedulerStatusResponse,
    node: u64,
) -> Option<&get_scheduler_status_response::Node> {
    scheduler.nodes.iter().find(|liveness| liveness.node == node)
}

/// Formats a node's liveness: `alive`, `no heartbeat for 12.0 s`.
pub fn health_text(liveness: &get_scheduler_status_response::Node) -> String {
    let silence = format!("no heartbeat for {}", millis(liveness.silent_ms));
    match liveness.health.as_str() {
        "alive" if liveness.stopping => "stopping".to_owned(),
        "alive" => "alive".to_owned(),
        "lost" => format!("lost: {silence}"),
        _ => silence,
    }
}

/// Formats the reasons why the scheduler cannot place replicas, one per line.
fn blockers_text(scheduler: &GetSchedulerStatusResponse) -> String {
    scheduler.blockers.iter().map(|blocker| format!("the scheduler is blocked: {blocker}\n")).collect()
}

/// Returns the scheduler's account of the next steps of balancing, if any is pending.
pub fn balancing(scheduler: &GetSchedulerStatusResponse) -> Option<&str> {
    Some(scheduler.balancing.as_str()).filter(|text| !text.is_empty())
}

/// Returns the scheduler's account of the shard moves that it makes or suggests, if there are any.
pub fn shard_balancing(scheduler: &GetSchedulerStatusResponse) -> Option<&str> {
    Some(scheduler.shard_balancing.as_str()).filter(|text| !text.is_empty())
}

/// Returns the scheduler's account of the cluster setting `auto-groups` or `groups-per-node`, if one is on.
pub fn auto_join(scheduler: &GetSchedulerStatusResponse) -> Option<&str> {
    Some(scheduler.auto_join.as_str()).filter(|text| !text.is_empty())
}

/// Returns every node in the registry as JSON.
pub fn nodes_json(registry: &Registry, scheduler: &GetSchedulerStatusResponse) -> Vec<Value> {
    let node = |record: &NodeRecord| {
        let liveness = node_liveness(scheduler, record.node);
        json!({
            "node": record.node,
            "address": record.address,
            "peer_address": record.peer_address,
            "zone": record.zone,
            "disk": record.disk.to_string(),
            "drained": record.drained,
            "groups": hosted_groups(registry, record.node),
            "leaders": liveness.map(|liveness| liveness.leaders),
            "health": liveness.map(|liveness| &liveness.health),
            "silent_ms": liveness.map(|liveness| liveness.silent_ms),
        })
    };
    registry.nodes.iter().map(node).collect()
}

/// Returns the groups that have a replica on `node` and are not torn down.
fn hosted_groups(registry: &Registry, node: u64) -> Vec<u64> {
    let is_hosted =
        |group: &&GroupRecord| group.state() != GroupState::TornDown && group.has_replica_on(node);
    registry.groups.iter().filter(is_hosted).map(|group| group.gid).collect()
}

/// Formats every node in the registry as a table, followed by the scheduler's blockers.
pub fn nodes_text(registry: &Registry, scheduler: &GetSchedulerStatusResponse) -> String {
    let mut rows =
        table([">node", "address", "peer address", "zone", "groups (0 is the controller)", "state"]);
    for record in &registry.nodes {
        let groups = join_ids(&hosted_groups(registry, record.node));
        let drained = record.drained.then(|| "drained".to_owned());
        let state: Vec<String> =
            node_liveness(scheduler, record.node).map(health_text).into_iter().chain(drained).collect();
        rows.add_row([
            record.node.to_string(),
            record.address.clone(),
            record.peer_address.clone(),
            record.zone.clone(),
            groups,
            state.join(", "),
        ]);
    }
    let auto_join = auto_join(scheduler).map(|text| format!("{text}\n")).unwrap_or_default();
    table::render(&rows) + &auto_join + &blockers_text(scheduler)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::ctrl_v1::Replica;

    #[test]
    fn config_lists_groups_that_existed_at_its_number() {
        let group = |gid, incarnation, leave_config| GroupRecord {
            gid,
            incarnation,
            leave_config,
            replicas: vec![Replica { node: gid + 10, member: 1, disk: 1 }],
            ..GroupRecord::default()
        };
        let groups = vec![group(0, 0, 0), group(1, 1, 0), group(2, 1, 3), group(3, 4, 0)];
        let registry = Registry { groups, ..Registry::default() };
        let at = |num| {
            config_json(&ShardConfig { num, shards: vec![1, 9], cluster_version: 1 }, &registry)["groups"]
                .clone()
        };
        assert_eq!(at(2), json!({ "1": [11], "2": [12], "9": [] }));
        assert_eq!(at(3), json!({ "1": [11], "9": [] }));
        assert_eq!(at(4), json!({ "1": [11], "3": [13], "9": [] }));
    }
}
