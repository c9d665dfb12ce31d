//! Looks at a cluster from outside, node by node, over plain gRPC.
//!
//! The client library needs a controller that answers; this does not. It takes what each node says of itself, and the
//! newest configuration and directory that any controller replica has applied.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::future::Future;
use std::time::Duration;

use anyhow::Result;
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{
    GetSchedulerStatusRequest, GetSchedulerStatusResponse, QueryRequest, QueryResponse, Registry, ShardConfig,
};
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{
    GetDigestRequest, GetDigestResponse, GetStatusRequest, GetStatusResponse, ReplicaStatus,
};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::future::join_all;
use tonic::{Code, Response, Status};

use crate::{duration, exit};

/// The longest that one question to one node may take: a node that is stopped must not hold up the others.
const RPC_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// Endpoints, then controllers that they name, then nodes of the directory: rounds that share the deadline.
const PROBE_ROUNDS: u32 = 3;
/// A node reads its rows for a digest at least so fast.
const DIGEST_BYTES_PER_SECOND_MIN: u64 = 5_000_000;

/// One node, as seen from here.
#[derive(Clone, Debug)]
pub struct ProbedNode {
    /// Its id; 0 if only its address is known.
    pub node: u64,
    /// Where it was asked.
    pub address: String,
    /// What it said of itself, or why it said nothing.
    pub status: Result<GetStatusResponse, String>,
}

/// A cluster, as seen from here.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// Its id, 32 hexadecimal digits.
    pub cluster: String,
    /// The newest configuration that a controller replica showed; none: no controller replica answered.
    pub config: Option<ShardConfig>,
    /// The newest directory that a controller replica showed; empty if none did.
    pub registry: Registry,
    /// Every node of the directory; without a directory, every endpoint.
    pub nodes: Vec<ProbedNode>,
    /// What the controller's leader makes of the nodes; none: it was not asked, or nobody leads.
    pub scheduler: Option<GetSchedulerStatusResponse>,
}

impl ClusterView {
    /// What the nodes say of a group's replicas, each with its node.
    pub fn replicas(&self, gid: u64) -> impl Iterator<Item = (u64, &ReplicaStatus)> {
        let statuses = self.nodes.iter().filter_map(|probed| probed.status.as_ref().ok());
        statuses
            .flat_map(|status| status.replicas.iter().map(|replica| (status.node, replica)))
            .filter(move |(_, replica)| replica.gid == gid)
    }

    /// The replica that leads a group, with its node. An old leader that does not know yet has a smaller term.
    pub fn leader(&self, gid: u64) -> Option<(u64, &ReplicaStatus)> {
        let leaders = self.replicas(gid).filter(|(_, replica)| replica.role == "leader");
        leaders.max_by_key(|(_, replica)| (replica.incarnation, replica.term))
    }
}

/// Looks at the cluster of these endpoints. Fails if none of them answers.
pub async fn cluster_view(endpoints: &[String], timeout: Duration) -> Result<ClusterView> {
    let prober = Prober::new(timeout);
    let probed = prober.status_all(endpoints.iter().map(|address| (0, address.clone()))).await;
    let Some(cluster) =
        probed.iter().find_map(|probed| probed.status.as_ref().ok()).map(|s| s.cluster.clone())
    else {
        return Err(unreachable_error(&probed));
    };
    let topology = prober.newest_topology(endpoints).await;
    let nodes = topology.1.nodes.iter().map(|record| (record.node, record.address.clone()));
    let nodes = if topology.1.nodes.is_empty() { probed } else { prober.status_all(nodes).await };
    let nodes = nodes.into_iter().map(|probed| verify_identity(probed, &cluster)).collect();
    Ok(ClusterView { cluster, config: topology.0, registry: topology.1, nodes, scheduler: None })
}

/// The same, with what the controller's leader makes of the nodes.
pub(crate) async fn cluster_view_with_scheduler(
    endpoints: &[String],
    timeout: Duration,
) -> Result<ClusterView> {
    let mut view = cluster_view(endpoints, timeout).await?;
    let leader = view.leader(0).map(|(node, _)| node);
    if let Some(probed) = view.nodes.iter().find(|probed| Some(probed.node) == leader) {
        let scheduler = Prober::new(timeout).scheduler_status(&probed.address).await.ok();
        view.scheduler = scheduler.filter(|scheduler| scheduler.leader.is_none());
    }
    Ok(view)
}

fn unreachable_error(probed: &[ProbedNode]) -> anyhow::Error {
    let reasons = probed.iter().filter_map(|probed| Some((&probed.address, probed.status.as_ref().err()?)));
    let reasons: Vec<_> = reasons.map(|(address, reason)| format!("{address}: {reason}")).collect();
    exit::unreachable(format!("no node answers ({})", reasons.join("; ")))
}

