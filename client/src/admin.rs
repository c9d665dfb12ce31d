//! The controller, for people and programs that run the cluster.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{
    AdminResponse, CancelMove, CancelMoveRequest, ChangeReplicas, ChangeReplicasRequest, Code, Configure,
    ConfigureRequest, Drain, DrainRequest, GetSchedulerStatusRequest, GetSchedulerStatusResponse, Join,
    JoinRequest, Leave, LeaveRequest, Lock, LockRequest, Move, MoveMany, MoveManyRequest, MoveRequest,
    NewGroup, PlanRebalanceRequest, PlanRebalanceResponse, QueryRequest, Registry, Response, ShardConfig,
    TransferLeaderRequest, Unlock, UnlockRequest,
};
use flotilla_types::{GroupId, ShardId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::BACKOFF;
use crate::call::{Request, call_with_retry, rpc};
use crate::client::{Client, deadline_after};
use crate::context::ClientContext;
use crate::controller::{self, QueryCall};
use crate::decision::{RetryDecision, redirect_to_leader};
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::retry::{ATTEMPT_TIMEOUT, CallOptions, Route, Target};
use crate::topology::TopologyView;

/// Between two tries of a change that has to wait, for a cloud migration, say.
const PAUSED_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The controller's operations. Each acts once, however often it is retried on its way.
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
}

/// A change that the controller has committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AdminResult {
    /// The latest configuration after it.
    pub config: u64,
    /// The directory's revision after it.
    pub revision: u64,
}

/// What the controller said of a configuration number.
#[derive(Clone, PartialEq, Debug)]
pub struct ConfigQueryResult {
    /// The one asked for; none: it is not there yet, or no longer.
    pub config: Option<ShardConfig>,
    /// The latest number.
    pub latest: u64,
    /// The oldest number that is kept.
    pub oldest: u64,
}

