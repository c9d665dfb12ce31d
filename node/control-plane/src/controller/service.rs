//! The gRPC service `ShardCtrlerService`.
//!
//! Every node serves it. A node that does not lead the controller serves stale reads from its replica or its
//! topology cache, and redirects everything else to the leader.

use std::pin::Pin;
use std::sync::Arc;

use flotilla_node_base::controller::signed::Signed;
use flotilla_node_data::NodeContext;
use flotilla_node_data::status::redact;
use flotilla_node_data::status::role_name;
use flotilla_proto::ctrl_v1::shard_ctrler_service_server::ShardCtrlerService;
use flotilla_proto::ctrl_v1::{
    AdminResponse, CancelMoveRequest, ChangeAccessRequest, ChangeAccessResponse, ChangeReplicasRequest, Code,
    ConfigureRequest, DrainRequest, FinalizeRequest, FinishReplicaChangeRequest, GetAccessRequest,
    GetAccessResponse, GetSchedulerStatusRequest, GetSchedulerStatusResponse, GetStatusRequest,
    GetStatusResponse, JoinRequest, LeaderHint, LeaveRequest, LockRequest, MoveManyRequest, MoveRequest,
    NodeHeartbeat, NodeHeartbeatRequest, NodeHeartbeatResponse, PlanJoinRequest, PlanJoinResponse,
    PlanRebalanceRequest, PlanRebalanceResponse, QueryRequest, QueryResponse, Register, RegisterRequest,
    Registry, RemoveNodeRequest, ReportLoadsRequest, ReportLoadsResponse, ReportRequest, ResetClockRequest,
    TransferLeaderRequest, TransferLocalLeaderRequest, TransferLocalLeaderResponse, UnlockRequest,
    WatchConfigRequest, WatchConfigResponse, WatchTopologyRequest, WatchTopologyResponse,
};
use flotilla_proto::relay::PADDING_METADATA;
use flotilla_raft_store::{Group, ProposeError, ReadError};
use flotilla_server::auth::{Caller, audit};
use flotilla_server::quota::{ClientQuota, Work};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{Kind, ResetClock};
use flotilla_shardctrler::api::{Command, ConfigLookup, ControllerStatus, Query, QueryResult};
use flotilla_types::{ConfigNum, NodeId};
use futures::{Stream, TryStreamExt};
use tonic::{Request, Response, Status};

use crate::controller::access_service::{RegistryUpdates, TopologyStream, confirm_deadline};
use crate::controller::audit_detail::AuditDetail;
use crate::scheduler::{Scheduler, admission, auto_join, leader_transfer, node_admission, rebalance};

/// Implements `ShardCtrlerService`.
pub struct ControllerHandler {
    pub context: Arc<NodeContext>,
    pub scheduler: Scheduler,
}

impl ControllerHandler {
    pub(super) fn leader_hint(&self) -> LeaderHint {
        let peer = self.context.replicas.controller().and_then(|group| group.leader()).map(|(_, peer)| peer);
        let (node, peer_address) = peer.map_or((0, String::new()), |peer| (peer.node.get(), peer.address));
        let registry = self.context.topology.current().registry;
        let client_address = |peer_address: &String| {
            let record = registry.nodes.iter().find(|record| record.peer_address == *peer_address)?;
            Some(record.address.clone())
        };
        let controllers = self.context.controller.addresses().iter().filter_map(client_address).collect();
        let address = self.context.topology.hint_address(node);
        let no_quorum = self.context.replicas.controller_no_quorum();
        LeaderHint { node, address, controllers, peer_address, no_quorum }
    }

    /// Returns the local controller replica if it is the leader.
    pub(super) fn leader_replica(&self) -> Option<Group<ShardCtrler>> {
        self.context.replicas.controller().filter(Group::is_leader)
    }