/// A node of another cluster at this address is as good as none.
fn verify_identity(mut probed: ProbedNode, cluster: &str) -> ProbedNode {
    if let Ok(status) = &probed.status {
        if status.cluster != cluster {
            probed.status = Err(format!("a node of another cluster ({}) answers there", status.cluster));
        } else if probed.node != 0 && probed.node != status.node {
            probed.status = Err(format!("node {} answers there", status.node));
        } else {
            probed.node = status.node;
        }
    }
    probed
}

/// Asks single questions, each with a deadline.
pub(crate) struct Prober {
    environment: Environment,
    rpc_timeout: Duration,
}

impl Prober {
    /// A prober whose rounds of questions fit into `timeout`.
    pub fn new(timeout: Duration) -> Self {
        Self { environment: Environment::real(), rpc_timeout: (timeout / PROBE_ROUNDS).min(RPC_TIMEOUT_MAX) }
    }

    /// What a node says of itself.
    pub async fn status(&self, address: &str) -> Result<GetStatusResponse, String> {
        let mut node = self.kv_client(address)?;
        self.call(node.get_status(GetStatusRequest { gid: None })).await
    }

    /// The digest of a node's replica of a group, which has so many bytes: all of them are read for it.
    pub async fn digest(&self, address: &str, gid: u64, bytes: u64) -> Result<GetDigestResponse, String> {
        let mut node = self.kv_client(address)?;
        let timeout = self.rpc_timeout + Duration::from_secs(bytes / DIGEST_BYTES_PER_SECOND_MIN);
        with_timeout(timeout, node.get_digest(GetDigestRequest { gid })).await
    }

    async fn query(&self, address: &str) -> Result<QueryResponse, String> {
        let mut node = self.ctrl_client(address)?;
        self.call(node.query(QueryRequest { num: None, registry: true, stale: true })).await
    }

    async fn scheduler_status(&self, address: &str) -> Result<GetSchedulerStatusResponse, String> {
        let mut node = self.ctrl_client(address)?;
        self.call(node.get_scheduler_status(GetSchedulerStatusRequest {})).await
    }

    async fn status_all(&self, nodes: impl Iterator<Item = (u64, String)>) -> Vec<ProbedNode> {
        let fetch = async |(node, address): (u64, String)| {
            let status = self.status(&address).await;
            ProbedNode { node, address, status }
        };
        join_all(nodes.map(fetch)).await
    }

    /// The newest configuration and directory, from these nodes and the controllers that they name.
    async fn newest_topology(&self, endpoints: &[String]) -> (Option<ShardConfig>, Registry) {
        let mut queried: BTreeSet<String> = endpoints.iter().cloned().collect();
        let mut responses = self.query_all(queried.iter()).await;
        let hinted = responses.values().filter_map(|response| response.leader.as_ref());
        let hinted = hinted.flat_map(|leader| leader.controllers.iter().chain([&leader.address]));
        let further: BTreeSet<String> =
            hinted.filter(|address| !address.is_empty() && !queried.contains(*address)).cloned().collect();
        responses.extend(self.query_all(further.iter()).await);
        queried.extend(further);
        let configs = responses.values().filter_map(|response| response.config.clone());
        let registries = responses.values().filter_map(|response| response.registry.clone());
        let registry = registries.max_by_key(|registry| registry.revision).unwrap_or_default();
        (configs.max_by_key(|config| config.num), registry)
    }

    async fn query_all(&self, addresses: impl Iterator<Item = &String>) -> BTreeMap<String, QueryResponse> {
        let fetch = async |address: &String| Some((address.clone(), self.query(address).await.ok()?));
        join_all(addresses.map(fetch)).await.into_iter().flatten().collect()
    }

    fn kv_client(&self, address: &str) -> Result<ShardKvServiceClient<GrpcService>, String> {
        Ok(ShardKvServiceClient::new(self.service(address)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn ctrl_client(&self, address: &str) -> Result<ShardCtrlerServiceClient<GrpcService>, String> {
        let node = ShardCtrlerServiceClient::new(self.service(address)?);
        Ok(node.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn service(&self, address: &str) -> Result<GrpcService, String> {
        self.environment.network.connect(address, ConnectionClass::Client).map_err(|error| error.to_string())
    }

    async fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, String> {
        with_timeout(self.rpc_timeout, call).await
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(describe_status(&status)),
        Err(_) => Err(format!("no answer within {}", duration::format(timeout))),
    }
}

/// What a failed call means to people.
fn describe_status(status: &Status) -> String {
    if status.code() == Code::Unimplemented {
        return "it answers gRPC, but is no Flotilla node".to_owned();
    }
    let mut root_cause = None;
    let mut cause = status.source();
    while let Some(error) = cause {
        root_cause = Some(error.to_string());
        cause = error.source();
    }
    let text = root_cause.unwrap_or_else(|| status.message().to_owned());
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::FailedPrecondition => text,
        _ => format!("{text} (is it a Flotilla node?)"),
    }
}
