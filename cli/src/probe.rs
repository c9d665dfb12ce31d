//! Collects the state of a cluster by querying each node directly over gRPC.
//!
//! Unlike the client library, this works when the controller has no quorum. It combines each node's
//! `GetStatus` with the newest config and registry that any controller replica has applied. The result is not
//! a consistent snapshot, because nodes respond at different times.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::future::Future;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use flotilla_client::{ClientError, ensure_same_cluster};
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_env::tls::is_tls_failure;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{
    GetSchedulerStatusRequest, GetSchedulerStatusResponse, QueryRequest, QueryResponse, Registry, ShardConfig,
};
use flotilla_proto::identity::{is_protocol_refusal, with_identity};
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{
    CompactRequest, CompactResponse, GetDigestRequest, GetDigestResponse, GetStatusRequest,
    GetStatusResponse, ReplicaStatus,
};
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{GetBackupsRequest, GetBackupsResponse};
use flotilla_types::ClusterId;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::future::join_all;
use tonic::{Code, Response, Status};

use crate::{GlobalArgs, duration, exit};

/// The maximum timeout of one RPC, so that a hung node does not delay the whole probe for long.
const RPC_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// The number of sequential RPC rounds that the overall timeout is divided by: the endpoints, the controller
/// replicas that they name, and the nodes in the registry.
const PROBE_ROUNDS: u32 = 3;
/// The lowest expected rate at which a node scans a replica for its digest.
const DIGEST_BYTES_PER_SECOND_MIN: u64 = 5_000_000;

/// The result of querying one node.
#[derive(Clone, Debug)]
pub struct ProbedNode {
    /// The node id, or 0 if only the address is known.
    pub node: u64,
    /// The address that was queried.
    pub address: String,
    /// The node's status, or the reason why it could not be fetched.
    pub status: Result<GetStatusResponse, String>,
}

/// The state of a cluster, as collected by [`cluster_view`].
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The cluster id, as 32 hexadecimal digits.
    pub cluster: String,
    /// The newest config that a controller replica returned, or `None` if none responded.
    pub config: Option<ShardConfig>,
    /// The newest registry that a controller replica returned; empty if none responded.
    pub registry: Registry,
    /// Every node in the registry or, if the registry is unavailable, every endpoint.
    pub nodes: Vec<ProbedNode>,
    /// The scheduler status of the controller leader, or `None` if it was not requested or no leader
    /// responded.
    pub scheduler: Option<GetSchedulerStatusResponse>,
}

impl ClusterView {
    /// Returns the node id and status of each reachable replica of group `gid`.
    pub fn replicas(&self, gid: u64) -> impl Iterator<Item = (u64, &ReplicaStatus)> {
        let statuses = self.nodes.iter().filter_map(|probed| probed.status.as_ref().ok());
        statuses
            .flat_map(|status| status.replicas.iter().map(|replica| (status.node, replica)))
            .filter(move |(_, replica)| replica.gid == gid)
    }

    /// Returns the node id and status of the leader of group `gid`. If a deposed leader still claims the
    /// role, the highest term wins.
    pub fn leader(&self, gid: u64) -> Option<(u64, &ReplicaStatus)> {
        let leaders = self.replicas(gid).filter(|(_, replica)| replica.role == "leader");
        leaders.max_by_key(|(_, replica)| (replica.incarnation, replica.term))
    }
}