    /// Confirms that this node leads the controller, and returns a registry with every committed change.
    /// Afterwards the liveness table holds nothing from an earlier term.
    async fn confirmed_registry(&self) -> Option<Arc<Registry>> {
        let group = self.leader_replica()?;
        group.read(Query::Status).await.ok()?;
        let term = group.watch().borrow().term;
        self.scheduler.liveness.enter_term(term);
        Some(group.machine().registry().clone())
    }

    fn redirect(&self) -> Response<AdminResponse> {
        audit::outcome(audit::REDIRECTED);
        Response::new(AdminResponse { leader: Some(self.leader_hint()), response: None })
    }

    /// Proposes a command, unless this node leads the controller and [`admission::check`] refuses it.
    async fn propose_admin(
        &self,
        request_id: u64,
        kind: Option<Kind>,
    ) -> Result<Response<AdminResponse>, Status> {
        let redirect = || Ok(self.redirect());
        let Some(group) = self.context.replicas.controller() else { return redirect() };
        let kind = kind
            .ok_or_else(|| Status::invalid_argument("the request has no body: fill in the message field"))?;
        // A repeated request must get its cached response, even if a node has failed since.
        if group.is_leader()
            && let Some(refusal) = admission::check(&self.scheduler.liveness, &group, &kind)
            && !group.machine().has_cached_response(request_id)
        {
            // A leader that is cut off gets no heartbeats, so it would take running nodes for dead.
            return if group.has_quorum() { Ok(admin_response(refusal)) } else { redirect() };
        }
        audit::detail(format_args!("{}", AuditDetail(&kind)));
        let now_ms = group.command_timestamp().await;
        match group.propose(Command { request_id, now_ms, kind: Some(kind) }).await {
            Ok(response) => Ok(admin_response(response)),
            Err(ProposeError::NotLeader { .. } | ProposeError::Stopped) => redirect(),
            Err(ProposeError::Unknown(reason)) => {
                let message = format!("outcome unknown, retry with the same request id: {reason}");
                Err(Status::deadline_exceeded(message))
            }
            Err(error @ ProposeError::Overloaded { .. }) => {
                Err(Status::resource_exhausted(error.to_string()))
            }
            Err(error @ (ProposeError::TooLarge { .. } | ProposeError::Invalid(_))) => {
                Err(Status::invalid_argument(error.to_string()))
            }
        }
    }

    /// Takes a peer's address from its registration request while the controller has no leader.
    ///
    /// If all controller nodes restart at new addresses, the registry cannot be updated until they elect a
    /// leader, and they cannot elect one until they know the new addresses. This breaks the cycle.
    fn learn_peer_address(&self, peer_registration: &Register) {
        let is_leaderless = self.context.replicas.controller().is_some_and(|group| group.leader().is_none());
        // Accept only registered nodes, which bounds the address table.
        let cached = self.context.topology.current();
        if is_leaderless
            && cached
                .registry
                .node(peer_registration.node)
                .is_some_and(|record| record.disk == peer_registration.disk)
        {
            self.context
                .store
                .update_addresses([(NodeId(peer_registration.node), peer_registration.peer_address.clone())]);
        }
    }

    async fn handle_query(&self, request: &QueryRequest) -> Result<QueryResponse, Status> {
        let Some(group) = self.context.replicas.controller() else {
            return Ok(self.query_from_cache(request));
        };
        let num = request.num.map(ConfigNum);
        let mut response = QueryResponse::default();
        match read_replica(&group, Query::Config(num), request.stale).await {
            Ok(QueryResult::Config(ConfigLookup::Found(config))) => response.config = Some(config),
            Ok(_) => {}
            Err(error) => return self.read_error_response(error),
        }
        let machine = group.machine();
        response.latest = machine.latest_config().num;
        response.oldest = machine.oldest_config().get();
        if is_known(request, response.latest, machine.registry().revision) {
            response.config = None;
        } else if request.registry {
            response.registry = Some((**machine.registry()).clone());
        }
        if response.config.is_some() && num.is_none() && !request.stale {
            response.pinned_shards = machine.pinned_shards().collect();
        }
        Ok(response)
    }