/// A lock that was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockGrant {
    /// The fencing token: grows with every taking. Needed to give it back.
    pub token: u64,
    /// When it ends unless renewed, in milliseconds since 1970 UTC.
    pub expires_at_ms: u64,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Adds groups; shards move to them. Returns once that is committed, before anything has moved.
    pub async fn join(&self, groups: Vec<NewGroup>) -> Result<AdminResult, ClientError> {
        self.op(AdminOp::Join(Join { groups })).await.map(AdminResult::from)
    }

    /// Removes groups; their shards move to those that remain.
    pub async fn leave(&self, gids: impl IntoIterator<Item = GroupId>) -> Result<AdminResult, ClientError> {
        let gids = gids.into_iter().map(GroupId::get).collect();
        self.op(AdminOp::Leave(Leave { gids })).await.map(AdminResult::from)
    }

    /// Moves one shard to one group.
    pub async fn move_shard(&self, shard: ShardId, gid: GroupId) -> Result<AdminResult, ClientError> {
        let change = Move { shard: shard.get(), gid: gid.get() };
        self.op(AdminOp::Move(change)).await.map(AdminResult::from)
    }

    /// Takes the move of a shard back: the old owner serves on. If it had stopped already, the move ends and the shard comes back. Refused
    /// once the shard has arrived.
    pub async fn cancel_move(&self, shard: ShardId) -> Result<AdminResult, ClientError> {
        self.op(AdminOp::CancelMove(CancelMove { shard: shard.get() })).await.map(AdminResult::from)
    }

    /// Moves several shards in one configuration, all or none; refused if there is a newer one than `base`.
    pub async fn move_many(&self, base: u64, moves: Vec<Move>) -> Result<AdminResult, ClientError> {
        self.op(AdminOp::MoveMany(MoveMany { base, moves })).await.map(AdminResult::from)
    }

    /// Changes one of the cluster's settings; the value `default` leaves it to each node.
    pub async fn configure(&self, name: &str, value: &str) -> Result<AdminResult, ClientError> {
        let change = Configure { name: name.to_owned(), value: value.to_owned() };
        self.op(AdminOp::Configure(change)).await.map(AdminResult::from)
    }

    /// What would make the groups more equal in weight; nothing is changed. A tolerance of 0 is that of the cluster's settings.
    pub async fn plan_rebalance(&self, tolerance_percent: u64) -> Result<PlanRebalanceResponse, ClientError> {
        let request = PlanRebalanceRequest { tolerance_percent };
        let deadline = self.client.deadline();
        call_with_retry(
            self.client.context(),
            &PlanRebalanceCall { request },
            controller::call_options(false, deadline),
        )
        .await
    }

    /// Gives a group a replica on a node, or takes one away (0: none), or moves one. Returns once that is decided; the group's
    /// leader then carries it out. Whoever asks again for what is under way is told that it is done.
    pub async fn change_replicas(
        &self,
        gid: GroupId,
        add: u64,
        remove: u64,
    ) -> Result<AdminResult, ClientError> {
        let change = ChangeReplicas { gid: gid.get(), add, remove, ..ChangeReplicas::default() };
        self.op(AdminOp::ChangeReplicas(change)).await.map(AdminResult::from)
    }

    /// Makes the replica of a group on a node its leader. Returns once it leads.
    pub async fn transfer_leader(&self, gid: GroupId, node: u64) -> Result<AdminResult, ClientError> {
        let transfer = TransferLeaderRequest { gid: gid.get(), node };
        self.op(AdminOp::TransferLeader(transfer)).await.map(AdminResult::from)
    }

    /// Decides that a node is to host nothing, or may host again. Returns once that is committed.
    pub async fn drain(&self, node: u64, undo: bool) -> Result<AdminResult, ClientError> {
        self.op(AdminOp::Drain(Drain { node, undo })).await.map(AdminResult::from)
    }

    /// Who was seen when, and what the controller's leader makes of it.
    pub async fn scheduler_status(&self) -> Result<GetSchedulerStatusResponse, ClientError> {
        let deadline = self.client.deadline();
        call_with_retry(
            self.client.context(),
            &SchedulerStatusCall,
            controller::call_options(false, deadline),
        )
        .await
    }

    /// A configuration by number; none: the latest.
    pub async fn query(&self, num: Option<u64>) -> Result<ConfigQueryResult, ClientError> {
        let request = QueryRequest { num, registry: num.is_none(), stale: false };
        let response = self.send_query(request).await?;
        let oldest = response.oldest;
        Ok(ConfigQueryResult { config: response.config, latest: response.latest, oldest })
    }

    /// The directory as it is now.
    pub async fn registry(&self) -> Result<Registry, ClientError> {
        let response = self.send_query(QueryRequest { num: None, registry: true, stale: false }).await?;
        Ok(response.registry.expect("`Question::judge` accepts no reply that lacks a requested directory"))
    }

    /// The configuration and directory, now and whenever this client learns of a change.
    pub fn watch(&self) -> watch::Receiver<TopologyView> {
        self.client.context().topology.subscribe()
    }

    /// Takes a lock, or renews it if `holder` has it already. While somebody else holds it, tries again for up to `wait`.
    pub async fn lock(
        &self,
        name: &str,
        holder: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<LockGrant, ClientError> {
        let deadline = deadline_after(wait);
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let lock = Lock { name: name.to_owned(), holder: holder.to_owned(), ttl_ms, maybe_duplicate: false };
        let mut backoff = BACKOFF;
        loop {
            let response = self.op(AdminOp::Lock(lock.clone())).await?;
            match response.code() {
                Code::Ok => {
                    return Ok(LockGrant { token: response.token, expires_at_ms: response.expires_at_ms });
                }
                code if Instant::now() >= deadline => {
                    return Err(ClientError::Admin { code, message: response.message });
                }
                _ => {}
            }
            let delay = backoff.next_delay(&*self.client.context().env.random);
            tokio::time::sleep(delay.min(deadline.saturating_duration_since(Instant::now()))).await;
        }
    }

    pub(crate) fn random_below(&self, bound: u64) -> u64 {
        self.client.context().env.random.below(bound)
    }

    /// Gives a lock back. A token that no longer holds it changes nothing.
    pub async fn unlock(&self, name: &str, token: u64) -> Result<(), ClientError> {
        self.op(AdminOp::Unlock(Unlock { name: name.to_owned(), token })).await.map(drop)
    }

    async fn send_query(
        &self,
        request: QueryRequest,
    ) -> Result<flotilla_proto::ctrl_v1::QueryResponse, ClientError> {
        let options = controller::call_options(false, self.client.deadline());
        let response = call_with_retry(self.client.context(), &QueryCall { request }, options).await?;
        if request.num.is_none() {
            drop(self.client.context().update_topology(&response));
        }
        Ok(response)
    }

    async fn op(&self, op: AdminOp) -> Result<Response, ClientError> {
        let context = self.client.context();
        let deadline = self.client.deadline();
        let options = CallOptions {
            route: Route::Controller,
            is_write: true,
            any_replica: false,
            attempt_timeout: ATTEMPT_TIMEOUT,
            deadline,
        };
        // 0 would mean: harmless to repeat.
        let request_id = context.env.random.next_u64().max(1);
        let response = call_with_retry(context, &AdminCall { request_id, op }, options).await?;
        if response.code() == Code::Ok {
            context.topology.refresh_needed.notify_one();
        }
        Ok(response)
    }
}