/// Queries the cluster that `--endpoints` belong to.
///
/// # Errors
/// Fails with exit code 3 if none of the endpoints responds, and with 1 if they belong to different clusters
/// or have another protocol version, or if TLS fails.
pub async fn cluster_view(global: &GlobalArgs) -> Result<ClusterView> {
    let endpoints = &global.endpoints.0;
    let prober = Prober { silent: Some(Mutex::default()), ..Prober::new(global) };
    let probed = prober.status_all(endpoints.iter().map(|address| (0, address.clone()))).await;
    let mut errors = probed.iter().filter_map(|it| it.status.as_ref().err());
    if let Some(reason) = errors.find(|reason| flotilla_proto::identity::is_wrong_port(reason)) {
        return Err(exit::usage_error(reason.clone()));
    }
    let mut clusters =
        probed.iter().filter_map(|it| Some((it.address.as_str(), it.status.as_ref().ok()?.cluster.as_str())));
    let Some(first) = clusters.next() else {
        probed
            .iter()
            .filter_map(|it| it.status.as_ref().err())
            .try_for_each(|it| exit::stop_if_denied(it))?;
        return Err(unreachable_error(&probed));
    };
    clusters.try_for_each(|other| ensure_same_cluster(first, other))?;
    let cluster = first.1.to_owned();
    let topology = prober.newest_topology(endpoints, cluster.parse().ok()).await;
    let nodes = topology.1.nodes.iter().map(|record| (record.node, record.address.clone()));
    let mut nodes = if topology.1.nodes.is_empty() { probed.clone() } else { prober.status_all(nodes).await };
    // An endpoint of another bootstrap may not be in the registry, but clients would still use it.
    let bootstrap = topology.1.bootstrap;
    for endpoint in &probed {
        let is_stray = endpoint.status.as_ref().is_ok_and(|status| is_other_bootstrap(status, bootstrap));
        if is_stray && nodes.iter().all(|node| node.address != endpoint.address) {
            nodes.push(endpoint.clone());
        }
    }
    let nodes =
        nodes.into_iter().map(|node| explain_advertised(verify_identity(node, &cluster, bootstrap), &probed));
    let nodes = nodes.collect();
    Ok(ClusterView { cluster, config: topology.0, registry: topology.1, nodes, scheduler: None })
}

/// Like [`cluster_view`], but also fetches the scheduler status from the controller leader.
pub(crate) async fn cluster_view_with_scheduler(global: &GlobalArgs) -> Result<ClusterView> {
    let mut view = cluster_view(global).await?;
    let leader = view.leader(0).map(|(node, _)| node);
    if let Some(probed) = view.nodes.iter().find(|probed| Some(probed.node) == leader) {
        let scheduler = Prober::new(global).scheduler_status(&probed.address).await.ok();
        view.scheduler = scheduler.filter(|scheduler| scheduler.leader.is_none());
    }
    Ok(view)
}

/// Fetches the state of the backups from the most recent controller replica in `view`, if it responds.
pub(crate) async fn backups(view: &ClusterView, global: &GlobalArgs) -> Option<GetBackupsResponse> {
    let (node, _) =
        view.replicas(0).max_by_key(|(_, replica)| (replica.applied, replica.role == "leader"))?;
    let (prober, probed) = (Prober::new(global), view.nodes.iter().find(|probed| probed.node == node)?);
    let grpc = MigrationServiceClient::new(prober.service(&probed.address).ok()?);
    let mut grpc = grpc.max_decoding_message_size(MESSAGE_BYTES_MAX);
    let response = prober.call(&probed.address, grpc.get_backups(GetBackupsRequest { stale: true })).await;
    response.ok().filter(|response| response.leader.is_none())
}

fn unreachable_error(probed: &[ProbedNode]) -> anyhow::Error {
    let reasons = probed.iter().filter_map(|probed| Some((&probed.address, probed.status.as_ref().err()?)));
    if let Some((address, reason)) = reasons.clone().find(|(_, reason)| is_protocol_refusal(reason)) {
        return ClientError::Incompatible { endpoint: address.clone(), detail: reason.clone() }.into();
    }
    if let Some((address, reason)) = reasons.clone().find(|(_, reason)| is_tls_failure(reason)) {
        return ClientError::Tls { endpoint: address.clone(), detail: reason.clone() }.into();
    }
    let reasons: Vec<_> = reasons.map(|(address, reason)| format!("{address}: {reason}")).collect();
    exit::unreachable(format!("no node is reachable ({})", reasons.join("; ")))
}

