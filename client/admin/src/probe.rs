//! Collects a [`ClusterView`] by querying each node directly.
//!
//! Unlike a [`Client`](flotilla_client::Client), a [`Prober`] needs no quorum and never retries. It combines
//! each node's `GetStatus` with the newest config and registry that any node knows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::time::Duration;

use flotilla_client::rpc::{RpcClient, RpcFuture};
use flotilla_client::{ClientError, EndpointError, EndpointErrorKind, RelayedRefusal, ensure_same_cluster};
use flotilla_env::net::ConnectionClass;
use flotilla_env::net::is_connection_refused;
use flotilla_env::{Environment, dns};
use flotilla_proto::ctrl_v1::{
    GetSchedulerStatusRequest, GetSchedulerStatusResponse, QueryRequest, QueryResponse, Registry,
    ShardConfig, WatchConfigRequest,
};
use flotilla_proto::format;
use flotilla_proto::identity::is_denial;
use flotilla_proto::kv_v1::{
    CompactRequest, CompactResponse, GetDigestRequest, GetDigestResponse, GetStatusRequest, GetStatusResponse,
};
use flotilla_proto::migration_v1::{GetBackupsRequest, GetBackupsResponse};
use flotilla_proto::monitor_v1::GetKeyspacesRequest;
use flotilla_proto::relay::RELAY_METADATA;
use flotilla_types::ClusterId;
use flotilla_types::cluster_version::THIRD;
use futures::future::{BoxFuture, join_all, join3};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use crate::health::{ClusterView, KeyspaceReport, ProbedNode};

/// The lowest expected rate at which a node scans a replica for its digest.
const DIGEST_BYTES_PER_SECOND_MIN: u64 = 5_000_000;
/// The longest wait for a direct call to a node that has already responded through a relay.
const DIRECT_TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// The number of endpoints that are asked for the whole topology. The others send it only if theirs is newer,
/// or the traffic would grow with the square of a cluster whose nodes are all endpoints.
const FULL_QUERIES_MAX: usize = 3;

/// The reason why [`Prober::view`] found no cluster.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// An endpoint is the peer address of a node.
    #[error("{0}")]
    WrongPort(String),
    /// Access control denied the request.
    #[error("{0}")]
    Denied(String),
    /// No endpoint responded.
    #[error("no node is reachable ({0})")]
    Unreachable(String),
    /// The endpoints belong to different clusters or have another protocol version, or TLS failed.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Why a call to one node failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct FailedCall {
    /// What callers decide by, because another release may word the message differently.
    pub kind: EndpointErrorKind,
    /// Whether the host has refused the connection, which shows that no process listens at the address.
    pub is_refused: bool,
    /// The root cause.
    pub message: String,
}

impl FailedCall {
    /// Classifies `status`, and describes it with `message`.
    pub fn new(status: &Status, message: impl Into<String>) -> Self {
        let mut causes = std::iter::successors(std::error::Error::source(status), |&cause| cause.source());
        Self {
            kind: EndpointError::from_status("", status).kind,
            is_refused: is_connection_refused(status) || causes.any(|cause| cause.is::<RelayedRefusal>()),
            message: message.into(),
        }
    }

    /// Returns the failure of a call that was not made.
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self { kind: EndpointErrorKind::Unreachable, is_refused: false, message: message.into() }
    }
}

impl From<&Status> for FailedCall {
    fn from(status: &Status) -> Self {
        Self::new(status, describe_status(status))
    }
}

/// Sends single RPCs to single nodes, with a timeout and without retries.
#[derive(Clone)]
pub struct Prober {
    env: Environment,
    rpc_timeout: Duration,
    /// Until when a call's timeout is extended while it waits for DNS.
    lookup_deadline: Instant,
    /// The same as `env`, without relays.
    direct: Option<Environment>,
}

impl Prober {
    /// Creates a prober that calls the nodes through the network of `env`, and waits for each call for at
    /// most `rpc_timeout`.
    pub fn new(env: Environment, rpc_timeout: Duration) -> Self {
        Self { env, rpc_timeout, lookup_deadline: Instant::now(), direct: None }
    }

    /// Lets calls wait for slow DNS lookups during the next `time`, in addition to their timeout.
    #[must_use]
    pub fn wait_for_lookups(self, time: Duration) -> Self {
        Self { lookup_deadline: Instant::now() + time, ..self }
    }

    /// Makes the views list the nodes that respond through a [relay](flotilla_client::Relay), but not through
    /// the network of `direct`.
    #[must_use]
    pub fn report_relayed(self, direct: Environment) -> Self {
        Self { direct: Some(direct), ..self }
    }