    fn read_error_response(&self, error: ReadError) -> Result<QueryResponse, Status> {
        match error {
            ReadError::NotLeader { .. } | ReadError::Stopped => {
                Ok(QueryResponse { leader: Some(self.leader_hint()), ..QueryResponse::default() })
            }
            ReadError::NoQuorum => match self.leader_hint() {
                hint if hint.no_quorum.is_empty() => {
                    Err(Status::unavailable("the controller's leader cannot reach a quorum"))
                }
                hint => Ok(QueryResponse { leader: Some(hint), ..QueryResponse::default() }),
            },
            ReadError::Overloaded { .. } => Err(Status::resource_exhausted(error.to_string())),
            ReadError::Failed(_) => Err(Status::internal(error.to_string())),
        }
    }

    // Without a controller replica, serve stale reads from the topology cache and redirect all others.
    fn query_from_cache(&self, request: &QueryRequest) -> QueryResponse {
        let cached = self.context.topology.current();
        if request.registry && self.context.topology.bootstrap().id() == 0 {
            // An empty registry tells the client that the cluster may not be initialised.
            return QueryResponse { registry: Some(Registry::default()), ..QueryResponse::default() };
        }
        let is_cached =
            request.num.is_none_or(|num| num == cached.config.num) && cached.registry.revision > 0;
        if !request.stale || !is_cached {
            return QueryResponse { leader: Some(self.leader_hint()), ..QueryResponse::default() };
        }
        let is_news = !is_known(request, cached.config.num, cached.registry.revision);
        let registry = (is_news && request.registry).then(|| (*cached.registry).clone());
        let config = is_news.then(|| (*cached.config).clone());
        let latest = cached.config.num;
        QueryResponse { config, latest, oldest: latest, registry, ..QueryResponse::default() }
    }
}

/// Returns whether `request` asks for the latest topology, and its sender already has these versions of it.
fn is_known(request: &QueryRequest, config: u64, revision: u64) -> bool {
    request.num.is_none() && request.known.is_some_and(|it| it.config >= config && it.revision >= revision)
}

fn admin_response(response: flotilla_shardctrler::Response) -> Response<AdminResponse> {
    audit::outcome(response.code().as_str_name());
    Response::new(AdminResponse { leader: None, response: Some(response) })
}

fn refusal_response(
    registry: &Registry,
    (code, message): node_admission::Refusal,
) -> Response<AdminResponse> {
    let revision = registry.revision;
    admin_response(flotilla_shardctrler::Response {
        code: code.into(),
        message,
        revision,
        ..Default::default()
    })
}

async fn read_replica(
    group: &Group<ShardCtrler>,
    query: Query,
    stale: bool,
) -> Result<QueryResult, ReadError> {
    if stale { group.read_local(query) } else { group.read(query).await }
}

