//! The controller, for people and programs that run the cluster.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{
    AdminResponse, CancelMove, CancelMoveRequest, ChangeReplicas, ChangeReplicasRequest, Code, Configure,
    ConfigureRequest, Directory, Drain, DrainRequest, GetCareRequest, GetCareResponse, Join, JoinRequest,
    Leave, LeaveRequest, Lock, LockRequest, Move, MoveMany, MoveManyRequest, MoveRequest, NewGroup,
    PlanRebalanceRequest, PlanRebalanceResponse, QueryRequest, Response, ShardConfig, TransferLeaderRequest,
    Unlock, UnlockRequest,
};
use flotilla_types::{GroupId, ShardId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::BACKOFF;
use crate::client::{Client, until};
use crate::controller::{self, Question};
use crate::drive::{Exchange, drive, rpc};
use crate::error::ClientError;
use crate::failure::{Failure, FailureKind};
use crate::shared::Shared;
use crate::topology::View;
use crate::trip::{ATTEMPT, Manner, Place, Target};
use crate::verdict::{Verdict, of_leader};

/// Between two tries of a change that has to wait, for a cloud migration, say.
const PAUSED: Duration = Duration::from_millis(200);

/// The controller's operations. Each acts once, however often it is retried on its way.
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
}

/// A change that the controller has committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AdminDone {
    /// The latest configuration after it.
    pub config: u64,
    /// The directory's revision after it.
    pub revision: u64,
}

/// What the controller said of a configuration number.
#[derive(Clone, PartialEq, Debug)]
pub struct Configs {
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
    pub async fn join(&self, groups: Vec<NewGroup>) -> Result<AdminDone, ClientError> {
        self.change(Change::Join(Join { groups })).await.map(AdminDone::from)
    }

    /// Removes groups; their shards move to those that remain.
    pub async fn leave(&self, gids: impl IntoIterator<Item = GroupId>) -> Result<AdminDone, ClientError> {
        let gids = gids.into_iter().map(GroupId::get).collect();
        self.change(Change::Leave(Leave { gids })).await.map(AdminDone::from)
    }

    /// Moves one shard to one group.
    pub async fn move_shard(&self, shard: ShardId, gid: GroupId) -> Result<AdminDone, ClientError> {
        let change = Move { shard: shard.get(), gid: gid.get() };
        self.change(Change::Move(change)).await.map(AdminDone::from)
    }

    /// Takes the move of a shard back: the old owner serves on. If it had stopped already, the move ends and the shard comes back. Refused
    /// once the shard has arrived.
    pub async fn cancel_move(&self, shard: ShardId) -> Result<AdminDone, ClientError> {
        self.change(Change::CancelMove(CancelMove { shard: shard.get() })).await.map(AdminDone::from)
    }

    /// Moves several shards in one configuration, all or none; refused if there is a newer one than `base`.
    pub async fn move_many(&self, base: u64, moves: Vec<Move>) -> Result<AdminDone, ClientError> {
        self.change(Change::MoveMany(MoveMany { base, moves })).await.map(AdminDone::from)
    }

    /// Changes one of the cluster's settings; the value `default` leaves it to each node.
    pub async fn configure(&self, name: &str, value: &str) -> Result<AdminDone, ClientError> {
        let change = Configure { name: name.to_owned(), value: value.to_owned() };
        self.change(Change::Configure(change)).await.map(AdminDone::from)
    }

    /// What would make the groups more equal in weight; nothing is changed. A tolerance of 0 is that of the cluster's settings.
    pub async fn plan_rebalance(&self, tolerance_percent: u64) -> Result<PlanRebalanceResponse, ClientError> {
        let request = PlanRebalanceRequest { tolerance_percent };
        let deadline = self.client.deadline();
        drive(self.client.shared(), &Plan { request }, controller::manner(false, deadline)).await
    }

    /// Gives a group a replica on a node, or takes one away (0: none), or moves one. Returns once that is decided; the group's
    /// leader then carries it out. Whoever asks again for what is under way is told that it is done.
    pub async fn change_replicas(
        &self,
        gid: GroupId,
        add: u64,
        remove: u64,
    ) -> Result<AdminDone, ClientError> {
        let change = ChangeReplicas { gid: gid.get(), add, remove, ..ChangeReplicas::default() };
        self.change(Change::Replicas(change)).await.map(AdminDone::from)
    }

    /// Makes the replica of a group on a node its leader. Returns once it leads.
    pub async fn transfer_leader(&self, gid: GroupId, node: u64) -> Result<AdminDone, ClientError> {
        let transfer = TransferLeaderRequest { gid: gid.get(), node };
        self.change(Change::Leader(transfer)).await.map(AdminDone::from)
    }