    /// Queries the cluster that `endpoints` belong to. It asks the endpoints, the controller replicas that
    /// they name and the nodes in the registry, and a node that hangs costs one timeout.
    ///
    /// # Errors
    /// Fails if no endpoint responds as a node, or if the endpoints belong to different clusters.
    pub fn view<'a>(&'a self, endpoints: &'a [String]) -> BoxFuture<'a, Result<ClusterView, ProbeError>> {
        Box::pin(async move {
            let probe = Probe::new(self);
            let unidentified = endpoints.iter().map(|address| (0, address.clone())).collect();
            let probed = probe.status_all(unidentified).await;
            let cluster = common_cluster(&probed, &probe.failures.lock())?;
            let (config, registry) =
                probe.newest_topology(&newest_first(&probed), cluster.parse().ok()).await;
            let mut view =
                ClusterView { cluster, config, registry, now_ms: self.now_ms(), ..Default::default() };
            view.nodes = match view.registry.nodes.is_empty() {
                true => probed.clone(),
                false => probe.status_all(registered(&view.registry)).await,
            };
            // An endpoint of another bootstrap may not be in the registry, but clients would still use it.
            for endpoint in &probed {
                let is_foreign =
                    endpoint.status.as_ref().is_ok_and(|it| is_other_bootstrap(it, &view.registry));
                if is_foreign && view.nodes.iter().all(|node| node.address != endpoint.address) {
                    view.nodes.push(endpoint.clone());
                }
            }
            verify_identities(&mut view);
            for node in view.nodes.iter().filter(|node| node.status.is_err()) {
                let is_same_node = |endpoint: &&ProbedNode| {
                    let is_it = |it: &GetStatusResponse| {
                        it.node == node.node && !is_other_bootstrap(it, &view.registry)
                    };
                    endpoint.address != node.address && endpoint.status.as_ref().is_ok_and(is_it)
                };
                view.found_at
                    .extend(probed.iter().find(is_same_node).map(|it| (node.node, it.address.clone())));
            }
            probe.confirm_relayed(&mut view).await;
            Ok(view)
        })
    }