/// Returns whether the node belongs to another bootstrap than `bootstrap`. Either id is 0 if unknown.
fn is_other_bootstrap(status: &GetStatusResponse, bootstrap: u64) -> bool {
    bootstrap != 0 && ![0, bootstrap].contains(&status.bootstrap)
}

/// Marks `probed` as unreachable if the response came from another cluster or from a node with another id.
fn verify_identity(mut probed: ProbedNode, cluster: &str, bootstrap: u64) -> ProbedNode {
    if let Ok(status) = &probed.status {
        if status.cluster != cluster {
            probed.status =
                Err(format!("the address is in use by a node of another cluster ({})", status.cluster));
        } else if is_other_bootstrap(status, bootstrap) {
            let reason = "the address is in use by a node with this cluster's id that another flotilla init \
                          created; to add it to this cluster, start it with an empty data directory";
            probed.status = Err(reason.to_owned());
        } else if probed.node != 0 && probed.node != status.node {
            probed.status = Err(format!("the address is in use by node {}", status.node));
        } else {
            probed.node = status.node;
        }
    }
    probed
}

/// Adds the remedy to the error of a node that is unreachable at its advertised address although it answers
/// at one of the `endpoints`.
fn explain_advertised(mut probed: ProbedNode, endpoints: &[ProbedNode]) -> ProbedNode {
    let is_same_node = |endpoint: &&ProbedNode| {
        endpoint.address != probed.address && endpoint.status.as_ref().is_ok_and(|it| it.node == probed.node)
    };
    if let (Some(endpoint), Err(reason)) = (endpoints.iter().find(is_same_node), &mut probed.status) {
        *reason = format!(
            "{reason}; the node answers at the endpoint {}, but clients connect to the address that it \
             advertises: set --advertise to an address that they can reach",
            endpoint.address
        );
    }
    probed
}

/// Sends single RPCs to single nodes, with a timeout and without retries.
pub(crate) struct Prober {
    environment: Environment,
    rpc_timeout: Duration,
    /// Within one [`cluster_view`], the addresses at which a call has timed out. They are not asked again, so
    /// that a hung node costs one timeout instead of one per round.
    silent: Option<Mutex<BTreeSet<String>>>,
}

impl Prober {
    /// Creates a prober with the user's credentials and `--timeout`.
    pub fn new(global: &GlobalArgs) -> Self {
        Self::with_environment(global.environment(), global.timeout)
    }

    /// Creates a prober whose RPC timeout lets all rounds of a probe fit into `timeout`.
    pub fn with_environment(environment: Environment, timeout: Duration) -> Self {
        let rpc_timeout = (timeout / PROBE_ROUNDS).min(RPC_TIMEOUT_MAX);
        Self { environment, rpc_timeout, silent: None }
    }

    /// Fetches the status of the node at `address`.
    pub async fn status(&self, address: &str) -> Result<GetStatusResponse, String> {
        let mut node = self.kv_client(address)?;
        self.call(address, node.get_status(with_identity(GetStatusRequest { gid: None }, None))).await
    }

    /// Fetches the digest of the node's replica of group `gid`. The node scans the whole replica, so the
    /// timeout grows with its size, `bytes`.
    pub async fn digest(&self, address: &str, gid: u64, bytes: u64) -> Result<GetDigestResponse, String> {
        let mut node = self.kv_client(address)?;
        let timeout = self.rpc_timeout + Duration::from_secs(bytes / DIGEST_BYTES_PER_SECOND_MIN);
        with_timeout(timeout, node.get_digest(with_identity(GetDigestRequest { gid }, None))).await
    }