    /// Decides that a node is to host nothing, or may host again. Returns once that is committed.
    pub async fn drain(&self, node: u64, undo: bool) -> Result<AdminDone, ClientError> {
        self.change(Change::Drain(Drain { node, undo })).await.map(AdminDone::from)
    }

    /// Who was seen when, and what the controller's leader makes of it.
    pub async fn care(&self) -> Result<GetCareResponse, ClientError> {
        let deadline = self.client.deadline();
        drive(self.client.shared(), &Care, controller::manner(false, deadline)).await
    }

    /// A configuration by number; none: the latest.
    pub async fn query(&self, num: Option<u64>) -> Result<Configs, ClientError> {
        let request = QueryRequest { num, directory: num.is_none(), stale: false };
        let answer = self.ask(request).await?;
        let oldest = answer.oldest;
        Ok(Configs { config: answer.config, latest: answer.latest, oldest })
    }

    /// The directory as it is now.
    pub async fn directory(&self) -> Result<Directory, ClientError> {
        let answer = self.ask(QueryRequest { num: None, directory: true, stale: false }).await?;
        Ok(answer.directory.expect("`Question::judge` accepts no reply that lacks a requested directory"))
    }

    /// The configuration and directory, now and whenever this client learns of a change.
    pub fn watch(&self) -> watch::Receiver<View> {
        self.client.shared().topology.subscribe()
    }

    /// Takes a lock, or renews it if `holder` has it already. While somebody else holds it, tries again for up to `wait`.
    pub async fn lock(
        &self,
        name: &str,
        holder: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<LockGrant, ClientError> {
        let until = until(wait);
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let lock = Lock { name: name.to_owned(), holder: holder.to_owned(), ttl_ms, again: false };
        let mut backoff = BACKOFF;
        loop {
            let answer = self.change(Change::Lock(lock.clone())).await?;
            match answer.code() {
                Code::Ok => {
                    return Ok(LockGrant { token: answer.token, expires_at_ms: answer.expires_at_ms });
                }
                code if Instant::now() >= until => {
                    return Err(ClientError::Admin { code, message: answer.message });
                }
                _ => {}
            }
            let pause = backoff.next_delay(&*self.client.shared().env.random);
            tokio::time::sleep(pause.min(until.saturating_duration_since(Instant::now()))).await;
        }
    }

    pub(crate) fn random_below(&self, bound: u64) -> u64 {
        self.client.shared().env.random.below(bound)
    }

    /// Gives a lock back. A token that no longer holds it changes nothing.
    pub async fn unlock(&self, name: &str, token: u64) -> Result<(), ClientError> {
        self.change(Change::Unlock(Unlock { name: name.to_owned(), token })).await.map(drop)
    }

    async fn ask(
        &self,
        request: QueryRequest,
    ) -> Result<flotilla_proto::ctrl_v1::QueryResponse, ClientError> {
        let manner = controller::manner(false, self.client.deadline());
        let answer = drive(self.client.shared(), &Question { request }, manner).await?;
        if request.num.is_none() {
            drop(self.client.shared().learn(&answer));
        }
        Ok(answer)
    }

    async fn change(&self, change: Change) -> Result<Response, ClientError> {
        let shared = self.client.shared();
        let deadline = self.client.deadline();
        let manner =
            Manner { place: Place::Controller, writes: true, any_replica: false, attempt: ATTEMPT, deadline };
        // 0 would mean: harmless to repeat.
        let request_id = shared.env.random.next_u64().max(1);
        let response = drive(shared, &Asked { request_id, change }, manner).await?;
        if response.code() == Code::Ok {
            shared.topology.stale.notify_one();
        }
        Ok(response)
    }
}

impl From<Response> for AdminDone {
    fn from(response: Response) -> Self {
        Self { config: response.config, revision: response.revision }
    }
}

#[derive(Clone)]
enum Change {
    Join(Join),
    Leave(Leave),
    Move(Move),
    Lock(Lock),
    Unlock(Unlock),
    CancelMove(CancelMove),
    MoveMany(MoveMany),
    Configure(Configure),
    Replicas(ChangeReplicas),
    Leader(TransferLeaderRequest),
    Drain(Drain),
}

/// The question for a plan.
struct Plan {
    request: PlanRebalanceRequest,
}

impl Exchange for Plan {
    type Answer = PlanRebalanceResponse;

    fn describe(&self) -> String {
        "the plan of a rebalance".to_owned()
    }

    async fn attempt(&self, shared: &Shared, target: &Target) -> Verdict<PlanRebalanceResponse> {
        let ask = async || {
            let mut client = shared.links.ctrl(&target.address)?;
            rpc(target, client.plan_rebalance(shared.links.request(self.request, target.budget()))).await
        };
        match ask().await {
            Ok(PlanRebalanceResponse { leader: Some(leader), .. }) => of_leader(leader),
            Ok(answer) => Verdict::Done(answer),
            Err(failure) => Verdict::Failed(failure),
        }
    }
}

/// The question for what the controller's leader knows of the nodes.
struct Care;

impl Exchange for Care {
    type Answer = GetCareResponse;