    /// Queries the nodes in `registry`, in one round of calls. If one of them knows a newer config or
    /// registry than the given ones, the view has those instead.
    pub fn view_from<'a>(
        &'a self,
        config: &'a ShardConfig,
        registry: &'a Registry,
    ) -> BoxFuture<'a, ClusterView> {
        Box::pin(async move {
            let probe = Probe::new(self);
            let mut view = ClusterView {
                cluster: registry.cluster.clone(),
                now_ms: self.now_ms(),
                config: (registry.revision > 0).then(|| config.clone()),
                registry: registry.clone(),
                nodes: probe.status_all(registered(registry)).await,
                ..ClusterView::default()
            };
            verify_identities(&mut view);
            let versions = view.nodes.iter().filter_map(|probed| {
                let status = probed.status.as_ref().ok()?;
                Some(((status.revision, status.config), probed.address.clone()))
            });
            let newest = versions.max().filter(|(known, _)| *known > (registry.revision, config.num));
            if let Some((_, address)) = newest {
                let (config, newer) = probe.newest_topology(&[address], view.cluster.parse().ok()).await;
                if config.is_some()
                    && newer.bootstrap == registry.bootstrap
                    && newer.revision >= registry.revision
                {
                    let mut unasked: BTreeSet<(u64, String)> = registered(&newer).into_iter().collect();
                    view.nodes.retain(|probed| unasked.remove(&(probed.node, probed.address.clone())));
                    view.nodes.extend(probe.status_all(Vec::from_iter(unasked)).await);
                    view.nodes.sort_by_key(|probed| probed.node);
                    view.config = config;
                    view.registry = newer;
                    verify_identities(&mut view);
                }
            }
            probe.confirm_relayed(&mut view).await;
            view
        })
    }

    /// Adds the status of the scheduler, the backups and the keyspaces to `view`, in one round of calls. The
    /// fields of [`ClusterView`] say when each is missing.
    pub fn add_details<'a>(&'a self, view: &'a mut ClusterView) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let calls = join3(self.scheduler(view), self.backups(view), self.keyspaces(view));
            let (scheduler, backups, keyspaces) = Box::pin(calls).await;
            view.scheduler = scheduler;
            view.backups = backups;
            view.keyspaces = keyspaces;
        })
    }

    async fn keyspaces(&self, view: &ClusterView) -> Option<KeyspaceReport> {
        view.config.as_ref().filter(|config| config.cluster_version >= THIRD)?;
        let ask = async |probed: &ProbedNode| {
            let call = self.connect(&probed.address, None).ok()?.call(GetKeyspacesRequest {});
            self.with_timeout(&probed.address, self.rpc_timeout, call).await.ok()
        };
        let responses = join_all(view.nodes.iter().filter(|probed| probed.status.is_ok()).map(ask)).await;
        Some(KeyspaceReport::combine(&Vec::from_iter(responses.into_iter().flatten())))
    }

    async fn scheduler(&self, view: &ClusterView) -> Option<GetSchedulerStatusResponse> {
        let address = address_of(view, view.leader(0)?.0)?;
        let call = self.connect(address, None).ok()?.call(GetSchedulerStatusRequest {});
        let response = self.with_timeout(address, self.rpc_timeout, call).await.ok()?;
        response.leader.is_none().then_some(response)
    }

    /// Asks the most recent controller replica, which needs no quorum.
    async fn backups(&self, view: &ClusterView) -> Option<GetBackupsResponse> {
        let (node, _) = view.replicas(0).max_by_key(|(_, it)| (it.applied, it.role == "leader"))?;
        let address = address_of(view, node)?;
        let call = self.connect(address, None).ok()?.call(GetBackupsRequest { stale: true });
        let response = self.with_timeout(address, self.rpc_timeout, call).await.ok()?;
        response.leader.is_none().then_some(response)
    }

    /// Fetches the status of the node at `address`.
    ///
    /// # Errors
    /// Returns the root cause if the call fails or times out.
    pub async fn status(&self, address: &str) -> Result<GetStatusResponse, FailedCall> {
        self.status_response(address).await.map(Response::into_inner)
    }

    fn status_response<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, Result<Response<GetStatusResponse>, FailedCall>> {
        Box::pin(async move {
            let call = self.connect(address, None)?.call_with_metadata(GetStatusRequest { gid: None });
            self.with_timeout(address, self.rpc_timeout, call).await
        })
    }

    /// Fetches the digest of the node's replica of group `gid`. The node scans the whole replica, so the
    /// timeout grows with its size, `bytes`.
    ///
    /// # Errors
    /// Returns the root cause if the call fails or times out.
    pub fn digest<'a>(
        &'a self,
        address: &'a str,
        gid: u64,
        bytes: u64,
    ) -> BoxFuture<'a, Result<GetDigestResponse, FailedCall>> {
        Box::pin(async move {
            let timeout = self.rpc_timeout + Duration::from_secs(bytes / DIGEST_BYTES_PER_SECOND_MIN);
            let call = self.connect(address, None)?.call(GetDigestRequest { gid, slice: None });
            self.with_timeout(address, timeout, call).await
        })
    }

    /// Compacts the node's replica of group `gid`, or all its replicas. There is no timeout, because the node
    /// rewrites all their data.
    ///
    /// # Errors
    /// Returns the root cause if the call fails.
    pub fn compact<'a>(
        &'a self,
        address: &'a str,
        gid: Option<u64>,
    ) -> BoxFuture<'a, Result<CompactResponse, FailedCall>> {
        Box::pin(async move {
            let response = self.connect(address, None)?.call(CompactRequest { gid }).await;
            response.map_err(|status| match status.code() {
                Code::NotFound => FailedCall::new(&status, status.message()),
                _ => FailedCall::from(&status),
            })
        })
    }

    async fn query(
        &self,
        address: &str,
        cluster: Option<ClusterId>,
        known: Option<WatchConfigRequest>,
    ) -> Result<QueryResponse, FailedCall> {
        let request = QueryRequest { num: None, registry: true, stale: true, known };
        self.with_timeout(address, self.rpc_timeout, self.connect(address, cluster)?.call(request)).await
    }

    async fn with_timeout<T>(
        &self,
        address: &str,
        timeout: Duration,
        call: RpcFuture<T>,
    ) -> Result<T, FailedCall> {
        let Some(result) = dns::timeout_after_lookup(address, timeout, self.lookup_deadline, call).await
        else {
            let message =
                dns::explain_timeout(address, format!("no response within {}", format::duration(timeout)));
            return Err(FailedCall { kind: EndpointErrorKind::TimedOut, is_refused: false, message });
        };
        result.map_err(|status| FailedCall::from(&status))
    }

    fn now_ms(&self) -> u64 {
        self.env.clock.now_ms()
    }

    fn connect(&self, address: &str, cluster: Option<ClusterId>) -> Result<RpcClient, FailedCall> {
        RpcClient::connect(&self.env, address, ConnectionClass::Client, cluster)
            .map_err(|status| FailedCall::from(&status))
    }
}

