//! Asking every node how it is.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Registry, ShardConfig};
use flotilla_proto::kv_v1::{GetDigestRequest, GetStatusRequest, GetStatusResponse};
use flotilla_types::ClusterId;
use futures::stream::{self, StreamExt};
use tokio::time::Instant;

use crate::call::rpc;
use crate::client::Client;
use crate::context::ClientContext;
use crate::controller;
use crate::endpoint_error::EndpointError;
use crate::retry::Target;

/// How many nodes are asked at once.
const CONCURRENT_NODES_MAX: usize = 64;
/// How long one node may take; the client's timeout, if that is less.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The whole cluster, as its nodes describe it.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster.
    pub cluster: ClusterId,
    /// The newest configuration.
    pub config: Arc<ShardConfig>,
    /// The newest directory.
    pub registry: Arc<Registry>,
    /// Every node of the directory, by id.
    pub nodes: Vec<NodeStatus>,
}

/// One node.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// Its id.
    pub node: u64,
    /// Where it is asked.
    pub address: String,
    /// Its failure domain.
    pub zone: String,
    /// What it said, or why it did not.
    pub response: Result<GetStatusResponse, EndpointError>,
}

/// The digest of one replica.
#[derive(Clone, Debug)]
pub struct ReplicaDigest {
    /// The replica's node.
    pub node: u64,
    /// What it said, or why it did not.
    pub response: Result<Digest, EndpointError>,
}

/// A digest of a replica's rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Digest {
    /// Whether the node has a replica of the group at all.
    pub found: bool,
    /// How far the replica had applied its log. At equal numbers, digests are equal.
    pub applied: u64,
    /// The digest.
    pub digest: u64,
}

pub(crate) async fn cluster_status(client: &Client) -> ClusterStatus {
    let context = client.context();
    let deadline = Instant::now() + client.timeout().min(NODE_TIMEOUT);
    // Without a leader the last known directory has to do.
    if controller::refresh_topology(context, false, deadline).await.is_err() {
        drop(
            controller::refresh_topology(context, true, Instant::now() + client.timeout().min(NODE_TIMEOUT))
                .await,
        );
    }
    let view = context.topology.view();
    let deadline = Instant::now() + client.timeout().min(NODE_TIMEOUT);
    let nodes = view.registry.nodes.clone().into_iter().map(|record| async move {
        let target =
            Target { gid: 0, address: record.address.as_str().into(), deadline, maybe_duplicate: false };
        let response = fetch_node_status(context, &target).await;
        NodeStatus { node: record.node, address: record.address, zone: record.zone, response }
    });
    let nodes = stream::iter(nodes).buffered(CONCURRENT_NODES_MAX).collect().await;
    ClusterStatus { cluster: client.cluster(), config: view.config, registry: view.registry, nodes }
}

async fn fetch_node_status(
    context: &ClientContext,
    target: &Target,
) -> Result<GetStatusResponse, EndpointError> {
    let request = context.connections.request(GetStatusRequest { gid: None }, target.remaining());
    rpc(target, context.connections.kv(&target.address)?.get_status(request)).await
}

pub(crate) async fn digests(client: &Client, gid: u64) -> Vec<ReplicaDigest> {
    let context = client.context();
    let view = context.topology.view();
    let deadline = client.deadline();
    let replicas = view.registry.group(gid).map(|group| group.replicas.clone()).unwrap_or_default();
    let requests = replicas.into_iter().map(|replica| {
        let address = view.address(replica.node).unwrap_or_default();
        async move {
            let response =
                fetch_digest(context, &Target { gid, address, deadline, maybe_duplicate: false }).await;
            ReplicaDigest { node: replica.node, response }
        }
    });
    stream::iter(requests).buffered(CONCURRENT_NODES_MAX).collect().await
}

async fn fetch_digest(context: &ClientContext, target: &Target) -> Result<Digest, EndpointError> {
    let request = context.connections.request(GetDigestRequest { gid: target.gid }, target.remaining());
    let response = rpc(target, context.connections.kv(&target.address)?.get_digest(request)).await?;
    Ok(Digest { found: response.found, applied: response.applied, digest: response.digest })
}