    fn describe(&self) -> String {
        "the question for the nodes' health".to_owned()
    }

    async fn attempt(&self, shared: &Shared, target: &Target) -> Verdict<GetCareResponse> {
        let ask = async || {
            let mut client = shared.links.ctrl(&target.address)?;
            rpc(target, client.get_care(shared.links.request(GetCareRequest {}, target.budget()))).await
        };
        match ask().await {
            Ok(GetCareResponse { leader: Some(leader), .. }) => of_leader(leader),
            Ok(answer) => Verdict::Done(answer),
            Err(failure) => Verdict::Failed(failure),
        }
    }
}

/// One change, as an exchange.
struct Asked {
    /// The same in every attempt.
    request_id: u64,
    change: Change,
}

impl Exchange for Asked {
    type Answer = Response;

    fn describe(&self) -> String {
        match &self.change {
            Change::Join(join) => format!("the join of {} groups", join.groups.len()),
            Change::Leave(leave) => format!("the leave of {} groups", leave.gids.len()),
            Change::Move(change) => format!("the move of shard {} to group {}", change.shard, change.gid),
            Change::Lock(lock) => format!("taking lock {:?}", lock.name),
            Change::Unlock(unlock) => format!("giving back lock {:?}", unlock.name),
            Change::CancelMove(change) => format!("the cancellation of the move of shard {}", change.shard),
            Change::MoveMany(change) => format!("the move of {} shards", change.moves.len()),
            Change::Configure(change) => format!("the setting {:?}", change.name),
            Change::Replicas(change) => format!("the change of the replicas of group {}", change.gid),
            Change::Leader(change) => format!("the transfer of group {} to node {}", change.gid, change.node),
            Change::Drain(drain) => format!("the drain of node {}", drain.node),
        }
    }

    async fn attempt(&self, shared: &Shared, target: &Target) -> Verdict<Response> {
        let answer = match self.ask(shared, target).await {
            Ok(answer) => answer,
            Err(failure) if failure.kind == FailureKind::Malformed => {
                return Verdict::AdminRefused { code: Code::Invalid, message: failure.detail };
            }
            Err(failure) => return Verdict::Failed(failure),
        };
        if let Some(leader) = answer.leader {
            shared.topology.controllers(&leader.controllers);
            return of_leader(leader);
        }
        let Some(response) = answer.response else {
            return Verdict::Unknown { why: "the reply has neither a result nor a leader".to_owned() };
        };
        match response.code() {
            Code::Unspecified => Verdict::unknown_code(response.code),
            Code::Ok => Verdict::Done(response),
            // Definite also after an attempt that was lost: the controller remembers it then, and tells that one the same.
            Code::Refused if matches!(self.change, Change::Lock(_)) => Verdict::Done(response),
            // The change waits, as long as the caller does: for a cloud migration that holds the configuration still, say.
            Code::Paused => Verdict::Later { after: PAUSED, elsewhere: false, why: response.message },
            code => Verdict::AdminRefused { code, message: response.message },
        }
    }
}

impl Asked {
    async fn ask(&self, shared: &Shared, target: &Target) -> Result<AdminResponse, Failure> {
        let mut client = shared.links.ctrl(&target.address)?;
        let request_id = self.request_id;
        let budget = target.budget();
        macro_rules! send {
            ($method:ident, $message:expr) => {
                rpc(target, client.$method(shared.links.request($message, budget))).await
            };
        }
        match self.change.clone() {
            Change::Join(join) => send!(join, JoinRequest { request_id, join: Some(join) }),
            Change::Leave(leave) => send!(leave, LeaveRequest { request_id, leave: Some(leave) }),
            Change::Move(change) => send!(r#move, MoveRequest { request_id, r#move: Some(change) }),
            Change::Lock(lock) => {
                let lock = Lock { again: target.again, ..lock };
                send!(lock, LockRequest { request_id, lock: Some(lock) })
            }
            Change::Unlock(unlock) => send!(unlock, UnlockRequest { request_id, unlock: Some(unlock) }),
            Change::CancelMove(change) => {
                send!(cancel_move, CancelMoveRequest { request_id, cancel: Some(change) })
            }
            Change::MoveMany(change) => send!(move_many, MoveManyRequest { request_id, moves: Some(change) }),
            Change::Configure(change) => {
                send!(configure, ConfigureRequest { request_id, configure: Some(change) })
            }
            Change::Replicas(change) => {
                send!(change_replicas, ChangeReplicasRequest { request_id, change: Some(change) })
            }
            Change::Leader(transfer) => send!(transfer_leader, transfer),
            Change::Drain(drain) => send!(drain, DrainRequest { request_id, drain: Some(drain) }),
        }
    }
}