impl From<Response> for AdminResult {
    fn from(response: Response) -> Self {
        Self { config: response.config, revision: response.revision }
    }
}

#[derive(Clone)]
enum AdminOp {
    Join(Join),
    Leave(Leave),
    Move(Move),
    Lock(Lock),
    Unlock(Unlock),
    CancelMove(CancelMove),
    MoveMany(MoveMany),
    Configure(Configure),
    ChangeReplicas(ChangeReplicas),
    TransferLeader(TransferLeaderRequest),
    Drain(Drain),
}

/// The question for a plan.
struct PlanRebalanceCall {
    request: PlanRebalanceRequest,
}

impl Request for PlanRebalanceCall {
    type Response = PlanRebalanceResponse;

    fn describe(&self) -> String {
        "the plan of a rebalance".to_owned()
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &Target,
    ) -> RetryDecision<PlanRebalanceResponse> {
        let send = async || {
            let mut client = context.connections.ctrl(&target.address)?;
            rpc(target, client.plan_rebalance(context.connections.request(self.request, target.remaining())))
                .await
        };
        match send().await {
            Ok(PlanRebalanceResponse { leader: Some(leader), .. }) => redirect_to_leader(leader),
            Ok(response) => RetryDecision::Done(response),
            Err(failure) => RetryDecision::Failed(failure),
        }
    }
}

/// The question for what the controller's leader knows of the nodes.
struct SchedulerStatusCall;

impl Request for SchedulerStatusCall {
    type Response = GetSchedulerStatusResponse;

    fn describe(&self) -> String {
        "the question for the nodes' health".to_owned()
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &Target,
    ) -> RetryDecision<GetSchedulerStatusResponse> {
        let send = async || {
            let mut client = context.connections.ctrl(&target.address)?;
            rpc(
                target,
                client.get_scheduler_status(
                    context.connections.request(GetSchedulerStatusRequest {}, target.remaining()),
                ),
            )
            .await
        };
        match send().await {
            Ok(GetSchedulerStatusResponse { leader: Some(leader), .. }) => redirect_to_leader(leader),
            Ok(response) => RetryDecision::Done(response),
            Err(failure) => RetryDecision::Failed(failure),
        }
    }
}

/// One change, as an exchange.
struct AdminCall {
    /// The same in every attempt.
    request_id: u64,
    op: AdminOp,
}

impl Request for AdminCall {
    type Response = Response;

