//! The node's client for `ShardCtrlerService`. Commands go to the leader, and stale reads to any replica.
//! Every address here is a peer address.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::rpc::{RpcClient, RpcFuture, with_timeout};
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::bootstrap_v1::{AcceptPlanRequest, IdentifyRequest, IdentifyResponse, Plan};
use flotilla_proto::ctrl_v1::access::AccessChange;
use flotilla_proto::ctrl_v1::{
    AdminResponse, ChangeAccessRequest, FinishReplicaChange, FinishReplicaChangeRequest, GetAccessRequest,
    GetAccessResponse, GetSchedulerStatusRequest, NodeHeartbeat, NodeHeartbeatRequest, QueryRequest,
    QueryResponse, Register, RegisterRequest, Registry, Report, ReportLoadsRequest, ReportRequest, Response,
    ShardConfig, TransferLocalLeaderRequest, TransferLocalLeaderResponse, WatchTopologyRequest,
    WatchTopologyResponse,
};
use flotilla_proto::rpc::{Redirect, Unary};
use flotilla_types::{ClusterId, ConfigNum, NodeId};
use parking_lot::Mutex;
use tonic::{Status, Streaming};

use crate::controller::signed::Signed;
use crate::controller::topology::Topology;
use crate::leader::{FailedAttempt, find_leader};

/// The timeout of one RPC to one node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of `Identify`. The controller's leader calls it while a registration waits, so it must be well
/// below [`ATTEMPT_TIMEOUT`].
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of the controller; cheap to clone.
#[derive(Clone)]
pub struct ControllerClient {
    env: Environment,
    topology: Topology,
    seeds: Arc<Vec<String>>,
    leader: Arc<Mutex<Option<String>>>,
    leader_answered_at: Arc<Mutex<Option<tokio::time::Instant>>>,
    cluster: ClusterId,
}

/// Why a node did not serve a request for the controller's leader.
pub enum NotServed {
    /// The node is not the leader.
    Redirect {
        /// The node's report of a missing quorum, or an empty string.
        no_quorum: String,
    },
    /// The RPC failed or timed out.
    Failed(Status),
}

impl ControllerClient {
    /// Creates a client. `controllers` are the seed addresses from the node settings.
    pub fn new(
        env: Environment,
        topology: Topology,
        controllers: &[(NodeId, String)],
        cluster: ClusterId,
    ) -> Self {
        let seeds = Arc::new(controllers.iter().map(|(_, address)| address.clone()).collect());
        Self { env, topology, seeds, leader: Arc::default(), leader_answered_at: Arc::default(), cluster }
    }

    /// Returns the address of the node that last replied as the controller's leader.
    pub fn leader(&self) -> Option<String> {
        self.leader.lock().clone()
    }

    /// Returns whether a controller leader with a quorum has answered a heartbeat within `time`.
    pub fn has_leader_answered_within(&self, time: Duration) -> bool {
        self.leader_answered_at.lock().is_some_and(|at| at.elapsed() <= time)
    }

    /// Returns the controller addresses to try, in order: the last known leader, the replicas in the
    /// registry, and the seeds.
    pub fn addresses(&self) -> Vec<String> {
        let cached = self.topology.current();
        let group = cached.registry.group(0);
        let replicas = group.into_iter().flat_map(|group| &group.replicas);
        let listed =
            replicas.filter_map(|replica| cached.peer_address(NodeId(replica.node)).map(str::to_owned));
        let mut addresses: Vec<String> = self.leader().into_iter().collect();
        for address in listed.chain(self.seeds.iter().cloned()) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Registers this node's disk id, addresses and zone. A refusal is returned as an `Ok` response.
    ///
    /// # Errors
    /// Fails with `FailedPrecondition` if the controller belongs to another cluster or speaks an incompatible
    /// protocol. Any other status means that no leader replied, and the call may be retried.
    pub async fn register(&self, register: &Register) -> Result<Response, Status> {
        let signed_copy = register.signed_copy(self.env.tls.as_ref());
        self.call_admin(RegisterRequest { register: Some(register.clone()), signed_copy }).await
    }

    /// Reports that a group is initialised, and the latest config that it has settled (finished all its shard
    /// moves up to it).
    ///
    /// # Errors
    /// Fails if no leader replies. A refusal is returned as an `Ok` response.
    pub async fn report(&self, report: Report) -> Result<Response, Status> {
        self.call_admin(ReportRequest { report: Some(report) }).await
    }

    /// Reports that a group's Raft membership now matches the registry.
    ///
    /// # Errors
    /// Fails if no leader replies. A refusal is returned as an `Ok` response.
    pub async fn finish_replica_change(&self, change: &FinishReplicaChange) -> Result<Response, Status> {
        self.call_admin(FinishReplicaChangeRequest { finish: Some(change.clone()) }).await
    }

    /// Commits an idempotent change of the access rules, without waiting for the nodes to apply it.
    ///
    /// # Errors
    /// Fails if no leader replies. A refusal is returned as an `Ok` response.
    pub async fn change_access(&self, change: &AccessChange) -> Result<Response, Status> {
        let request = ChangeAccessRequest { request_id: 0, change: Some(change.clone()), wait_ms: 0 };
        self.command_result(self.call_leader(request).await.map(|reply| reply.response))
    }

    /// Reads the access rules linearizably.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn get_access(&self) -> Result<GetAccessResponse, Status> {
        self.call_leader(GetAccessRequest {}).await
    }

