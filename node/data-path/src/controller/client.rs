//! The node's client for `ShardCtrlerService`. Commands go to the leader, and stale reads to any replica.
//! Every address here is a peer address.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::leader::{FailedAttempt, find_leader};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::bootstrap_v1::bootstrap_service_client::BootstrapServiceClient;
use flotilla_proto::bootstrap_v1::{AcceptPlanRequest, IdentifyRequest, IdentifyResponse, Plan};
use flotilla_proto::ctrl_v1::access::AccessChange;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{
    AdminResponse, ChangeAccessRequest, FinishReplicaChange, FinishReplicaChangeRequest, GetAccessRequest,
    GetAccessResponse, GetSchedulerStatusRequest, LeaderHint, NodeHeartbeat, NodeHeartbeatRequest,
    QueryRequest, QueryResponse, Register, RegisterRequest, Registry, Report, ReportLoadsRequest,
    ReportRequest, Response, ShardConfig, TransferLocalLeaderRequest, TransferLocalLeaderResponse,
    WatchTopologyRequest, WatchTopologyResponse,
};
use flotilla_proto::identity::with_identity;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_types::{ClusterId, ConfigNum, NodeId};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::controller::signed::Signed;
use crate::controller::topology::Topology;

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

type Grpc = ShardCtrlerServiceClient<GrpcService>;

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
        self.call_admin(|mut grpc, cluster| {
            let signed_copy = register.signed_copy(self.env.tls.as_ref());
            let request = RegisterRequest { register: Some(register.clone()), signed_copy };
            async move { grpc.register(with_identity(request, Some(cluster))).await }
        })
        .await
    }

    /// Reports that a group is initialised, and the latest config that it has settled (finished all its shard
    /// moves up to it).
    ///
    /// # Errors
    /// Fails if no leader replies. A refusal is returned as an `Ok` response.
    pub async fn report(&self, report: Report) -> Result<Response, Status> {
        self.call_admin(|mut grpc, cluster| {
            let request = ReportRequest { report: Some(report) };
            async move { grpc.report(with_identity(request, Some(cluster))).await }
        })
        .await
    }

    /// Reports that a group's Raft membership now matches the registry.
    ///
    /// # Errors
    /// Fails if no leader replies. A refusal is returned as an `Ok` response.
    pub async fn finish_replica_change(&self, change: &FinishReplicaChange) -> Result<Response, Status> {
        self.call_admin(|mut grpc, cluster| {
            let request = FinishReplicaChangeRequest { finish: Some(change.clone()) };
            async move { grpc.finish_replica_change(with_identity(request, Some(cluster))).await }
        })
        .await
    }

    /// Commits an idempotent change of the access rules, without waiting for the nodes to apply it.
    ///
    /// # Errors
    /// Fails if no leader replies. A refusal is returned as an `Ok` response.
    pub async fn change_access(&self, change: &AccessChange) -> Result<Response, Status> {
        self.call_admin(|mut grpc, cluster| {
            let request = ChangeAccessRequest { request_id: 0, change: Some(change.clone()), wait_ms: 0 };
            async move {
                let response = grpc.change_access(with_identity(request, Some(cluster))).await?;
                Ok(response.map(|it| AdminResponse { leader: it.leader, response: it.response }))
            }
        })
        .await
    }

    /// Reads the access rules linearizably.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn get_access(&self) -> Result<GetAccessResponse, Status> {
        self.call_leader(|mut grpc, cluster| async move {
            let request = with_identity(GetAccessRequest {}, Some(cluster));
            let mut response = grpc.get_access(request).await?.into_inner();
            Ok(response.leader.take().map_or(Ok(response), Err))
        })
        .await
    }

    /// Sends this node's heartbeat to the controller's leader.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn node_heartbeat(&self, heartbeat: &NodeHeartbeat) -> Result<(), Status> {
        self.call_leader(|mut grpc, cluster| async move {
            let signed_copy = heartbeat.signed_copy(self.env.tls.as_ref());
            let request = NodeHeartbeatRequest { heartbeat: Some(heartbeat.clone()), signed_copy };
            let response = grpc.node_heartbeat(with_identity(request, Some(cluster))).await?.into_inner();
            Ok(response.leader.map_or(Ok(()), Err))
        })
        .await
        .inspect(|()| *self.leader_answered_at.lock() = Some(tokio::time::Instant::now()))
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
        let mut grpc = self.grpc(address)?;
        with_timeout(grpc.transfer_local_leader(with_identity(request, Some(self.cluster))))
            .await
            .map(tonic::Response::into_inner)
    }

    /// Sends a cheap RPC to check that the node at `address` is reachable. It need not host a controller
    /// replica.
    ///
    /// # Errors
    /// Fails if the RPC fails or times out.
    pub async fn ping(&self, address: &str) -> Result<(), Status> {
        let mut grpc = self.grpc(address)?;
        with_timeout(
            grpc.get_scheduler_status(with_identity(GetSchedulerStatusRequest {}, Some(self.cluster))),
        )
        .await
        .map(drop)
    }

    /// Asks the process at `address` who it is, and whether its registry has fenced `disk`.
    ///
    /// # Errors
    /// Fails if the RPC fails or times out.
    pub async fn identify(&self, address: &str, disk: u64) -> Result<IdentifyResponse, Status> {
        let mut grpc = BootstrapServiceClient::new(self.service(address)?);
        let call = grpc.identify(with_identity(IdentifyRequest { disk }, Some(self.cluster)));
        let response = timeout(IDENTIFY_TIMEOUT, call).await;
        Ok(response.map_err(|_| Status::deadline_exceeded("request timed out after 1 s"))??.into_inner())
    }

    /// Asks the node at `address` to store the plan of a bootstrap.
    ///
    /// # Errors
    /// Fails if the node refuses, or if the RPC fails or times out.
    pub async fn accept_plan(&self, address: &str, plan: Plan) -> Result<(), Status> {
        let mut grpc = BootstrapServiceClient::new(self.service(address)?);
        let request = with_identity(AcceptPlanRequest { plan: Some(plan) }, Some(self.cluster));
        with_timeout(grpc.accept_plan(request)).await.map(drop)
    }

    /// Reports the size and request rate of the shards that this node leads to the controller's leader.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn report_loads(&self, request: &ReportLoadsRequest) -> Result<(), Status> {
        self.call_leader(|mut grpc, cluster| async move {
            let response =
                grpc.report_loads(with_identity(request.clone(), Some(cluster))).await?.into_inner();
            Ok(response.leader.map_or(Ok(()), Err))
        })
        .await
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
        let mut grpc = self.grpc(address)?;
        let response = with_timeout(grpc.query(with_identity(request, Some(self.cluster)))).await?;
        Ok(response.into_inner())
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
        let mut grpc = self.grpc(address)?;
        let response = with_timeout(grpc.watch_topology(with_identity(request, Some(self.cluster)))).await?;
        Ok(response.into_inner())
    }

    /// Resolves when new calls to `address` take another path than the open ones.
    pub async fn path_changed(&self, address: &str) {
        self.env.network.path_changed(address).await;
    }

    fn service(&self, address: &str) -> Result<GrpcService, Status> {
        let service = self.env.network.connect(address, ConnectionClass::Client);
        service.map_err(|error| Status::unavailable(error.to_string()))
    }

    fn grpc(&self, address: &str) -> Result<Grpc, Status> {
        Ok(Grpc::new(self.service(address)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Sends a command to the leader of the controller.
    async fn call_admin<F, Fut>(&self, call: F) -> Result<Response, Status>
    where
        F: Fn(Grpc, ClusterId) -> Fut,
        Fut: Future<Output = Result<tonic::Response<AdminResponse>, Status>>,
    {
        let result = self.call_leader(|grpc, cluster| {
            let response = call(grpc, cluster);
            async move {
                match response.await?.into_inner() {
                    AdminResponse { response: Some(response), .. } => Ok(Ok(response)),
                    AdminResponse { leader: Some(leader), .. } => Ok(Err(leader)),
                    _ => Err(Status::internal("the controller sent neither a response nor a redirect")),
                }
            }
        });
        result.await.inspect_err(|_| *self.leader.lock() = None)
    }

    /// Finds the leader and caches its address. `call` returns the response, or a follower's redirect.
    async fn call_leader<T, F, Fut>(&self, call: F) -> Result<T, Status>
    where
        F: Fn(Grpc, ClusterId) -> Fut,
        Fut: Future<Output = Result<Result<T, LeaderHint>, Status>>,
    {
        let call = &call;
        let failed = |status| FailedAttempt::new(Some(status));
        let attempt = |address: String| async move {
            let grpc = self.grpc(&address).map_err(failed)?;
            let result = with_timeout(call(grpc, self.cluster)).await.map_err(failed)?;
            result.map_err(|leader| FailedAttempt::redirect(None, &leader.peer_address))
        };
        let (address, response) = find_leader(self.addresses(), attempt).await.map_err(summarize_errors)?;
        *self.leader.lock() = Some(address);
        Ok(response)
    }
}

/// Picks the error to report from those of all attempts. `None` stands for a redirect.
fn summarize_errors(errors: Vec<Option<Status>>) -> Status {
    let none_known = Status::unavailable("no controller address is known");
    errors.into_iter().fold(none_known, |last, error| match error {
        None if flotilla_server::auth::is_denial(&last) => last,
        None => Status::unavailable("the controller has no leader yet"),
        // "Wrong cluster" tells the operator more than a controller that is down.
        Some(_) if last.code() == tonic::Code::FailedPrecondition => last,
        Some(_) if flotilla_server::auth::is_denial(&last) => last,
        Some(status) => status,
    })
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match timeout(ATTEMPT_TIMEOUT, call).await {
        Ok(result) => result,
        Err(_) => Err(Status::deadline_exceeded("request timed out after 2 s")),
    }
}
