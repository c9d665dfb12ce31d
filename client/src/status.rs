//! Collects the status of all nodes and the digests of a group's replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Registry, ShardConfig};
use flotilla_proto::kv_v1::{Consistency, GetDigestRequest, GetStatusRequest, GetStatusResponse};
use flotilla_types::ClusterId;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use tokio::time::Instant;

use crate::client::Client;
use crate::context::ClientContext;
use crate::controller;
use crate::endpoint_error::EndpointError;
use crate::failover::list_leaders;
use crate::retry::AttemptTarget;
use crate::retry_loop::rpc;

/// The maximum number of nodes that are queried concurrently.
pub(crate) const CONCURRENT_NODES_MAX: usize = 64;
/// The timeout of a status request, unless the client's timeout is shorter.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The status of the cluster, returned by [`Client::status`].
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The latest config that the client could obtain.
    pub config: Arc<ShardConfig>,
    /// The latest registry that the client could obtain.
    pub registry: Arc<Registry>,
    /// The status of every node in the registry, ordered by node id.
    pub nodes: Vec<NodeStatus>,
}

/// The status of one node.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The node id.
    pub node: u64,
    /// The node's address in the registry.
    pub address: String,
    /// The node's zone (failure domain).
    pub zone: String,
    /// The node's response, or the reason why the request failed.
    pub response: Result<GetStatusResponse, EndpointError>,
}

/// One replica's entry in the result of [`Client::digests`].
#[derive(Clone, Debug)]
pub struct ReplicaDigest {
    /// The id of the node that hosts the replica.
    pub node: u64,
    /// The digest, or the reason why the request failed.
    pub response: Result<Digest, EndpointError>,
}

/// A digest of a replica's rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Digest {
    /// Whether the node hosts a replica of the group. If not, the other fields are meaningless.
    pub found: bool,
    /// The replica's applied Raft index. Replicas with the same index must have the same digest.
    pub applied: u64,
    /// The hash of the replica's rows at that index.
    pub digest: u64,
}

pub(crate) fn cluster_status(client: &Client) -> BoxFuture<'_, ClusterStatus> {
    Box::pin(async move {
        let context = client.context();
        let deadline = Instant::now() + client.timeout().min(NODE_TIMEOUT);
        // If the controller has no leader, fall back to a stale read, and then to the cached registry.
        if controller::refresh_topology(context, Consistency::Linearizable, deadline).await.is_err() {
            drop(
                controller::refresh_topology(
                    context,
                    Consistency::Stale,
                    Instant::now() + client.timeout().min(NODE_TIMEOUT),
                )
                .await,
            );
        }
        let view = context.topology.view();
        let deadline = Instant::now() + client.timeout().min(NODE_TIMEOUT);
        let nodes = view.registry.nodes.clone().into_iter().map(|record| async move {
            let target = AttemptTarget::new(0, record.address.as_str().into(), deadline);
            let response = fetch_node_status(context, &target).await;
            NodeStatus { node: record.node, address: record.address, zone: record.zone, response }
        });
        let nodes = stream::iter(nodes).buffered(CONCURRENT_NODES_MAX).collect().await;
        ClusterStatus { cluster: client.cluster(), config: view.config, registry: view.registry, nodes }
    })
}

pub(crate) async fn fetch_node_status(
    context: &ClientContext,
    target: &AttemptTarget,
) -> Result<GetStatusResponse, EndpointError> {
    let request = context.connections.request(GetStatusRequest { gid: None }, target.remaining());
    rpc(target, context.connections.kv(&target.address)?.get_status(request)).await
}

pub(crate) fn led_groups(client: &Client) -> BoxFuture<'_, BTreeMap<u64, Vec<u64>>> {
    Box::pin(async move {
        let context = client.context();
        let deadline = client.deadline();
        let requests = client.registry().nodes.clone().into_iter().map(|record| async move {
            let target = AttemptTarget::new(0, record.address.into(), deadline);
            Some((record.node, list_leaders(context, &target).await.ok()?))
        });
        let responses = stream::iter(requests).buffer_unordered(CONCURRENT_NODES_MAX);
        responses.filter_map(std::future::ready).collect().await
    })
}

pub(crate) fn digests(client: &Client, gid: u64) -> BoxFuture<'_, Vec<ReplicaDigest>> {
    Box::pin(async move {
        let context = client.context();
        let view = context.topology.view();
        let deadline = client.deadline();
        let replicas = view.registry.group(gid).map(|group| group.replicas.clone()).unwrap_or_default();
        let requests = replicas.into_iter().map(|replica| {
            let address = view.address(replica.node).unwrap_or_default();
            async move {
                let response = fetch_digest(context, &AttemptTarget::new(gid, address, deadline)).await;
                ReplicaDigest { node: replica.node, response }
            }
        });
        stream::iter(requests).buffered(CONCURRENT_NODES_MAX).collect().await
    })
}

async fn fetch_digest(context: &ClientContext, target: &AttemptTarget) -> Result<Digest, EndpointError> {
    let request =
        context.connections.request(GetDigestRequest { gid: target.gid, slice: None }, target.remaining());
    let response = rpc(target, context.connections.kv(&target.address)?.get_digest(request)).await?;
    Ok(Digest { found: response.found, applied: response.applied, digest: response.digest })
}