    /// Sends this node's heartbeat to the controller's leader.
    /// Returns the nodes that the scheduler considers slow.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn node_heartbeat(&self, heartbeat: &NodeHeartbeat) -> Result<Vec<u64>, Status> {
        let signed_copy = heartbeat.signed_copy(self.env.tls.as_ref());
        let request = NodeHeartbeatRequest { heartbeat: Some(heartbeat.clone()), signed_copy };
        let response = self.call_leader(request).await?;
        *self.leader_answered_at.lock() = Some(tokio::time::Instant::now());
        Ok(response.slow_nodes)
    }

    /// Asks the node at `address` to transfer the leadership of a group that it leads.
    ///
    /// # Errors
    /// Fails if the RPC fails or times out.
    pub async fn transfer_local_leader(
        &self,
        address: &str,
        request: TransferLocalLeaderRequest,
    ) -> Result<TransferLocalLeaderResponse, Status> {
        self.call_node(address, request, ATTEMPT_TIMEOUT).await
    }

    /// Sends a cheap RPC to check that the node at `address` is reachable. It need not host a controller
    /// replica.
    ///
    /// # Errors
    /// Fails if the RPC fails or times out.
    pub async fn ping(&self, address: &str) -> Result<(), Status> {
        self.call_node(address, GetSchedulerStatusRequest {}, ATTEMPT_TIMEOUT).await.map(drop)
    }

    /// Asks the process at `address` who it is, and whether its registry has decommissioned `disk`.
    ///
    /// # Errors
    /// Fails if the RPC fails or times out.
    pub async fn identify(&self, address: &str, disk: u64) -> Result<IdentifyResponse, Status> {
        self.call_node(address, IdentifyRequest { disk }, IDENTIFY_TIMEOUT).await
    }

    /// Asks the node at `address` to store the plan of a bootstrap.
    ///
    /// # Errors
    /// Fails if the node refuses, or if the RPC fails or times out.
    pub async fn accept_plan(&self, address: &str, plan: Plan) -> Result<(), Status> {
        self.call_node(address, AcceptPlanRequest { plan: Some(plan) }, ATTEMPT_TIMEOUT).await.map(drop)
    }

    /// Reports the size and request rate of the shards that this node leads to the controller's leader.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn report_loads(&self, request: &ReportLoadsRequest) -> Result<(), Status> {
        self.call_leader(request.clone()).await.map(drop)
    }

    /// Fetches config `num` from any controller replica that has it, together with a registry that is
    /// at least as new. Returns `None` if no replica that replied has it.
    ///
    /// # Errors
    /// Fails if the config was not found and the RPC to the last address failed.
    pub async fn config(&self, num: ConfigNum) -> Result<Option<(ShardConfig, Registry)>, Status> {
        let mut last = Ok(None);
        let request = |registry| QueryRequest { num: Some(num.get()), registry, stale: true, known: None };
        for address in self.addresses() {
            // Most polls find nothing and the registry can be large, so request it only once the
            // config exists.
            let result = match self.query_at(&address, request(false)).await {
                Ok(QueryResponse { config: Some(_), .. }) => self.query_at(&address, request(true)).await,
                result => result,
            };
            match result {
                Ok(QueryResponse { config: Some(config), registry: Some(registry), .. }) => {
                    return Ok(Some((config, registry)));
                }
                Ok(_) => last = Ok(None),
                Err(status) if last.is_ok() => last = Err(status),
                Err(_) => {}
            }
        }
        last
    }

    /// Sends a `Query` to the node at `address`, without following redirects.
    ///
    /// # Errors
    /// Fails if the RPC fails or times out.
    pub async fn query_at(&self, address: &str, request: QueryRequest) -> Result<QueryResponse, Status> {
        self.call_node(address, request, ATTEMPT_TIMEOUT).await
    }

    /// Opens a `WatchTopology` stream to the node at `address`.
    ///
    /// # Errors
    /// Fails if the RPC fails or times out.
    pub async fn watch_at(
        &self,
        address: &str,
        request: WatchTopologyRequest,
    ) -> Result<Streaming<WatchTopologyResponse>, Status> {
        with_timeout(ATTEMPT_TIMEOUT, self.connect(address)?.open(request)).await
    }

    /// Resolves when new calls to `address` take another path than the open ones.
    pub async fn path_changed(&self, address: &str) {
        self.env.network.path_changed(address).await;
    }

    /// Sends `request` to the node at `address`, without following redirects.
    ///
    /// # Errors
    /// Fails if the RPC fails or takes longer than `timeout`.
    pub async fn call_node<M: Unary>(
        &self,
        address: &str,
        request: M,
        timeout: Duration,
    ) -> Result<M::Response, Status> {
        with_timeout(timeout, self.connect(address)?.call(request)).await
    }

    /// Calls `send` for one of `candidates` after another, and follows redirects. Returns the address and the
    /// response of the leader. The request must be safe to repeat, because an attempt that takes longer than
    /// `timeout` may still be applied.
    ///
    /// # Errors
    /// Returns the outcome of every attempt if none has reached the leader.
    pub async fn search_leader<R: Redirect>(
        &self,
        candidates: Vec<String>,
        timeout: Duration,
        send: &(dyn Fn(RpcClient) -> RpcFuture<R> + Sync),
    ) -> Result<(String, R), Vec<NotServed>> {
        let failed = |status| FailedAttempt::new(NotServed::Failed(status));
        let attempt = |address: String| async move {
            let node = self.connect(&address).map_err(failed)?;
            let response = with_timeout(timeout, send(node)).await.map_err(failed)?;
            let Some(leader) = response.redirect() else { return Ok(response) };
            // The redirects of `MigrationService` have no peer address.
            let cached = self.topology.current();
            let address = match leader.peer_address.as_str() {
                "" => cached.peer_address(NodeId(leader.node)).unwrap_or_default(),
                address => address,
            };
            Err(FailedAttempt::redirect(NotServed::Redirect { no_quorum: leader.no_quorum }, address))
        };
        find_leader(candidates, attempt).await
    }

    fn connect(&self, address: &str) -> Result<RpcClient, Status> {
        RpcClient::connect(&self.env, address, ConnectionClass::Client, Some(self.cluster))
    }

    /// Sends a command to the leader of the controller.
    async fn call_admin(&self, request: impl Unary<Response = AdminResponse>) -> Result<Response, Status> {
        self.command_result(self.call_leader(request).await.map(|reply| reply.response))
    }

    /// Returns the response to a command. Without one, it forgets the cached leader.
    fn command_result(&self, reply: Result<Option<Response>, Status>) -> Result<Response, Status> {
        let missing = || Status::internal("the controller sent neither a response nor a redirect");
        reply.and_then(|response| response.ok_or_else(missing)).inspect_err(|_| *self.leader.lock() = None)
    }

    /// Sends `request` to the leader, and caches its address.
    async fn call_leader<R: Redirect>(&self, request: impl Unary<Response = R>) -> Result<R, Status> {
        let send = |node: RpcClient| node.call(request.clone());
        let found = self.search_leader(self.addresses(), ATTEMPT_TIMEOUT, &send).await;
        let (address, response) = found.map_err(summarize_errors)?;
        *self.leader.lock() = Some(address);
        Ok(response)
    }
}

/// Picks the error to report from those of all attempts.
fn summarize_errors(errors: Vec<NotServed>) -> Status {
    let none_known = Status::unavailable("no controller address is known");
    errors.into_iter().fold(none_known, |last, error| match error {
        _ if flotilla_server::auth::is_denial(&last) => last,
        NotServed::Redirect { .. } => Status::unavailable("the controller has no leader yet"),
        // "Wrong cluster" tells the operator more than a controller that is down.
        NotServed::Failed(_) if last.code() == tonic::Code::FailedPrecondition => last,
        NotServed::Failed(status) => status,
    })
}
