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
        "failures_survived": health.failures_survived(),
        "clock_jumps": health.clock_jumps,
        "recoveries": view.registry.recoveries.iter().map(crate::recover::show::recovery_json).collect::<Vec<_>>(),
        "blockers": view.scheduler.as_ref().map(|scheduler| &scheduler.blockers),
        "config": view.config.as_ref().map(|config| show::config_json(config, &view.registry)),
        "auto_join": view.scheduler.as_ref().and_then(show::auto_join),
        "balancing": view.scheduler.as_ref().and_then(show::balancing),
        "shard_balancing": view.scheduler.as_ref().and_then(show::shard_balancing),
        "shard_balancing_is_manual": view.scheduler.as_ref().map(|it| it.shard_balancing_is_manual),
        "hot_shards": health.hot_shards,
        "revision": view.registry.revision,
        "groups": show::groups_json(&view.registry),
        "group_health": health.groups,
        "serving": serving,
        "active_moves": health.moves,
        "finished_moves": finished,
        "freezes": health.freezes,
        "backups": view.backups.as_ref().map(super::backups::json),
        "etcd": view.keyspaces,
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
            json!({ "node": probed.node, "address": probed.address, "reachable": false, "error": reason.message })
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
        "cpu_percent": status.cpu_percent,
        "memory_bytes": status.memory_bytes,
        "disk_status": status.disk_status,
        "storage_bytes": status.storage_bytes,
        "config": status.config,
        "revision": status.revision,
        "replicas": status.replicas,
    })
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::{DiskStatus, GroupStatus, ReplicaStatus, ShardPhase, ShardStatus};

    use super::*;

    #[track_caller]
    fn assert_fields(object: &Value, expected: &str) {
        let mut expected: Vec<&str> = expected.split(' ').collect();
        expected.sort_unstable();
        let mut found: Vec<&str> = object.as_object().unwrap().keys().map(String::as_str).collect();
        found.sort_unstable();
        assert_eq!(found, expected);
    }

    /// Scripts depend on these names, so a new field of a message must be either skipped or added here.
    #[test]
    fn derived_json_has_exactly_the_released_fields() {
        let shard = ShardStatus {
            phase: ShardPhase::BePulling.into(),
            moving: Some(Default::default()),
            oldest_intent: Some(Default::default()),
            ..Default::default()
        };
        let replica = json!(ReplicaStatus {
            members: vec![Default::default()],
            moves: vec![Default::default()],
            group: Some(GroupStatus { shards: vec![shard], ..Default::default() }),
            ..Default::default()
        });
        let shard = &replica["group"]["shards"][0];
        let disk = json!(DiskStatus { scrub: Some(Default::default()), ..Default::default() });
        assert_eq!(shard["phase"], "BE_PULLING");
        assert_fields(
            &replica,
            "gid incarnation member role has_quorum quorum_missing_ms hibernating change_ms term \
             leader_member leader_node applied committed last_log snapshot purged storage_bytes members \
             group last_error moves",
        );
        assert_fields(&replica["members"][0], "member node peer_address voter silent_ms lag");
        assert_fields(
            &replica["moves"][0],
            "shard config bytes bytes_per_second retries failing_ms last_error pause_ms from \
             bytes_remaining step eta_ms started_ms elapsed_ms finished throttled_ms",
        );
        assert_fields(&replica["group"], "config settled pending_source_gcs shards");
        assert_fields(
            shard,
            "shard phase config keys bytes sessions time_ms id_time_ms version moving intents \
             oldest_intent decisions feed_events",
        );
        assert_fields(&shard["moving"], "peer config bytes_done bytes_remaining step");
        assert_fields(&shard["oldest_intent"], "primary prepared_at_ms keys");
        assert_fields(
            &disk,
            "state state_ms stalled_ms write_median_ms total_bytes free_bytes reserved_bytes \
             free_bytes_min shortfall_bytes shortfall_inodes delete_bytes refused_snapshot_bytes scrub",
        );
        assert_fields(&disk["scrub"], "running_bytes finished_ago_ms bytes error corrupt");
    }
}