    /// Compacts the node's replica of group `gid`, or all its replicas. There is no timeout, because the node
    /// rewrites all their data.
    pub async fn compact(&self, address: &str, gid: Option<u64>) -> Result<CompactResponse, String> {
        let response = self.kv_client(address)?.compact(with_identity(CompactRequest { gid }, None)).await;
        response.map(Response::into_inner).map_err(|status| match status.code() {
            Code::NotFound => status.message().to_owned(),
            _ => describe_status(&status),
        })
    }

    async fn query(&self, address: &str, cluster: Option<ClusterId>) -> Result<QueryResponse, String> {
        let mut node = self.ctrl_client(address)?;
        let request = QueryRequest { num: None, registry: true, stale: true };
        self.call(address, node.query(with_identity(request, cluster))).await
    }

    async fn scheduler_status(&self, address: &str) -> Result<GetSchedulerStatusResponse, String> {
        let mut node = self.ctrl_client(address)?;
        self.call(address, node.get_scheduler_status(with_identity(GetSchedulerStatusRequest {}, None))).await
    }

    async fn status_all(&self, nodes: impl Iterator<Item = (u64, String)>) -> Vec<ProbedNode> {
        let fetch = async |(node, address): (u64, String)| {
            let status = self.status(&address).await;
            ProbedNode { node, address, status }
        };
        join_all(nodes.map(fetch)).await
    }

    /// Returns the newest config and registry among `endpoints` and the controller replicas that they name.
    async fn newest_topology(
        &self,
        endpoints: &[String],
        cluster: Option<ClusterId>,
    ) -> (Option<ShardConfig>, Registry) {
        let mut queried: BTreeSet<String> = endpoints.iter().cloned().collect();
        let mut responses = self.query_all(queried.iter(), cluster).await;
        let hinted = responses.values().filter_map(|response| response.leader.as_ref());
        let hinted = hinted.flat_map(|leader| leader.controllers.iter().chain([&leader.address]));
        let further: BTreeSet<String> =
            hinted.filter(|address| !address.is_empty() && !queried.contains(*address)).cloned().collect();
        responses.extend(self.query_all(further.iter(), cluster).await);
        queried.extend(further);
        let registries = responses.values().filter_map(|response| response.registry.clone());
        let registry = registries.max_by_key(|registry| registry.revision).unwrap_or_default();
        let is_same_bootstrap = |response: &&QueryResponse| {
            response.registry.as_ref().is_some_and(|other| other.bootstrap == registry.bootstrap)
        };
        let configs =
            responses.values().filter(is_same_bootstrap).filter_map(|response| response.config.clone());
        (configs.max_by_key(|config| config.num), registry)
    }

    async fn query_all(
        &self,
        addresses: impl Iterator<Item = &String>,
        cluster: Option<ClusterId>,
    ) -> BTreeMap<String, QueryResponse> {
        let fetch =
            async |address: &String| Some((address.clone(), self.query(address, cluster).await.ok()?));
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

    async fn call<T>(
        &self,
        address: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        let Some(silent) = &self.silent else { return with_timeout(self.rpc_timeout, call).await };
        let silent = || silent.lock().unwrap_or_else(PoisonError::into_inner);
        let timed_out = no_response(self.rpc_timeout);
        if silent().contains(address) {
            return Err(timed_out);
        }
        let result = with_timeout(self.rpc_timeout, call).await;
        if result.as_ref().is_err_and(|reason| *reason == timed_out) {
            silent().insert(address.to_owned());
        }
        result
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(describe_status(&status)),
        Err(_) => Err(no_response(timeout)),
    }
}

fn no_response(timeout: Duration) -> String {
    format!("no response within {}", duration::format(timeout))
}

/// Describes a failed RPC by its root cause.
fn describe_status(status: &Status) -> String {
    if status.code() == Code::Unimplemented {
        return "the server speaks gRPC but is not a Flotilla node".to_owned();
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
        _ if flotilla_proto::identity::is_denial(status) => text,
        _ => format!("{text} (is it a Flotilla node?)"),
    }
}
