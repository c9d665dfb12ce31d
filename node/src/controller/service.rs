//! The gRPC service `ShardCtrlerService`.
//!
//! Every node serves it. A node that does not lead the controller answers stale reads from what it knows, and
//! redirects everything else to the leader.

use std::pin::Pin;
use std::sync::Arc;

use flotilla_proto::ctrl_v1::shard_ctrler_service_server::ShardCtrlerService;
use flotilla_proto::ctrl_v1::{
    AdminResponse, Beat, BeatRequest, BeatResponse, CancelMoveRequest, ChangeReplicasRequest, Code,
    ConfigureRequest, Directory, DrainRequest, GetCareRequest, GetCareResponse, GetStatusRequest,
    GetStatusResponse, HandOverRequest, HandOverResponse, JoinRequest, Leader, LeaveRequest, LockRequest,
    MoveManyRequest, MoveRequest, PlacedRequest, PlanRebalanceRequest, PlanRebalanceResponse, QueryRequest,
    QueryResponse, Register, RegisterRequest, ReportLoadsRequest, ReportLoadsResponse, ReportRequest,
    ShardConfig, TransferLeaderRequest, UnlockRequest, WatchConfigRequest, WatchConfigResponse,
};
use flotilla_raft_store::{Group, ProposeError, ReadError, Store};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::Kind;
use flotilla_shardctrler::api::{Answer, Command, ConfigAnswer, ControllerStatus, Query};
use flotilla_types::{ConfigNum, NodeId};
use futures::{Stream, stream};
use tonic::{Request, Response, Status};

use crate::controller::client::ControllerClient;
use crate::controller::topology::Topology;
use crate::options::NodeIdentity;
use crate::replica::Replicas;
use crate::replica::peers::Peers;
use crate::scheduler::{Scheduler, admission, leader_transfer, rebalance};
use crate::server::status::role_name;

/// The service.
pub struct ControllerHandler {
    pub identity: NodeIdentity,
    pub replicas: Replicas,
    pub topology: Topology,
    pub store: Arc<Store>,
    pub controller: ControllerClient,
    pub peers: Peers,
    pub scheduler: Scheduler,
}

impl ControllerHandler {
    fn leader(&self) -> Leader {
        let peer = self.replicas.controller().and_then(|group| group.leader()).map(|(_, peer)| peer);
        let (node, address) = peer.map_or((0, String::new()), |peer| (peer.node.get(), peer.address));
        Leader { node, address, controllers: self.controller.addresses() }
    }

    /// The controller's replica here, if it leads.
    fn leading(&self) -> Option<Group<ShardCtrler>> {
        self.replicas.controller().filter(Group::is_leader)
    }

    /// What speaks against a wish by what this node hears of the others, if it leads the controller: the state does not know who is
    /// silent.
    fn refusal<W>(&self, command: Option<&W>, check: admission::Check<W>) -> Option<Response<AdminResponse>> {
        let (group, command) = self.leading().zip(command)?;
        let response = check(&self.scheduler.liveness, &group, command)?;
        Some(Response::new(AdminResponse { leader: None, response: Some(response) }))
    }

