//! The `GetStatus` responses of all nodes, and queries on them.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{
    GetDigestRequest, GetStatusRequest, GetStatusResponse, GroupStatus, ReplicaStatus, ShardPhase,
    ShardStatus,
};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::future::join_all;
use tokio::time::timeout;

use super::NodeProcess;

/// The timeout of one call. It is long enough that a node on a busy host is not missing from a view.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a paused node, which delays the whole view.
const PAUSED_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The status of every node at roughly the same time.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The status of each node that responded, by node id.
    pub nodes: BTreeMap<u64, GetStatusResponse>,
    /// The error for each node that did not respond, by node id.
    pub unreachable: BTreeMap<u64, String>,
}

/// A replica together with the node that hosts it.
#[derive(Clone, Copy, Debug)]
pub struct NodeReplica<'a> {
    /// The node id.
    pub node: u64,
    /// The replica's status.
    pub replica: &'a ReplicaStatus,
}

impl ClusterView {
    /// Calls `GetStatus` on all nodes concurrently. Each is given as its id, address and timeout.
    pub async fn collect(env: &Environment, targets: &[(u64, String, Duration)]) -> Self {
        let requests = targets
            .iter()
            .map(async |(node, address, limit)| (*node, fetch_status(env, address, *limit).await));
        let mut view = Self::default();
        for (node, response) in join_all(requests).await {
            match response {
                Ok(status) => drop(view.nodes.insert(node, status)),
                Err(reason) => drop(view.unreachable.insert(node, reason)),
            }
        }
        view
    }

    /// Returns the replicas of a group on the nodes that responded.
    pub fn replicas(&self, gid: u64) -> impl Iterator<Item = NodeReplica<'_>> {
        let all = self.nodes.iter().flat_map(|(node, status)| {
            status.replicas.iter().map(|replica| NodeReplica { node: *node, replica })
        });
        all.filter(move |entry| entry.replica.gid == gid)
    }

    /// Returns the leader of a group. If several replicas claim to lead, returns the one with the highest
    /// group incarnation and term. It may have lost its quorum.
    pub fn leader(&self, gid: u64) -> Option<NodeReplica<'_>> {
        let leaders =
            self.replicas(gid).filter(|entry| matches!(&*entry.replica.role, "leader" | "isolated"));
        leaders.max_by_key(|entry| (entry.replica.incarnation, entry.replica.term))
    }

    /// Returns the nodes that host a replica of the group other than its leader.
    pub fn followers(&self, gid: u64) -> Vec<u64> {
        let leader = self.leader(gid).map(|entry| entry.node);
        self.replicas(gid).map(|entry| entry.node).filter(|node| Some(*node) != leader).collect()
    }

    /// Returns the group's status as reported by its leader.
    pub fn group(&self, gid: u64) -> Option<&GroupStatus> {
        self.leader(gid)?.replica.group.as_ref()
    }

    /// Returns a shard's status as reported by the group's leader, or `None` if the group has no leader or
    /// the shard is absent.
    pub fn shard(&self, gid: u64, shard: u32) -> Option<&ShardStatus> {
        self.group(gid)?.shards.iter().find(|status| status.shard == shard)
    }

    /// Returns a shard's phase at the group's leader. The phase is also `Absent` if there is no leader.
    pub fn phase(&self, gid: u64, shard: u32) -> ShardPhase {
        self.shard(gid, shard).map_or(ShardPhase::Absent, ShardStatus::phase)
    }

    /// Formats the view for failure messages, one line per node and per replica.
    pub fn describe(&self) -> String {
        let mut lines = Vec::new();
        for (node, status) in &self.nodes {
            lines.push(format!("node {node}: config {}, revision {}", status.config, status.revision));
            lines.extend(status.replicas.iter().map(describe_replica));
        }
        lines.extend(
            self.unreachable.iter().map(|(node, reason)| format!("node {node} is unreachable: {reason}")),
        );
        lines.join("\n")
    }
}

fn describe_replica(replica: &ReplicaStatus) -> String {
    let ReplicaStatus { gid, member, role, term, applied, committed, leader_node, .. } = replica;
    let mut line = format!(
        "  group {gid} member {member}: {role} of term {term}, leader n{leader_node}, \
         applied {applied} of {committed}"
    );
    if !replica.last_error.is_empty() {
        line += &format!(", last error: {}", replica.last_error);
    }
    if let Some(group) = &replica.group {
        line += &format!(
            ", config {} settled {} pending source GCs {}:",
            group.config, group.settled, group.pending_source_gcs
        );
        for shard in &group.shards {
            line += &format!(" {}={:?}@{}", shard.shard, shard.phase(), shard.config);
        }
    }
    for progress in &replica.moves {
        if !progress.last_error.is_empty() {
            line += &format!("; shard {}: {}", progress.shard, progress.last_error);
        }
    }
    line
}

/// Returns how long a view waits for the status of `process`.
pub(super) fn status_timeout(process: &NodeProcess) -> Duration {
    if process.is_paused() { PAUSED_STATUS_TIMEOUT } else { STATUS_TIMEOUT }
}

async fn fetch_status(
    env: &Environment,
    address: &str,
    limit: Duration,
) -> Result<GetStatusResponse, String> {
    let service = env.network.connect(address, ConnectionClass::Client).map_err(|error| error.to_string())?;
    let mut node = ShardKvServiceClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
    match timeout(limit, node.get_status(GetStatusRequest { gid: None })).await {
        Ok(response) => {
            response.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
        }
        Err(_) => Err(format!("no response within {limit:?}")),
    }
}

/// Returns the applied index of one replica and its digest at that index.
///
/// # Errors
/// Fails if the call fails or times out, or if the node hosts no replica of the group.
pub async fn fetch_digest(
    env: &Environment,
    address: &str,
    gid: u64,
    limit: Duration,
) -> Result<(u64, u64), String> {
    let service = env.network.connect(address, ConnectionClass::Client).map_err(|error| error.to_string())?;
    let mut node = ShardKvServiceClient::new(service);
    match timeout(limit, node.get_digest(GetDigestRequest { gid, slice: None })).await {
        Ok(Ok(response)) if response.get_ref().found => {
            Ok((response.get_ref().applied, response.get_ref().digest))
        }
        Ok(Ok(_)) => Err(format!("{address} hosts no replica of group {gid}")),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("GetDigest timed out".to_owned()),
    }
}
