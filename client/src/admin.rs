//! [`Admin`]: the controller's API for groups, shards, replicas and nodes.

use std::time::Duration;

use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::{
    AdminResponse, CancelMove, CancelMoveRequest, ChangeReplicas, ChangeReplicasRequest, Code, Configure,
    ConfigureRequest, Drain, DrainRequest, Finalize, FinalizeRequest, GetSchedulerStatusRequest,
    GetSchedulerStatusResponse, Join, JoinRequest, Leave, LeaveRequest, Lock, LockRequest, Move, MoveMany,
    MoveManyRequest, MoveRequest, NewGroup, PlanJoinRequest, PlanJoinResponse, PlanRebalanceRequest,
    PlanRebalanceResponse, QueryRequest, QueryResponse, Registry, RemoveNode, RemoveNodeRequest, Response,
    ShardConfig, TransferLeaderRequest, Unlock, UnlockRequest,
};
use flotilla_proto::kv_v1::Consistency;
use flotilla_proto::rpc::Unary;
use flotilla_types::{GroupId, ShardId};
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::BACKOFF;
use crate::attempt::{AttemptOutcome, classify_admin_reply};
use crate::client::{Client, deadline_after};
use crate::controller::{self, QueryCall};
use crate::error::ClientError;
use crate::leader_call::LeaderCall;
use crate::retry_loop::call_with_retry;
use crate::topology::TopologyView;

/// A handle for cluster administration, returned by [`Client::admin`].
///
/// Each change carries a random request id. The controller caches its responses to the latest 1024 requests,
/// so automatic retries apply an admin operation at most once. While a cloud migration or restore has paused
/// config changes, such an admin operation waits until the pause ends or the call times out.
///
/// # Common errors
/// * [`ClientError::Admin`] if the controller refused the admin operation. Nothing was changed.
/// * [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller was unavailable, or the
///   change was paused, for the whole timeout. Nothing was changed.
/// * [`ClientError::Unknown`] if the admin operation may have been committed or may still be. Check the state
///   with [`Admin::query`] or [`Admin::registry`]. Calling the method again sends a new request, which may be
///   refused because the first one succeeded.
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
    force: bool,
}

/// The result of an admin operation that the controller has committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AdminResult {
    /// The number of the latest config after the admin operation.
    pub config: u64,
    /// The registry revision after the admin operation.
    pub revision: u64,
}

/// The result of [`Admin::query`].
#[derive(Clone, PartialEq, Debug)]
pub struct ConfigQueryResult {
    /// The requested config, or `None` if it does not exist yet or has been garbage-collected.
    pub config: Option<ShardConfig>,
    /// The number of the latest config.
    pub latest: u64,
    /// The number of the oldest config that the controller retains.
    pub oldest: u64,
    /// The shards that are [pinned](Admin::move_shard), in ascending order. Empty if a number was requested.
    pub pinned_shards: Vec<u32>,
}