/// The collection of one view.
struct Probe<'a> {
    prober: &'a Prober,
    /// The last failure at each address. One that has timed out is not asked again, so that a hung node costs
    /// one timeout instead of one per round.
    failures: Mutex<BTreeMap<String, FailedCall>>,
    /// The addresses whose status came through a relay.
    relayed: Mutex<BTreeSet<String>>,
}

impl<'a> Probe<'a> {
    fn new(prober: &'a Prober) -> Self {
        Self { prober, failures: Mutex::default(), relayed: Mutex::default() }
    }

    async fn unless_silent<T>(
        &self,
        address: &str,
        call: impl Future<Output = Result<T, FailedCall>>,
    ) -> Result<T, FailedCall> {
        if let Some(failure) = self.failures.lock().get(address)
            && failure.kind == EndpointErrorKind::TimedOut
        {
            return Err(failure.clone());
        }
        call.await.inspect_err(|failure| {
            self.failures.lock().insert(address.to_owned(), failure.clone());
        })
    }

    async fn status(&self, node: u64, address: String) -> ProbedNode {
        let response = self.unless_silent(&address, self.prober.status_response(&address)).await;
        if response.as_ref().is_ok_and(|response| response.metadata().contains_key(RELAY_METADATA)) {
            self.relayed.lock().insert(address.clone());
        }
        ProbedNode { node, address, status: response.map(Response::into_inner) }
    }

    async fn status_all(&self, nodes: Vec<(u64, String)>) -> Vec<ProbedNode> {
        let calls: Vec<_> = nodes.into_iter().map(|(node, address)| self.status(node, address)).collect();
        join_all(calls).await
    }

