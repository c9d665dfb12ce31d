//! The controller service of a fake node.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_proto::ctrl_v1::shard_ctrler_service_server::ShardCtrlerService;
use flotilla_proto::ctrl_v1::{
    AdminResponse, CancelMoveRequest, ChangeAccessRequest, ChangeAccessResponse, ChangeReplicasRequest,
    ConfigureRequest, DrainRequest, FinishReplicaChangeRequest, GetAccessRequest, GetAccessResponse,
    GetSchedulerStatusRequest, GetSchedulerStatusResponse, GetStatusRequest, GetStatusResponse, JoinRequest,
    LeaveRequest, LockRequest, MoveManyRequest, MoveRequest, NodeHeartbeatRequest, NodeHeartbeatResponse,
    PlanJoinRequest, PlanJoinResponse, PlanRebalanceRequest, PlanRebalanceResponse, QueryRequest,
    QueryResponse, RegisterRequest, ReportLoadsRequest, ReportLoadsResponse, ReportRequest,
    TransferLeaderRequest, TransferLocalLeaderRequest, TransferLocalLeaderResponse, UnlockRequest,
    WatchConfigRequest, WatchConfigResponse, WatchTopologyRequest, WatchTopologyResponse,
};
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::{FakeNodeState, FakeService};

impl FakeNodeState {
    fn admin(&self, request_id: u64) -> Result<Response<AdminResponse>, Status> {
        let mut request_ids = self.request_ids.lock();
        request_ids.push(request_id);
        (self.admin.lock())(request_ids.len() - 1, request_id).map(Response::new)
    }
}

#[tonic::async_trait]
impl ShardCtrlerService for FakeService {
    type WatchConfigStream = Pin<Box<dyn Stream<Item = Result<WatchConfigResponse, Status>> + Send>>;

    async fn query(&self, request: Request<QueryRequest>) -> Result<Response<QueryResponse>, Status> {
        self.0.check_cluster(&request)?;
        self.0.queries.fetch_add(1, Ordering::SeqCst);
        let QueryRequest { num, registry, known, .. } = request.into_inner();
        let (latest, newest) = self.0.cluster.topology.borrow().clone();
        if known.is_some_and(|it| it.config >= latest.num && it.revision >= newest.revision) {
            return Ok(Response::new(QueryResponse { latest: latest.num, ..QueryResponse::default() }));
        }
        self.0.cluster.registries_sent.fetch_add(usize::from(registry), Ordering::SeqCst);
        let config = match num {
            Some(num) if num != latest.num => self.0.cluster.old_configs.lock().get(&num).cloned(),
            _ => Some(latest.clone()),
        };
        let registry = registry.then_some(newest);
        Ok(Response::new(QueryResponse { config, latest: latest.num, registry, ..QueryResponse::default() }))
    }

    async fn watch_config(
        &self,
        request: Request<WatchConfigRequest>,
    ) -> Result<Response<Self::WatchConfigStream>, Status> {
        self.0.check_cluster(&request)?;
        if !self.0.cluster.watch_enabled.load(Ordering::SeqCst) {
            return Err(Status::unavailable("WatchConfig is disabled by the test"));
        }
        let guard = StreamGuard::new(&self.0.watchers);
        let topology = WatchStream::new(self.0.cluster.topology.subscribe());
        Ok(Response::new(Box::pin(topology.map(move |(config, registry)| {
            let _ = &guard;
            Ok(WatchConfigResponse { config: Some(config), registry: Some(registry), registry_delta: None })
        }))))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<AdminResponse>, Status> {
        let LockRequest { request_id, lock } = request.into_inner();
        self.0.lock_duplicate_flags.lock().push(lock.is_some_and(|lock| lock.maybe_duplicate));
        self.0.admin(request_id)
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn register(&self, _: Request<RegisterRequest>) -> Result<Response<AdminResponse>, Status> {
        Err(Status::internal("clients must not call this RPC"))
    }

    async fn report(&self, _: Request<ReportRequest>) -> Result<Response<AdminResponse>, Status> {
        Err(Status::internal("clients must not call this RPC"))
    }

    async fn cancel_move(
        &self,
        request: Request<CancelMoveRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn move_many(&self, request: Request<MoveManyRequest>) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn configure(&self, request: Request<ConfigureRequest>) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn change_access(
        &self,
        _: Request<ChangeAccessRequest>,
    ) -> Result<Response<ChangeAccessResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn get_access(&self, _: Request<GetAccessRequest>) -> Result<Response<GetAccessResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    type WatchTopologyStream = tokio_stream::Empty<Result<WatchTopologyResponse, Status>>;

    async fn watch_topology(
        &self,
        _: Request<WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn change_replicas(
        &self,
        request: Request<ChangeReplicasRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn reset_clock(
        &self,
        _: Request<flotilla_proto::ctrl_v1::ResetClockRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn finalize(
        &self,
        request: Request<flotilla_proto::ctrl_v1::FinalizeRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn remove_node(
        &self,
        request: Request<flotilla_proto::ctrl_v1::RemoveNodeRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        self.0.admin(request.into_inner().request_id)
    }

    async fn finish_replica_change(
        &self,
        _: Request<FinishReplicaChangeRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn transfer_leader(
        &self,
        _: Request<TransferLeaderRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn transfer_local_leader(
        &self,
        _: Request<TransferLocalLeaderRequest>,
    ) -> Result<Response<TransferLocalLeaderResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn node_heartbeat(
        &self,
        _: Request<NodeHeartbeatRequest>,
    ) -> Result<Response<NodeHeartbeatResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn get_scheduler_status(
        &self,
        _: Request<GetSchedulerStatusRequest>,
    ) -> Result<Response<GetSchedulerStatusResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn report_loads(
        &self,
        _: Request<ReportLoadsRequest>,
    ) -> Result<Response<ReportLoadsResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn plan_join(&self, _: Request<PlanJoinRequest>) -> Result<Response<PlanJoinResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn plan_rebalance(
        &self,
        _: Request<PlanRebalanceRequest>,
    ) -> Result<Response<PlanRebalanceResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        self.0.check_cluster(&request)?;
        let cluster = self.0.cluster.id.to_string();
        Ok(Response::new(GetStatusResponse { cluster, ..GetStatusResponse::default() }))
    }
}

/// Increments a counter of open streams for as long as it is alive.
struct StreamGuard(Arc<std::sync::atomic::AtomicUsize>);

impl StreamGuard {
    fn new(count: &Arc<std::sync::atomic::AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count.clone())
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
