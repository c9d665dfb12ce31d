//! The output of `flotilla status --json`. Fields of `GetStatus` keep their names from `node_status.proto`.

use std::collections::BTreeMap;

use flotilla_admin::health::{ClusterView, Health, ProbedNode};
use flotilla_proto::kv_v1::{
    GetStatusResponse, GroupStatus, MemberStatus, MoveProgress, MoveStatus, ReplicaStatus, ShardStatus,
};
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
    let mut value = move_progress(shard_move);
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
        "disk_status": status.disk_status.as_ref().map(super::disks::json),
        "storage_bytes": status.storage_bytes,
        "config": status.config,
        "revision": status.revision,
        "replicas": status.replicas.iter().map(replica).collect::<Vec<_>>(),
    })
}

fn replica(status: &ReplicaStatus) -> Value {
    json!({
        "gid": status.gid,
        "incarnation": status.incarnation,
        "member": status.member,
        "role": status.role,
        "has_quorum": status.has_quorum,
        "quorum_missing_ms": status.quorum_missing_ms,
        "hibernating": status.hibernating,
        "change_ms": status.change_ms,
        "term": status.term,
        "leader_member": status.leader_member,
        "leader_node": status.leader_node,
        "applied": status.applied,
        "committed": status.committed,
        "last_log": status.last_log,
        "snapshot": status.snapshot,
        "purged": status.purged,
        "storage_bytes": status.storage_bytes,
        "members": status.members.iter().map(member).collect::<Vec<_>>(),
        "group": status.group.as_ref().map(group),
        "last_error": status.last_error,
        "moves": status.moves.iter().map(move_progress).collect::<Vec<_>>(),
    })
}

fn member(status: &MemberStatus) -> Value {
    json!({
        "member": status.member,
        "node": status.node,
        "peer_address": status.address,
        "voter": status.voter,
        "silent_ms": status.silent_ms,
        "lag": status.lag,
    })
}

fn group(status: &GroupStatus) -> Value {
    json!({
        "config": status.config,
        "settled": status.settled,
        "pending_source_gcs": status.pending_source_gcs,
        "shards": status.shards.iter().map(shard).collect::<Vec<_>>(),
    })
}

fn shard(status: &ShardStatus) -> Value {
    json!({
        "shard": status.shard,
        "phase": super::phase_name(status.phase()),
        "config": status.config,
        "keys": status.keys,
        "bytes": status.bytes,
        "sessions": status.sessions,
        "time_ms": status.time_ms,
        "id_time_ms": status.id_time_ms,
        "version": status.version,
        "moving": status.moving.as_ref().map(move_status),
        "intents": status.intents,
        "oldest_intent": status.oldest_intent.map(|intent| {
            json!({ "primary": intent.primary, "prepared_at_ms": intent.prepared_at_ms, "keys": intent.keys })
        }),
        "decisions": status.decisions,
        "feed_events": status.feed_events,
    })
}

fn move_status(status: &MoveStatus) -> Value {
    json!({
        "peer": status.peer,
        "config": status.config,
        "bytes_done": status.bytes_done,
        "bytes_remaining": status.bytes_remaining,
        "step": status.step,
    })
}

fn move_progress(status: &MoveProgress) -> Value {
    json!({
        "shard": status.shard,
        "config": status.config,
        "bytes": status.bytes,
        "bytes_per_second": status.bytes_per_second,
        "retries": status.retries,
        "failing_ms": status.failing_ms,
        "last_error": status.last_error,
        "pause_ms": status.pause_ms,
        "from": status.from,
        "bytes_remaining": status.bytes_remaining,
        "step": status.step,
        "eta_ms": status.eta_ms,
        "started_ms": status.started_ms,
        "elapsed_ms": status.elapsed_ms,
        "finished": status.finished,
        "throttled_ms": status.throttled_ms,
    })
}