    async fn admin(&self, request_id: u64, kind: Option<Kind>) -> Result<Response<AdminResponse>, Status> {
        let elsewhere = || Ok(Response::new(AdminResponse { leader: Some(self.leader()), response: None }));
        let Some(group) = self.replicas.controller() else { return elsewhere() };
        let kind = kind
            .ok_or_else(|| Status::invalid_argument("the request has no body: fill in the message field"))?;
        let now_ms = group.stamp().await;
        match group.propose(Command { request_id, now_ms, kind: Some(kind) }).await {
            Ok(response) => Ok(Response::new(AdminResponse { leader: None, response: Some(response) })),
            Err(ProposeError::NotLeader { .. } | ProposeError::Stopped) => elsewhere(),
            Err(ProposeError::Unknown(why)) => {
                let message = format!("outcome unknown, repeat with the same request id: {why}");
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

    /// Controllers that have all moved find each other by this: while nobody leads them, the directory stays as it is.
    fn meet(&self, other: &Register) {
        let alone = self.replicas.controller().is_some_and(|group| group.leader().is_none());
        // Only nodes of the directory: what is remembered must be bounded.
        let known = self.topology.now();
        if alone && known.directory.node(other.node).is_some_and(|record| record.disk == other.disk) {
            self.store.know_addresses([(NodeId(other.node), other.address.clone())]);
        }
    }

    async fn answer(&self, request: &QueryRequest) -> Result<QueryResponse, Status> {
        let Some(group) = self.replicas.controller() else { return Ok(self.answer_from_topology(request)) };
        let num = request.num.map(ConfigNum);
        let mut response = QueryResponse::default();
        match ask(&group, Query::Config(num), request.stale).await {
            Ok(Answer::Config(ConfigAnswer::Found(config))) => response.config = Some(config),
            Ok(_) => {}
            Err(error) => return self.read_failure(error),
        }
        let machine = group.machine();
        (response.latest, response.oldest) = (machine.latest().num, machine.oldest().get());
        if request.directory {
            response.directory = Some((**machine.directory()).clone());
        }
        Ok(response)
    }

    fn read_failure(&self, error: ReadError) -> Result<QueryResponse, Status> {
        match error {
            ReadError::NotLeader { .. } | ReadError::Stopped => {
                Ok(QueryResponse { leader: Some(self.leader()), ..QueryResponse::default() })
            }
            ReadError::NoQuorum => Err(Status::unavailable("no majority of the controller answers")),
            ReadError::Overloaded { .. } => Err(Status::resource_exhausted(error.to_string())),
            ReadError::Failed(_) => Err(Status::internal(error.to_string())),
        }
    }

    // A node without a controller replica answers a stale question for what it knows, and sends all else away.
    fn answer_from_topology(&self, request: &QueryRequest) -> QueryResponse {
        let known = self.topology.now();
        let fits = request.num.is_none_or(|num| num == known.config.num) && known.directory.revision > 0;
        if !request.stale || !fits {
            return QueryResponse { leader: Some(self.leader()), ..QueryResponse::default() };
        }
        let directory = request.directory.then(|| (*known.directory).clone());
        let config = Some((*known.config).clone());
        QueryResponse { leader: None, config, latest: known.config.num, oldest: known.config.num, directory }
    }
}

async fn ask(group: &Group<ShardCtrler>, query: Query, stale: bool) -> Result<Answer, ReadError> {
    if stale { group.read_local(query) } else { group.read(query).await }
}

#[tonic::async_trait]
impl ShardCtrlerService for ControllerHandler {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some(refusal) = self.refusal(request.join.as_ref(), admission::cannot_begin) {
            return Ok(refusal);
        }
        self.admin(request.request_id, request.join.map(Kind::Join)).await
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some(refusal) = self.refusal(request.leave.as_ref(), admission::cannot_leave) {
            return Ok(refusal);
        }
        self.admin(request.request_id, request.leave.map(Kind::Leave)).await
    }

    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some(refusal) = self.refusal(request.r#move.as_ref(), admission::cannot_move) {
            return Ok(refusal);
        }
        self.admin(request.request_id, request.r#move.map(Kind::Move)).await
    }

    async fn cancel_move(
        &self,
        request: Request<CancelMoveRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some((group, command)) = self.leading().zip(request.cancel)
            && let Some(refusal) =
                admission::cannot_cancel(&self.peers, &group, request.request_id, &command).await
        {
            return Ok(Response::new(AdminResponse { leader: None, response: Some(refusal) }));
        }
        self.admin(request.request_id, request.cancel.map(Kind::CancelMove)).await
    }

    async fn move_many(&self, request: Request<MoveManyRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some(refusal) = self.refusal(request.moves.as_ref(), admission::cannot_move_many) {
            return Ok(refusal);
        }
        self.admin(request.request_id, request.moves.map(Kind::MoveMany)).await
    }

    async fn configure(&self, request: Request<ConfigureRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.admin(request.request_id, request.configure.map(Kind::Configure)).await
    }

    async fn report_loads(
        &self,
        request: Request<ReportLoadsRequest>,
    ) -> Result<Response<ReportLoadsResponse>, Status> {
        let Some(group) = self.leading() else {
            return Ok(Response::new(ReportLoadsResponse { leader: Some(self.leader()) }));
        };
        let (machine, request) = (group.machine(), request.into_inner());
        // Only groups of the directory, and no more shards than there are: what is remembered must be bounded.
        let life = machine.directory().group(request.gid).map(|group| group.incarnation);
        if life == Some(request.incarnation) && request.shards.len() <= machine.latest().shards.len() {
            self.scheduler.reports.take(request);
        }
        Ok(Response::new(ReportLoadsResponse::default()))
    }

    async fn plan_rebalance(
        &self,
        request: Request<PlanRebalanceRequest>,
    ) -> Result<Response<PlanRebalanceResponse>, Status> {
        let Some(group) = self.replicas.controller().filter(Group::is_leader) else {
            let leader = Some(self.leader());
            return Ok(Response::new(PlanRebalanceResponse { leader, ..PlanRebalanceResponse::default() }));
        };
        let tolerance = request.into_inner().tolerance_percent;
        let planned = rebalance::plan(&group.machine(), &self.scheduler.reports, tolerance);
        Ok(Response::new(planned))
    }

    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<AdminResponse>, Status> {
        let register = request.into_inner().register;
        register.iter().for_each(|other| self.meet(other));
        let beat = register.as_ref().map(|own| Beat { node: own.node, disk: own.disk, ..Beat::default() });
        let answer = self.admin(0, register.map(Kind::Register)).await?;
        let taken = answer.get_ref().response.as_ref().is_some_and(|response| response.code() == Code::Ok);
        // Whoever has just come is alive, however long it was silent.
        if let Some(beat) = beat.filter(|_| taken) {
            self.scheduler.liveness.note(beat);
        }
        Ok(answer)
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<AdminResponse>, Status> {
        self.admin(0, request.into_inner().report.map(Kind::Report)).await
    }

    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.admin(request.request_id, request.lock.map(Kind::Lock)).await
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        self.admin(request.request_id, request.unlock.map(Kind::Unlock)).await
    }

    async fn change_replicas(
        &self,
        request: Request<ChangeReplicasRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some(refusal) = self.refusal(request.change.as_ref(), admission::harm) {
            return Ok(refusal);
        }
        self.admin(request.request_id, request.change.map(Kind::ChangeReplicas)).await
    }

    async fn placed(&self, request: Request<PlacedRequest>) -> Result<Response<AdminResponse>, Status> {
        self.admin(0, request.into_inner().placed.map(Kind::Placed)).await
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<AdminResponse>, Status> {
        let request = request.into_inner();
        if let Some(refusal) = self.refusal(request.drain.as_ref(), admission::cannot_drain) {
            return Ok(refusal);
        }
        self.admin(request.request_id, request.drain.map(Kind::Drain)).await
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        let Some(group) = self.leading() else {
            return Ok(Response::new(AdminResponse { leader: Some(self.leader()), response: None }));
        };
        let response = leader_transfer::by_request(&self.scheduler, &group, request.get_ref()).await;
        Ok(Response::new(AdminResponse { leader: None, response: Some(response) }))
    }

    async fn hand_over(
        &self,
        request: Request<HandOverRequest>,
    ) -> Result<Response<HandOverResponse>, Status> {
        Ok(Response::new(leader_transfer::hand_over(&self.replicas, request.get_ref()).await))
    }

    async fn beat(&self, request: Request<BeatRequest>) -> Result<Response<BeatResponse>, Status> {
        if self.leading().is_none() {
            return Ok(Response::new(BeatResponse { leader: Some(self.leader()) }));
        }
        let beat =
            request.into_inner().beat.ok_or_else(|| Status::invalid_argument("the beat is missing"))?;
        // Only nodes of the directory: what is remembered must be bounded.
        let known = self.topology.now();
        if known.directory.node(beat.node).is_some_and(|record| record.disk == beat.disk) {
            self.scheduler.liveness.note(beat);
        }
        Ok(Response::new(BeatResponse { leader: None }))
    }

    async fn get_care(&self, _: Request<GetCareRequest>) -> Result<Response<GetCareResponse>, Status> {
        let response = match self.leading() {
            Some(group) => self.scheduler.status(&group),
            None => GetCareResponse { leader: Some(self.leader()), ..GetCareResponse::default() },
        };
        Ok(Response::new(response))
    }

    async fn query(&self, request: Request<QueryRequest>) -> Result<Response<QueryResponse>, Status> {
        self.answer(request.get_ref()).await.map(Response::new)
    }

    type WatchConfigStream = Pin<Box<dyn Stream<Item = Result<WatchConfigResponse, Status>> + Send>>;

    async fn watch_config(
        &self,
        request: Request<WatchConfigRequest>,
    ) -> Result<Response<Self::WatchConfigStream>, Status> {
        let has = request.into_inner();
        let known = self.topology.watch();
        let stop = self.replicas.stopping().clone();
        let updates = stream::unfold((known, has), move |(mut known, has)| {
            let stop = stop.clone();
            async move {
                let news = async {
                    let news = known.wait_for(|known| {
                        known.config.num > has.config || known.directory.revision > has.revision
                    });
                    let news = news.await.ok()?;
                    Some(update(&has, &news.config, &news.directory))
                };
                let (update, has) = tokio::select! {
                    () = stop.cancelled() => return None,
                    news = news => news?,
                };
                Some((Ok(update), (known, has)))
            }
        });
        Ok(Response::new(Box::pin(updates)))
    }

    async fn get_status(&self, _: Request<GetStatusRequest>) -> Result<Response<GetStatusResponse>, Status> {
        let mut response = GetStatusResponse {
            cluster: self.identity.cluster.to_string(),
            node: self.identity.node.get(),
            role: "none".to_owned(),
            leader: Some(self.leader()),
            ..GetStatusResponse::default()
        };
        if let Some(group) = self.replicas.controller() {
            let raft = group.status();
            response.role = role_name(raft.progress.role).to_owned();
            (response.term, response.applied) = (raft.progress.term, raft.progress.applied.unwrap_or(0));
            response.committed = raft.progress.committed.unwrap_or(0);
            response.last_log = raft.last_log.unwrap_or(0);
            if let Ok(Answer::Status(numbers)) = group.read_local(Query::Status) {
                let ControllerStatus { config, config_oldest, revision, groups, nodes, locks } = numbers;
                (response.config, response.config_oldest, response.revision) =
                    (config, config_oldest, revision);
                (response.groups, response.nodes, response.locks) = (groups, nodes, locks);
            }
        }
        Ok(Response::new(response))
    }
}

fn update(
    has: &WatchConfigRequest,
    config: &ShardConfig,
    directory: &Directory,
) -> (WatchConfigResponse, WatchConfigRequest) {
    let newer_config = (config.num > has.config || has.revision == 0).then(|| config.clone());
    let newer_directory = (directory.revision > has.revision).then(|| directory.clone());
    let has = WatchConfigRequest {
        config: has.config.max(config.num),
        revision: has.revision.max(directory.revision),
    };
    (WatchConfigResponse { config: newer_config, directory: newer_directory }, has)
}
