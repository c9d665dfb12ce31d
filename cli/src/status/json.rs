//! The output of `flotilla status --json`. Fields of `GetStatus` keep their names from `node_status.proto`.
//!
//! Its nested messages derive `Serialize`, and `proto/messages/build.rs` lists the fields that they omit.

use std::collections::BTreeMap;

use flotilla_admin::health::{ClusterView, Health, ProbedNode};
use flotilla_proto::kv_v1::{GetStatusResponse, MoveProgress};
use serde_json::{Value, json};

use crate::ctl::show;

/// Returns the whole status as JSON.
pub fn render(view: &ClusterView, health: &Health) -> Value {
    let finished: Vec<_> =
        super::finished_moves(view).iter().map(|(gid, shard_move)| finished_move(*gid, shard_move)).collect();
    let mut serving: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for shard in health.shards.iter().filter(|shard| shard.served) {
        serving.entry(shard.owner).or_default().push(shard.shard);
    }
    json!({
        "cluster": view.cluster,
        "cluster_version": view.config.as_ref().map(|config| config.cluster_version),
        "healthy": health.is_healthy(),
        "problems": health.problems,
        "clock_jumps": health.clock_jumps,
        "recoveries": view.registry.recoveries.iter().map(crate::recover::show::recovery_json).collect::<Vec<_>>(),
        "blockers": view.scheduler.as_ref().map(|scheduler| &scheduler.blockers),
        "config": view.config.as_ref().map(|config| show::config_json(config, &view.registry)),
        "auto_join": view.scheduler.as_ref().and_then(show::auto_join),
        "balancing": view.scheduler.as_ref().and_then(show::balancing),
        "revision": view.registry.revision,
        "groups": show::groups_json(&view.registry),
        "group_health": health.groups,
        "serving": serving,
        "active_moves": health.moves,
        "finished_moves": finished,
        "freezes": health.freezes,
        "backups": view.backups.as_ref().map(super::backups::json),
        "nodes": view.nodes.iter().map(|probed| node(view, probed)).collect::<Vec<_>>(),
    })
}

fn finished_move(gid: u64, shard_move: &MoveProgress) -> Value {
    let mut value = json!(shard_move);
    value["to"] = json!(gid);
    value
}

fn node(view: &ClusterView, probed: &ProbedNode) -> Value {
    let mut value = match &probed.status {
        Ok(status) => node_status(status, &probed.address),
        Err(reason) => {
            json!({ "node": probed.node, "address": probed.address, "reachable": false, "error": reason })
        }
    };
    let liveness = view.scheduler.as_ref().and_then(|scheduler| show::node_liveness(scheduler, probed.node));
    value["peer_address"] = json!(view.registry.node(probed.node).map(|record| &record.peer_address));
    value["cluster_version_max"] = json!(view.registry.node(probed.node).map(|it| it.cluster_version_max));
    value["zone"] = json!(view.registry.zone(probed.node));
    value["drained"] = json!(view.registry.node(probed.node).map(|record| record.drained));
    value["health"] = json!(liveness.map(|liveness| &liveness.health));
    value["silent_ms"] = json!(liveness.map(|liveness| liveness.silent_ms));
    value
}

fn node_status(status: &GetStatusResponse, address: &str) -> Value {
    json!({
        "node": status.node,
        "address": if status.address.is_empty() { address } else { &status.address },
        "reachable": true,
        "cluster": status.cluster,
        "version": status.version,
        "disk": status.disk.to_string(),
        "waiting_reason": Some(&status.waiting_reason).filter(|reason| !reason.is_empty()),
        "uptime_ms": status.uptime_ms,
        "clock_ms": status.clock_ms,
        "certificate_expires_ms": status.certificate_expires_ms,
        "ca_expires_ms": status.ca_expires_ms,
        "memory_bytes": status.memory_bytes,
        "disk_status": status.disk_status,
        "storage_bytes": status.storage_bytes,
        "config": status.config,
        "revision": status.revision,
        "replicas": status.replicas,
    })
}