/// An acquired lock, returned by [`Admin::lock_migrations`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MigrationLockGrant {
    /// The token that releases the lock. It increases with each acquisition, and a renewal keeps it.
    pub token: u64,
    /// The time at which the lock expires unless renewed, in Unix milliseconds on the controller's clock.
    pub expires_at_ms: u64,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, force: false }
    }

    /// Returns a handle whose [`Admin::change_replicas`], [`Admin::drain`] and [`Admin::configure`] may lower
    /// the fault tolerance of a group. The controller otherwise refuses that with [`ClientError::Admin`].
    #[must_use]
    pub fn forced(&self) -> Self {
        Self { client: self.client.clone(), force: true }
    }

    /// Creates new Raft groups on the given nodes and rebalances shards onto them.
    ///
    /// All groups are added in one config. The call returns when that config is committed; the shards then
    /// move in the background.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if a gid is 0 or in use, if a group does not name 1 to 9 distinct nodes, or if
    /// a node is unregistered or drained. See also the [common errors](Admin#common-errors).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::NewGroup;
    ///
    /// let result = client.admin().join(vec![NewGroup { gid: 4, nodes: vec![1, 2, 3] }]).await?;
    /// println!("group 4 joined in config {}", result.config);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn join(&self, groups: Vec<NewGroup>) -> Result<AdminResult, ClientError> {
        let description = format!("the join of {} groups", groups.len());
        self.change(description, JoinRequest { request_id: self.request_id(), join: Some(Join { groups }) })
            .await
    }

    /// Chooses the gids and nodes of `count` new groups, without changing anything. Create them with
    /// [`Admin::join`].
    ///
    /// # Errors
    /// [`ClientError::Admin`] if `count` is not from 1 to 1024, or if too few nodes or zones can take
    /// replicas. [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller's leader is
    /// unavailable.
    pub async fn plan_join(&self, count: u32) -> Result<Vec<NewGroup>, ClientError> {
        let classify = |plan: PlanJoinResponse| match plan.refusal.is_empty() {
            true => AttemptOutcome::Done(plan),
            false => AttemptOutcome::AdminRefused { code: Code::Refused, message: plan.refusal },
        };
        let call = LeaderCall::read("the placement of new groups", PlanJoinRequest { count });
        Ok(LeaderCall { classify, ..call }.run(&self.client).await?.groups)
    }

    /// Removes groups and reassigns their shards to the remaining groups.
    ///
    /// The call returns when the new config is committed. The groups keep running until their shards have
    /// moved.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if a group does not exist or is already leaving, or if no group would remain.
    /// See also the [common errors](Admin#common-errors).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// client.admin().leave([flotilla_client::GroupId(4)]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn leave(&self, gids: impl IntoIterator<Item = GroupId>) -> Result<AdminResult, ClientError> {
        let gids: Vec<u64> = gids.into_iter().map(GroupId::get).collect();
        let description = format!("the leave of {} groups", gids.len());
        self.change(description, LeaveRequest { request_id: self.request_id(), leave: Some(Leave { gids }) })
            .await
    }

    /// Assigns `shard` to group `gid`. From cluster version 2, this also pins it: joins, leaves of other
    /// groups and rebalancing do not move it until [`Admin::release_shard`].
    ///
    /// The call returns when the new config is committed. The data is then copied in the background, and the
    /// shard stays available except for a brief pause at handoff. If `gid` already owns the shard, the call
    /// succeeds without a new config, so it is safe to repeat.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the shard or the group does not exist, or the group is leaving. See also the
    /// [common errors](Admin#common-errors).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::{GroupId, ShardId};
    ///
    /// client.admin().move_shard(ShardId(3), GroupId(2)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn move_shard(&self, shard: ShardId, gid: GroupId) -> Result<AdminResult, ClientError> {
        let change = Move { shard: shard.get(), gid: gid.get(), release: false };
        let description = format!("the move of shard {shard} to group {gid}");
        self.change(description, MoveRequest { request_id: self.request_id(), r#move: Some(change) }).await
    }

    /// Lets the cluster move `shard` again after [`Admin::move_shard`]. It is safe to repeat.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the shard does not exist. The call also fails before cluster version 2. See
    /// the [common errors](Admin#common-errors).
    pub async fn release_shard(&self, shard: ShardId) -> Result<AdminResult, ClientError> {
        let change = Move { shard: shard.get(), gid: 0, release: true };
        let description = format!("the release of shard {shard}");
        self.change(description, MoveRequest { request_id: self.request_id(), r#move: Some(change) }).await
    }

    /// Cancels the move of `shard` by assigning it back to the source group.
    ///
    /// If the source has not sealed (stopped serving) the shard yet, it keeps serving it. Otherwise the move
    /// completes and the shard then moves back. It is pinned afterwards only if it was before the move.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the shard is not moving (which includes a move that has completed), if the
    /// move was already cancelled, or if the source group is leaving. See also the [common
    /// errors](Admin#common-errors).
    pub async fn cancel_move(&self, shard: ShardId) -> Result<AdminResult, ClientError> {
        let cancel = Some(CancelMove { shard: shard.get() });
        let description = format!("the cancellation of the move of shard {shard}");
        self.change(description, CancelMoveRequest { request_id: self.request_id(), cancel }).await
    }

    /// Reassigns several shards atomically, in one config. `base` is the config number that `moves` were
    /// planned against. The shards are not pinned.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if `base` is not the latest config, if `moves` is empty or names a shard twice,
    /// if it would move a pinned shard, or if [`Admin::move_shard`] would refuse one of the moves. See also
    /// the [common errors](Admin#common-errors).
    pub async fn move_many(&self, base: u64, moves: Vec<Move>) -> Result<AdminResult, ClientError> {
        let description = format!("the move of {} shards", moves.len());
        let moves = Some(MoveMany { base, moves });
        self.change(description, MoveManyRequest { request_id: self.request_id(), moves }).await
    }

    /// Changes a cluster setting. `value` is an integer, or `default` to unset the setting. A duration other
    /// than 0 ends in ms, s, m, h or d, as in `90s`.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the setting does not exist or the value is out of range. See also the
    /// [common errors](Admin#common-errors).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// client.admin().configure("moves-max", "2").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn configure(&self, name: &str, value: &str) -> Result<AdminResult, ClientError> {
        let change = Configure { name: name.to_owned(), value: value.to_owned(), force: self.force };
        let request = ConfigureRequest { request_id: self.request_id(), configure: Some(change) };
        self.change(format!("the change of setting {name:?}"), request).await
    }

    /// Returns the shard moves that would balance the load across groups, without changing anything.
    ///
    /// `tolerance_percent` is the imbalance to accept; 0 uses the cluster setting. Apply the plan with
    /// [`Admin::move_many`].
    ///
    /// # Errors
    /// [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller's leader is unavailable.
    pub fn plan_rebalance(
        &self,
        tolerance_percent: u64,
    ) -> BoxFuture<'_, Result<PlanRebalanceResponse, ClientError>> {
        let request = PlanRebalanceRequest { tolerance_percent };
        LeaderCall::read("the rebalance plan request", request).run(&self.client)
    }

    /// Adds a replica of group `gid` on node `add`, removes the replica on node `remove`, or both. Pass 0 to
    /// skip either.
    ///
    /// The call returns when the controller has committed the decision. The group's leader then performs the
    /// Raft membership change in the background. Requesting a replica change that is already in progress
    /// succeeds.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the group does not exist, if a conflicting change is in progress, or if a
    /// node cannot be added or removed. See also the [common errors](Admin#common-errors).
    pub async fn change_replicas(
        &self,
        gid: GroupId,
        add: u64,
        remove: u64,
    ) -> Result<AdminResult, ClientError> {
        let change =
            ChangeReplicas { gid: gid.get(), add, remove, force: self.force, ..ChangeReplicas::default() };
        let request = ChangeReplicasRequest { request_id: self.request_id(), change: Some(change) };
        self.change(format!("the replica change of group {gid}"), request).await
    }

    /// Transfers the Raft leadership of group `gid` to its replica on `node`, and waits until that replica is
    /// the leader.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the group has no replica on `node` or the transfer fails. See also the
    /// [common errors](Admin#common-errors). The call is safe to repeat.
    pub async fn transfer_leader(&self, gid: GroupId, node: u64) -> Result<AdminResult, ClientError> {
        let transfer = TransferLeaderRequest { gid: gid.get(), node };
        self.change(format!("the leader transfer of group {gid} to node {node}"), transfer).await
    }

    /// Marks `node` as drained.
    ///
    /// The call returns when the mark is committed. The scheduler then moves the node's replicas to other
    /// nodes, and the node gets no new ones.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the node is not registered or cannot be drained. See also the [common
    /// errors](Admin#common-errors). The call is safe to repeat.
    pub async fn drain(&self, node: u64) -> Result<AdminResult, ClientError> {
        self.send_drain(Drain { node, undo: false, force: self.force }).await
    }

    /// Undoes [`Admin::drain`], so that `node` may host replicas again.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the node is not registered. See also the [common
    /// errors](Admin#common-errors). The call is safe to repeat.
    pub async fn undrain(&self, node: u64) -> Result<AdminResult, ClientError> {
        self.send_drain(Drain { node, undo: true, force: false }).await
    }

    /// Removes a dead or drained node from the registry, and decommissions its disk: if the node is running
    /// or starts again, it exits and keeps its data. The node id may be used again with an empty data
    /// directory.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the node never registered, is running and not drained, or still hosts a
    /// replica. See also the [common errors](Admin#common-errors). The call is safe to repeat.
    pub async fn remove_node(&self, node: u64) -> Result<AdminResult, ClientError> {
        let request = RemoveNodeRequest { request_id: self.request_id(), remove: Some(RemoveNode { node }) };
        self.change(format!("the removal of node {node}"), request).await
    }

    /// Raises the cluster version to `cluster_version`. No node can then return to the previous release.
    ///
    /// The call waits for shard moves and backups to finish. Each group switches when it adopts the config in
    /// the result.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if the version is neither the current one nor the next, or if a registered node
    /// does not support it, is down or has a failed replica. See also the
    /// [common errors](Admin#common-errors). The call is safe to repeat.
    pub async fn finalize(&self, cluster_version: u32) -> Result<AdminResult, ClientError> {
        let finalize = Some(Finalize { cluster_version });
        let request = FinalizeRequest { request_id: self.request_id(), finalize };
        self.change(format!("the change to cluster version {cluster_version}"), request).await
    }

    /// Returns the scheduler's view of the cluster: the liveness of each node and the state of replica repair
    /// and balancing.
    ///
    /// # Errors
    /// [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller's leader is unavailable.
    pub fn scheduler_status(&self) -> BoxFuture<'_, Result<GetSchedulerStatusResponse, ClientError>> {
        LeaderCall::read("the scheduler status request", GetSchedulerStatusRequest {}).run(&self.client)
    }

    /// Reads config number `num` from the controller's leader, or the latest config if `num` is `None`.
    ///
    /// # Errors
    /// [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller's leader is unavailable. A
    /// config that does not exist is not an error.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// if let Some(config) = client.admin().query(None).await?.config {
    ///     println!("config {} assigns shard 0 to group {}", config.num, config.shards[0]);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn query(&self, num: Option<u64>) -> Result<ConfigQueryResult, ClientError> {
        let request = QueryRequest { num, registry: num.is_none(), stale: false, known: None };
        let QueryResponse { config, latest, oldest, pinned_shards, .. } = self.send_query(request).await?;
        Ok(ConfigQueryResult { config, latest, oldest, pinned_shards })
    }

    /// Reads the current registry of nodes and groups from the controller's leader.
    ///
    /// # Errors
    /// [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller's leader is unavailable.
    pub async fn registry(&self) -> Result<Registry, ClientError> {
        let response = self.send_query(QueryRequest { registry: true, ..Default::default() }).await?;
        Ok(response.registry.expect("`QueryCall::classify` rejects a response without the registry"))
    }

    /// Subscribes to the client's cached config and registry. The receiver sees the latest view and may skip
    /// intermediate ones.
    pub fn watch(&self) -> watch::Receiver<TopologyView> {
        self.client.context().topology.subscribe()
    }

    /// Acquires the cluster lock of cloud migrations for `ttl`, or renews it if `holder` already holds it. No
    /// migration starts meanwhile. Applications use [`Client::lock`] instead.
    ///
    /// If another holder has the lock, the call polls for up to `wait`; each poll has the client's timeout.
    /// `holder` is 1 to 256 bytes, and `ttl` is 1 ms to 1 hour.
    ///
    /// # Errors
    /// [`ClientError::Admin`] with [`Code::Refused`] if the lock is still held after `wait`. See also the
    /// [common errors](Admin#common-errors). After an unknown outcome, repeat the call to get the token.
    pub async fn lock_migrations(
        &self,
        holder: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<MigrationLockGrant, ClientError> {
        let deadline = deadline_after(wait);
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let lock = Lock { holder: holder.to_owned(), ttl_ms, maybe_duplicate: false };
        let mut backoff = BACKOFF;
        loop {
            let response = self.try_lock(lock.clone()).await?;
            match response.code() {
                Code::Ok => {
                    return Ok(MigrationLockGrant {
                        token: response.token,
                        expires_at_ms: response.expires_at_ms,
                    });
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

    /// Asks for the migration lock once. The response is a refusal if another holder has it.
    async fn try_lock(&self, lock: Lock) -> Result<Response, ClientError> {
        let request_id = self.request_id();
        let call = LeaderCall::write_with("acquiring the migration lock", move |node, attempt| {
            let lock = Some(Lock { maybe_duplicate: attempt.maybe_duplicate, ..lock.clone() });
            node.call(LockRequest { request_id, lock })
        });
        let classify = |reply: AdminResponse| match reply.response.as_ref().map(Response::code) {
            // This refusal is definite even after a lost attempt. The retry has `maybe_duplicate` set, so the
            // controller caches the refusal and also refuses the lost attempt if it arrives late.
            Some(Code::Refused) => AttemptOutcome::Done(reply),
            _ => classify_admin_reply(reply),
        };
        Ok(LeaderCall { classify, ..call }.run(&self.client).await?.response.unwrap_or_default())
    }

    /// Releases the migration lock if it was last acquired with `token`.
    ///
    /// # Errors
    /// [`ClientError::Admin`] with [`Code::NotFound`] if the lock is not held, or with [`Code::Refused`] if
    /// it has since been acquired with another token. See also the [common errors](Admin#common-errors). The
    /// call is safe to repeat, and a lock that is never released expires after its TTL.
    pub async fn unlock_migrations(&self, token: u64) -> Result<(), ClientError> {
        let request = UnlockRequest { request_id: self.request_id(), unlock: Some(Unlock { token }) };
        self.change("releasing the migration lock".to_owned(), request).await.map(drop)
    }

    /// Returns the client through which this handle calls the cluster.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the client's clock, randomness and network.
    #[doc(hidden)]
    pub fn environment(&self) -> &Environment {
        &self.client.context().env
    }

    /// Returns a random id for a new request. It is never 0, which would disable deduplication.
    #[doc(hidden)]
    pub fn request_id(&self) -> u64 {
        self.environment().random.next_u64().max(1)
    }

    async fn send_drain(&self, drain: Drain) -> Result<AdminResult, ClientError> {
        let description = format!("the drain of node {}", drain.node);
        self.change(description, DrainRequest { request_id: self.request_id(), drain: Some(drain) }).await
    }

    fn send_query(&self, request: QueryRequest) -> BoxFuture<'_, Result<QueryResponse, ClientError>> {
        Box::pin(async move {
            let options = controller::call_options(Consistency::Linearizable, self.client.deadline());
            let response = call_with_retry(self.client.context(), &QueryCall { request }, options).await?;
            if request.num.is_none() {
                drop(self.client.context().update_topology(&response));
            }
            Ok(response)
        })
    }

    fn change(
        &self,
        description: String,
        request: impl Unary<Response = AdminResponse>,
    ) -> BoxFuture<'_, Result<AdminResult, ClientError>> {
        self.commit(LeaderCall::write(description, request))
    }

    fn commit(&self, call: LeaderCall<AdminResponse>) -> BoxFuture<'_, Result<AdminResult, ClientError>> {
        Box::pin(async move {
            let reply = LeaderCall { classify: classify_admin_reply, ..call }.run(&self.client).await?;
            self.client.context().topology.refresh_needed.notify_one();
            Ok(reply.response.unwrap_or_default().into())
        })
    }
}

impl From<Response> for AdminResult {
    fn from(response: Response) -> Self {
        Self { config: response.config, revision: response.revision }
    }
}