    async fn query_all(
        &self,
        addresses: &[String],
        cluster: Option<ClusterId>,
        known: Option<WatchConfigRequest>,
    ) -> Vec<QueryResponse> {
        let mut calls = Vec::new();
        for address in addresses {
            calls.push(self.unless_silent(address, Box::pin(self.prober.query(address, cluster, known))));
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns the newest config and registry among `endpoints` and the controller replicas that they name.
    async fn newest_topology(
        &self,
        endpoints: &[String],
        cluster: Option<ClusterId>,
    ) -> (Option<ShardConfig>, Registry) {
        let (first, others) = endpoints.split_at(endpoints.len().min(FULL_QUERIES_MAX));
        let mut responses = self.query_all(first, cluster, None).await;
        responses.extend(self.query_all(others, cluster, newest_versions(&responses)).await);
        let further = hinted_addresses(&responses, endpoints);
        responses.extend(self.query_all(&further, cluster, newest_versions(&responses)).await);
        let registries = responses.iter().filter_map(|response| response.registry.as_ref());
        let registry = registries.max_by_key(|registry| registry.revision).cloned().unwrap_or_default();
        responses
            .retain(|it| it.registry.as_ref().is_some_and(|other| other.bootstrap == registry.bootstrap));
        let configs = responses.into_iter().filter_map(|response| response.config);
        (configs.max_by_key(|config| config.num), registry)
    }

    /// Calls each node that has responded through a relay again, directly. A relay alone proves nothing,
    /// because it is also used if it is merely faster than the first direct connection.
    async fn confirm_relayed(&self, view: &mut ClusterView) {
        let Some(direct) = &self.prober.direct else { return };
        let rpc_timeout = self.prober.rpc_timeout.min(DIRECT_TIMEOUT_MAX);
        let direct = Prober { env: direct.clone(), rpc_timeout, direct: None, ..*self.prober };
        let relayed = std::mem::take(&mut *self.relayed.lock());
        let nodes =
            view.nodes.iter().filter(|probed| probed.status.is_ok() && relayed.contains(&probed.address));
        let nodes: Vec<_> = nodes.map(|probed| (probed.node, probed.address.clone())).collect();
        for mut probed in Probe::new(&direct).status_all(nodes).await {
            verify_identity(&mut probed, &view.cluster, &view.registry);
            view.relayed.extend(probed.status.err().map(|failure| (probed.node, failure.message)));
        }
    }
}

/// Returns the id and the address of each node in `registry`.
fn registered(registry: &Registry) -> Vec<(u64, String)> {
    registry.nodes.iter().map(|record| (record.node, record.address.clone())).collect()
}

/// Returns the addresses of `endpoints`, beginning with those that have reported the newest topology.
fn newest_first(endpoints: &[ProbedNode]) -> Vec<String> {
    let mut endpoints: Vec<&ProbedNode> = endpoints.iter().collect();
    endpoints.sort_by_key(|probed| Reverse(probed.status.as_ref().ok().map(|it| (it.revision, it.config))));
    endpoints.into_iter().map(|probed| probed.address.clone()).collect()
}

/// Returns the versions of the newest topology in `responses`.
fn newest_versions(responses: &[QueryResponse]) -> Option<WatchConfigRequest> {
    let versions = |it: &QueryResponse| Some((it.registry.as_ref()?.revision, it.config.as_ref()?.num));
    let (revision, config) = responses.iter().filter_map(versions).max()?;
    Some(WatchConfigRequest { config, revision, deltas: false })
}

fn address_of(view: &ClusterView, node: u64) -> Option<&str> {
    let probed = view.nodes.iter().find(|probed| probed.node == node && probed.status.is_ok())?;
    Some(&probed.address)
}

/// Returns the controller replicas that `responses` redirect to, except those that were already `asked`.
fn hinted_addresses(responses: &[QueryResponse], asked: &[String]) -> Vec<String> {
    let hints = responses.iter().filter_map(|response| response.leader.as_ref());
    let hinted: BTreeSet<&String> = hints.flat_map(|it| it.controllers.iter().chain([&it.address])).collect();
    hinted.into_iter().filter(|address| !address.is_empty() && !asked.contains(*address)).cloned().collect()
}

/// Returns the id of the cluster that all responding `endpoints` belong to.
fn common_cluster(
    endpoints: &[ProbedNode],
    failures: &BTreeMap<String, FailedCall>,
) -> Result<String, ProbeError> {
    let reasons = endpoints.iter().filter_map(|probed| failures.get_key_value(&probed.address));
    let find = |kind: EndpointErrorKind| {
        let (address, failure) = reasons.clone().find(|(_, failure)| failure.kind == kind)?;
        Some((address.clone(), failure.message.clone()))
    };
    if let Some((_, reason)) = find(EndpointErrorKind::PeerPort) {
        return Err(ProbeError::WrongPort(reason));
    }
    let mut clusters = endpoints
        .iter()
        .filter_map(|it| Some((it.address.as_str(), it.status.as_ref().ok()?.cluster.as_str())));
    if let Some(first) = clusters.next() {
        clusters.try_for_each(|other| ensure_same_cluster(first, other))?;
        return Ok(first.1.to_owned());
    }
    Err(if let Some((_, reason)) = find(EndpointErrorKind::Denied) {
        ProbeError::Denied(reason)
    } else if let Some((endpoint, detail)) = find(EndpointErrorKind::Incompatible) {
        ClientError::Incompatible { endpoint, detail }.into()
    } else if let Some((endpoint, detail)) = find(EndpointErrorKind::Tls) {
        ClientError::Tls { endpoint, detail }.into()
    } else {
        let reasons: Vec<_> =
            reasons.clone().map(|(address, reason)| format!("{address}: {reason}")).collect();
        ProbeError::Unreachable(reasons.join("; "))
    })
}

/// Returns whether the node belongs to another bootstrap than `registry`. Either id is 0 if unknown.
fn is_other_bootstrap(status: &GetStatusResponse, registry: &Registry) -> bool {
    registry.bootstrap != 0 && ![0, registry.bootstrap].contains(&status.bootstrap)
}

fn verify_identities(view: &mut ClusterView) {
    view.nodes.iter_mut().for_each(|probed| verify_identity(probed, &view.cluster, &view.registry));
}

/// Marks `probed` as unreachable if the response came from another cluster or from a node with another id.
fn verify_identity(probed: &mut ProbedNode, cluster: &str, registry: &Registry) {
    let Ok(status) = &probed.status else { return };
    if status.cluster != cluster {
        probed.status = Err(FailedCall::unreachable(format!(
            "the address is in use by a node of another cluster ({})",
            status.cluster
        )));
    } else if is_other_bootstrap(status, registry) {
        let reason = "the address is in use by a node with this cluster's id that another flotilla init \
                      created; to add it to this cluster, start it with an empty data directory";
        probed.status = Err(FailedCall::unreachable(reason));
    } else if probed.node != 0 && probed.node != status.node {
        probed.status =
            Err(FailedCall::unreachable(format!("the address is in use by node {}", status.node)));
    } else {
        probed.node = status.node;
    }
}

/// Describes a failed RPC by its root cause.
fn describe_status(status: &Status) -> String {
    if status.code() == Code::Unimplemented {
        return "the server speaks gRPC but is not a Flotilla node".to_owned();
    }
    let root_cause = std::iter::successors(status.source(), |&cause| cause.source()).last();
    let text = root_cause.map_or_else(|| status.message().to_owned(), ToString::to_string);
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::FailedPrecondition => text,
        _ if is_denial(status) => text,
        _ => format!("{text} (is it a Flotilla node?)"),
    }
}