#[tonic::async_trait]
impl ShardCtrlerService for ControllerHandler {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.join.map(Kind::Join)).await
    }

    async fn plan_join(
        &self,
        request: Request<PlanJoinRequest>,
    ) -> Result<Response<PlanJoinResponse>, Status> {
        let Some((_, group)) = self.confirmed_registry().await.zip(self.leader_replica()) else {
            let leader = Some(self.leader_hint());
            return Ok(Response::new(PlanJoinResponse { leader, ..PlanJoinResponse::default() }));
        };
        let quota = ClientQuota::of(&request)?;
        let count = request.into_inner().count;
        let _permit = quota.permit(Work::Report).await;
        flotilla_raft_store::blocking(|| {
            auto_join::plan_join(&self.scheduler.liveness, &group.machine(), count).map(Response::new)
        })
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.leave.map(Kind::Leave)).await
    }

    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.r#move.map(Kind::Move)).await
    }

    async fn cancel_move(
        &self,
        request: Request<CancelMoveRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some((group, command)) = self.leader_replica().zip(request.cancel)
            && let Some(refusal) =
                admission::check_cancel_move(&self.context.peers, &group, request.request_id, &command).await
        {
            return Ok(admin_response(refusal));
        }
        self.propose_admin(request.request_id, request.cancel.map(Kind::CancelMove)).await
    }

    async fn move_many(&self, request: Request<MoveManyRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.moves.map(Kind::MoveMany)).await
    }

    async fn configure(&self, request: Request<ConfigureRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.configure.map(Kind::Configure)).await
    }

    async fn finalize(&self, request: Request<FinalizeRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        let Some((registry, group)) = self.confirmed_registry().await.zip(self.leader_replica()) else {
            return Ok(self.redirect());
        };
        // Any other version changes nothing, and a retry of a committed request must succeed.
        let next = group.machine().latest_config().cluster_version + 1;
        if request.finalize.is_some_and(|it| it.cluster_version == next)
            && let Err(refusal) =
                node_admission::check_finalize(&self.scheduler.liveness, &self.context.controller, &registry)
                    .await
        {
            return Ok(refusal_response(&registry, refusal));
        }
        self.propose_admin(request.request_id, request.finalize.map(Kind::Finalize)).await
    }

    async fn change_access(
        &self,
        request: Request<ChangeAccessRequest>,
    ) -> Result<Response<ChangeAccessResponse>, Status> {
        let ChangeAccessRequest { request_id, change, wait_ms } = request.into_inner();
        // The state machine would refuse most such changes, but only after they are in the Raft log.
        if change.as_ref().is_some_and(|change| change.contains_token()) {
            return Err(Status::invalid_argument(
                "the request contains a token in place of a name, a prefix or a hash; nothing was changed; \
                 to revoke a token, give its id from flotilla user list",
            ));
        }
        let deadline = confirm_deadline(wait_ms);
        let proposed = self.propose_admin(request_id, change.map(Kind::Access)).await?;
        Ok(Response::new(self.confirm_access(proposed.into_inner(), deadline).await))
    }

    async fn get_access(&self, _: Request<GetAccessRequest>) -> Result<Response<GetAccessResponse>, Status> {
        self.read_access().await.map(Response::new)
    }

    type WatchTopologyStream = TopologyStream;

    async fn watch_topology(
        &self,
        request: Request<WatchTopologyRequest>,
    ) -> Result<Response<TopologyStream>, Status> {
        self.topology_stream(request.into_inner(), RegistryUpdates::Deltas).map(Response::new)
    }

    async fn report_loads(
        &self,
        request: Request<ReportLoadsRequest>,
    ) -> Result<Response<ReportLoadsResponse>, Status> {
        let Some(group) = self.leader_replica().filter(Group::has_quorum) else {
            return Ok(Response::new(ReportLoadsResponse { leader: Some(self.leader_hint()) }));
        };
        let machine = group.machine();
        let request = request.into_inner();
        // Accept only registered groups and at most one entry per shard, which bounds the stored reports.
        let registry = machine.registry();
        let shards = machine.latest_config().shards.len();
        let reports = request.groups.into_iter().take(registry.groups.len()).filter(|report| {
            let incarnation = registry.group(report.gid).map(|group| group.incarnation);
            incarnation == Some(report.incarnation) && report.shards.len() <= shards
        });
        self.scheduler.reports.record(reports.collect());
        Ok(Response::new(ReportLoadsResponse::default()))
    }

    async fn plan_rebalance(
        &self,
        request: Request<PlanRebalanceRequest>,
    ) -> Result<Response<PlanRebalanceResponse>, Status> {
        let Some(group) = self.leader_replica() else {
            let leader = Some(self.leader_hint());
            return Ok(Response::new(PlanRebalanceResponse { leader, ..PlanRebalanceResponse::default() }));
        };
        let quota = ClientQuota::of(&request)?;
        let tolerance = request.into_inner().tolerance_percent;
        let _permit = quota.permit(Work::Report).await;
        let plan = || rebalance::plan(&self.scheduler, &group.machine(), tolerance);
        Ok(Response::new(flotilla_raft_store::blocking(plan)))
    }

    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<AdminResponse>, Status> {
        let caller = Caller::of(&request)?;
        let RegisterRequest { register, signed_copy } = request.into_inner();
        if let Some(request) = &register {
            request.check_sender(&caller, self.context.env.tls.as_ref(), &signed_copy)?;
            self.learn_peer_address(request);
            let Some(registry) = self.confirmed_registry().await else { return Ok(self.redirect()) };
            if let Err(refusal) =
                node_admission::check_release(self.context.identity.cluster_versions, request)
            {
                return Ok(refusal_response(&registry, refusal));
            }
            let liveness = &self.scheduler.liveness;
            let client = &self.context.controller;
            if let Err(refusal) = node_admission::check_register(liveness, client, &registry, request).await {
                return Ok(refusal_response(&registry, refusal));
            }
        }
        let heartbeat = register.as_ref().map(|registration| NodeHeartbeat {
            node: registration.node,
            disk: registration.disk,
            ..NodeHeartbeat::default()
        });
        let response = self.propose_admin(0, register.map(Kind::Register)).await?;
        let accepted =
            response.get_ref().response.as_ref().is_some_and(|response| response.code() == Code::Ok);
        // A successful registration counts as a heartbeat, so a node that returns is alive at once.
        if let Some(heartbeat) = heartbeat.filter(|_| accepted) {
            self.scheduler.liveness.record_heartbeat(heartbeat);
        }
        Ok(response)
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<AdminResponse>, Status> {
        self.propose_admin(0, request.into_inner().report.map(Kind::Report)).await
    }

    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.lock.map(Kind::Lock)).await
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.unlock.map(Kind::Unlock)).await
    }

    async fn reset_clock(
        &self,
        request: Request<ResetClockRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let reset = ResetClock { clock_ms: request.get_ref().clock_ms };
        let response = self.propose_admin(0, Some(Kind::ResetClock(reset))).await?;
        if let Some(reset) = response.get_ref().response.as_ref().filter(|reset| reset.count != 0) {
            tracing::info!(ahead_ms = reset.count, "reset the controller's time to the clock");
        }
        Ok(response)
    }

    async fn change_replicas(
        &self,
        request: Request<ChangeReplicasRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.change.map(Kind::ChangeReplicas)).await
    }

    async fn finish_replica_change(
        &self,
        request: Request<FinishReplicaChangeRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        self.propose_admin(0, request.into_inner().finish.map(Kind::FinishReplicaChange)).await
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.propose_admin(request.request_id, request.drain.map(Kind::Drain)).await
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some(remove) = request.remove {
            let Some(registry) = self.confirmed_registry().await else { return Ok(self.redirect()) };
            if let Err(refusal) =
                node_admission::check_remove_node(&self.scheduler.liveness, &registry, remove)
            {
                return Ok(refusal_response(&registry, refusal));
            }
        }
        self.propose_admin(request.request_id, request.remove.map(Kind::RemoveNode)).await
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let Some(group) = self.leader_replica().filter(Group::has_quorum) else { return Ok(self.redirect()) };
        let TransferLeaderRequest { gid, node } = request.get_ref();
        audit::detail(format_args!("make node {node} the leader of group {gid}"));
        Ok(admin_response(leader_transfer::handle_request(&self.scheduler, &group, request.get_ref()).await))
    }

    async fn transfer_local_leader(
        &self,
        request: Request<TransferLocalLeaderRequest>,
    ) -> Result<Response<TransferLocalLeaderResponse>, Status> {
        Ok(Response::new(
            leader_transfer::transfer_local_leader(&self.context.replicas, request.get_ref()).await,
        ))
    }

    async fn node_heartbeat(
        &self,
        request: Request<NodeHeartbeatRequest>,
    ) -> Result<Response<NodeHeartbeatResponse>, Status> {
        let caller = Caller::of(&request)?;
        if let Some(heartbeat) = &request.get_ref().heartbeat {
            heartbeat.check_sender(&caller, self.context.env.tls.as_ref(), &request.get_ref().signed_copy)?;
        }
        let Some(group) = self.leader_replica() else {
            let leader = Some(self.leader_hint());
            return Ok(Response::new(NodeHeartbeatResponse { leader, slow_nodes: Vec::new() }));
        };
        let heartbeat = request
            .into_inner()
            .heartbeat
            .ok_or_else(|| Status::invalid_argument("the request has no heartbeat"))?;
        // Accept only registered nodes, which bounds the liveness table.
        let cached = self.context.topology.current();
        if cached.registry.node(heartbeat.node).is_some_and(|record| record.disk == heartbeat.disk) {
            self.scheduler.liveness.record_heartbeat(heartbeat);
        }
        // The sender takes an answer to mean that it is in contact with a quorum.
        let leader = (!group.has_quorum()).then(|| self.leader_hint());
        Ok(Response::new(NodeHeartbeatResponse { leader, slow_nodes: self.scheduler.liveness.slow_nodes() }))
    }

    async fn get_scheduler_status(
        &self,
        _: Request<GetSchedulerStatusRequest>,
    ) -> Result<Response<GetSchedulerStatusResponse>, Status> {
        let response = match self.leader_replica().filter(Group::has_quorum) {
            Some(group) => self.scheduler.status(&group),
            None => GetSchedulerStatusResponse {
                leader: Some(self.leader_hint()),
                ..GetSchedulerStatusResponse::default()
            },
        };
        Ok(Response::new(response))
    }

    async fn query(&self, request: Request<QueryRequest>) -> Result<Response<QueryResponse>, Status> {
        let mut response = self.handle_query(request.get_ref()).await?;
        if !Caller::of(&request)?.is_admin() {
            response.registry.iter_mut().for_each(redact::registry);
        }
        Ok(Response::new(response))
    }

    type WatchConfigStream = Pin<Box<dyn Stream<Item = Result<WatchConfigResponse, Status>> + Send>>;

    async fn watch_config(
        &self,
        request: Request<WatchConfigRequest>,
    ) -> Result<Response<Self::WatchConfigStream>, Status> {
        let caller = Caller::of(&request)?;
        let WatchConfigRequest { config, revision, deltas } = request.into_inner();
        let position = WatchTopologyRequest { config, revision, access_revision: u64::MAX };
        let updates = if deltas { RegistryUpdates::Deltas } else { RegistryUpdates::Full };
        Ok(Response::new(Box::pin(self.topology_stream(position, updates)?.map_ok(move |mut update| {
            update.registry.iter_mut().filter(|_| !caller.is_admin()).for_each(redact::registry);
            let WatchTopologyResponse { config, registry, registry_delta, .. } = update;
            WatchConfigResponse { config, registry, registry_delta }
        }))))
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        let _permit = quota.permit(Work::Report).await;
        let mut response = GetStatusResponse {
            cluster: self.context.identity.cluster.to_string(),
            node: self.context.identity.node.get(),
            role: "none".to_owned(),
            leader: Some(self.leader_hint()),
            ..GetStatusResponse::default()
        };
        if let Some(group) = self.context.replicas.controller() {
            let raft = group.status();
            response.role = role_name(raft.raft_state.role).to_owned();
            response.term = raft.raft_state.term;
            response.applied = raft.raft_state.applied.unwrap_or(0);
            response.committed = raft.raft_state.committed.unwrap_or(0);
            response.last_log = raft.last_log.unwrap_or(0);
            let now_ms = self.context.store.clock_ms();
            response.standby_lag_ms =
                group.machine().latest_restore().and_then(|it| it.open_standby()?.lag_ms(now_ms));
            if let Ok(QueryResult::Status(status)) = group.read_local(Query::Status) {
                let ControllerStatus { config, config_oldest, revision, groups, nodes } = status;
                response.config = config;
                response.config_oldest = config_oldest;
                response.revision = revision;
                response.groups = groups;
                response.nodes = nodes;
            }
        }
        let mut response = Response::new(response);
        if let Some(padding) = request.metadata().get(PADDING_METADATA).cloned() {
            response.metadata_mut().insert(PADDING_METADATA, padding);
        }
        Ok(response)
    }
}