    fn describe(&self) -> String {
        match &self.op {
            AdminOp::Join(join) => format!("the join of {} groups", join.groups.len()),
            AdminOp::Leave(leave) => format!("the leave of {} groups", leave.gids.len()),
            AdminOp::Move(change) => format!("the move of shard {} to group {}", change.shard, change.gid),
            AdminOp::Lock(lock) => format!("taking lock {:?}", lock.name),
            AdminOp::Unlock(unlock) => format!("giving back lock {:?}", unlock.name),
            AdminOp::CancelMove(change) => format!("the cancellation of the move of shard {}", change.shard),
            AdminOp::MoveMany(change) => format!("the move of {} shards", change.moves.len()),
            AdminOp::Configure(change) => format!("the setting {:?}", change.name),
            AdminOp::ChangeReplicas(change) => format!("the change of the replicas of group {}", change.gid),
            AdminOp::TransferLeader(change) => {
                format!("the transfer of group {} to node {}", change.gid, change.node)
            }
            AdminOp::Drain(drain) => format!("the drain of node {}", drain.node),
        }
    }

    async fn attempt(&self, context: &ClientContext, target: &Target) -> RetryDecision<Response> {
        let reply = match self.send(context, target).await {
            Ok(response) => response,
            Err(failure) if failure.kind == EndpointErrorKind::Malformed => {
                return RetryDecision::AdminRefused { code: Code::Invalid, message: failure.detail };
            }
            Err(failure) => return RetryDecision::Failed(failure),
        };
        if let Some(leader) = reply.leader {
            context.topology.set_controllers(&leader.controllers);
            return redirect_to_leader(leader);
        }
        let Some(response) = reply.response else {
            return RetryDecision::Unknown {
                reason: "the reply has neither a result nor a leader".to_owned(),
            };
        };
        match response.code() {
            Code::Unspecified => RetryDecision::unknown_code(response.code),
            Code::Ok => RetryDecision::Done(response),
            // Definite also after an attempt that was lost: the controller remembers it then, and tells that one the same.
            Code::Refused if matches!(self.op, AdminOp::Lock(_)) => RetryDecision::Done(response),
            // The change waits, as long as the caller does: for a cloud migration that holds the configuration still, say.
            Code::Paused => RetryDecision::RetryLater {
                after: PAUSED_RETRY_DELAY,
                try_other_replica: false,
                reason: response.message,
            },
            code => RetryDecision::AdminRefused { code, message: response.message },
        }
    }
}

impl AdminCall {
    async fn send(&self, context: &ClientContext, target: &Target) -> Result<AdminResponse, EndpointError> {
        let mut client = context.connections.ctrl(&target.address)?;
        let request_id = self.request_id;
        let budget = target.remaining();
        macro_rules! send {
            ($method:ident, $message:expr) => {
                rpc(target, client.$method(context.connections.request($message, budget))).await
            };
        }
        match self.op.clone() {
            AdminOp::Join(join) => send!(join, JoinRequest { request_id, join: Some(join) }),
            AdminOp::Leave(leave) => send!(leave, LeaveRequest { request_id, leave: Some(leave) }),
            AdminOp::Move(change) => send!(r#move, MoveRequest { request_id, r#move: Some(change) }),
            AdminOp::Lock(lock) => {
                let lock = Lock { maybe_duplicate: target.maybe_duplicate, ..lock };
                send!(lock, LockRequest { request_id, lock: Some(lock) })
            }
            AdminOp::Unlock(unlock) => send!(unlock, UnlockRequest { request_id, unlock: Some(unlock) }),
            AdminOp::CancelMove(change) => {
                send!(cancel_move, CancelMoveRequest { request_id, cancel: Some(change) })
            }
            AdminOp::MoveMany(change) => {
                send!(move_many, MoveManyRequest { request_id, moves: Some(change) })
            }
            AdminOp::Configure(change) => {
                send!(configure, ConfigureRequest { request_id, configure: Some(change) })
            }
            AdminOp::ChangeReplicas(change) => {
                send!(change_replicas, ChangeReplicasRequest { request_id, change: Some(change) })
            }
            AdminOp::TransferLeader(transfer) => send!(transfer_leader, transfer),
            AdminOp::Drain(drain) => send!(drain, DrainRequest { request_id, drain: Some(drain) }),
        }
    }
}
