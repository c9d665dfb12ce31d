//! The gRPC service `FreezeService`, which makes a group read-only for a cloud migration and thaws it again.

use std::time::Duration;

use flotilla_node_data::code_probe;
use flotilla_node_data::kv::reply::{commit, invalid, read_refusal, wrong_leader};
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::freeze_service_server::FreezeService;
use flotilla_proto::freeze_v1::{CutRequest, CutResponse, FreezeRequest, FreezeResponse, ThawRequest};
use flotilla_proto::kv_v1::{Code, Reply, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::freeze::{Freeze, SetFence, Thaw};
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::GroupId;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use crate::BackupContext;

/// How far a freeze id may exceed the latest migration id. A group refuses all ids up to the highest that it
/// has thawed, so the controller must always be able to skip past that one.
const FREEZE_ID_LEAD_MAX: u64 = 1 << 32;
/// How long a request waits for a frozen group to finish its transactions. It is below the caller's timeout.
const INTENTS_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the request polls the group. Most intents finish within a few commits.
const INTENTS_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The server side of `FreezeService`.
pub struct FreezeHandler {
    pub context: BackupContext,
}

#[tonic::async_trait]
impl FreezeService for FreezeHandler {
    async fn step(&self, request: Request<FreezeRequest>) -> Result<Response<FreezeResponse>, Status> {
        let FreezeRequest { gid, step } = request.into_inner();
        let Some(group) = self.context.replicas.shard_group(GroupId(gid)) else {
            let message = "this node hosts no replica of the group: retry on another node";
            return Ok(Response::new(refusal_response(Reply::refused(Code::WrongLeader, message))));
        };
        let Some(step) = step else {
            return Ok(Response::new(refusal_response(Reply::refused(
                Code::Invalid,
                "the request has no step",
            ))));
        };
        Ok(Response::new(self.apply_step(&group, step).await.unwrap_or_else(refusal_response)))
    }

    async fn cut(&self, request: Request<CutRequest>) -> Result<Response<CutResponse>, Status> {
        let CutRequest { gid, step } = request.into_inner();
        let gid = GroupId(gid);
        let result = match (self.context.replicas.shard_group(gid), step) {
            (_, None) => Err(invalid(gid, "the request has no step")),
            (None, _) => Err(wrong_leader(gid, None)),
            (Some(group), Some(step)) => {
                self.context.replicas.write_pauses.step(&group, step, &self.context.env.spawner).await
            }
        };
        Ok(Response::new(match result {
            Ok(shards) => CutResponse { refusal: None, shards },
            Err(refusal) => CutResponse { refusal: Some(refusal), shards: Vec::new() },
        }))
    }

    async fn thaw(&self, request: Request<ThawRequest>) -> Result<Response<FreezeResponse>, Status> {
        let ThawRequest { gid, freeze } = request.into_inner();
        flotilla_server::auth::audit::detail(format_args!("thaw freeze {freeze} of group {gid}"));
        let step = Some(Step::Thaw(Thaw { freeze, now_ms: 0 }));
        let response = self.step(Request::new(FreezeRequest { gid, step })).await?;
        flotilla_server::auth::audit::outcome(response.get_ref().code().as_str_name());
        Ok(response)
    }
}

impl FreezeHandler {
    async fn apply_step(&self, group: &Group<ShardKv>, step: Step) -> Result<FreezeResponse, Reply> {
        let (freeze, kind) = match step {
            Step::Freeze(freeze) => {
                let now_ms = group.command_timestamp().await;
                (freeze.freeze, Some(command::Kind::Freeze(Freeze { now_ms, ..freeze })))
            }
            Step::Thaw(thaw) => {
                let now_ms = group.command_timestamp().await;
                (thaw.freeze, Some(command::Kind::Thaw(Thaw { now_ms, ..thaw })))
            }
            Step::Renew(renew) => (renew.freeze, Some(command::Kind::RenewFreeze(renew))),
            // A cutover's id is a freeze id that no freeze has.
            Step::Fence(fence) if group.machine().has_applied_fence(fence) => (fence.cutover, None),
            Step::Fence(fence) => {
                let now_ms = if fence.lift { group.command_timestamp().await } else { 0 };
                (fence.cutover, Some(command::Kind::SetFence(SetFence { now_ms, ..fence })))
            }
            Step::Verify(freeze) => (freeze, None),
        };
        let id_max = self.context.jobs.current().last_id.saturating_add(FREEZE_ID_LEAD_MAX);
        if freeze > id_max.max(group.machine().last_freeze_id()) {
            let message = format!("the freeze id is {freeze}, the limit is {id_max}: use the migration's id");
            return Err(Reply::refused(Code::Invalid, message));
        }
        if let Some(kind) = kind {
            let is_freeze = matches!(kind, command::Kind::Freeze(_));
            commit(group, kind).await?;
            if is_freeze {
                self.context.env.failpoints.hit(code_probe::GROUP_FROZEN);
            }
        }
        wait_for_intents(group, freeze).await?;
        read_proof(group, freeze).await
    }
}

// Waits while the freeze is active but has no proof. A frozen group gets no new intents, so this happens only
// before it has acknowledged the freeze.
async fn wait_for_intents(group: &Group<ShardKv>, freeze: u64) -> Result<(), Reply> {
    let blocker = || {
        let machine = group.machine();
        let lacks_proof = machine.active_freeze(freeze).is_some() && machine.freeze_proof(freeze).is_none();
        machine.open_intents().next().filter(|_| lacks_proof && group.is_leader())
    };
    let deadline = Instant::now() + INTENTS_TIMEOUT;
    while let Some(open) = blocker() {
        if Instant::now() >= deadline {
            let message = format!(
                "the group is read-only, but a transaction in shard {} still waits for the decision of shard \
                 {}: see `flotilla status`",
                open.intent.shard, open.attempt.primary
            );
            return Err(Reply::refused(Code::NotReady, message));
        }
        sleep(INTENTS_POLL_INTERVAL).await;
    }
    Ok(())
}

// Returns the group's current freeze proof with the applied index at which it holds. The linearizable read
// comes first, so the local read that follows is at least as recent.
async fn read_proof(group: &Group<ShardKv>, freeze: u64) -> Result<FreezeResponse, Reply> {
    let refusal = |error| read_refusal(group.id().gid, error);
    group.read(Query::Freeze(freeze)).await.map_err(refusal)?;
    let (index, response) = group.read_local_at(Query::Freeze(freeze)).map_err(refusal)?;
    let QueryResult::Freeze(proof) = response else {
        return Err(Reply::refused(
            Code::NotReady,
            "the replica returned an unexpected result for the freeze query: retry",
        ));
    };
    let term = group.watch().borrow().term;
    Ok(FreezeResponse { code: Code::Ok.into(), proof, index, term, ..FreezeResponse::default() })
}

fn refusal_response(reply: Reply) -> FreezeResponse {
    FreezeResponse { code: reply.code, hint: reply.hint, message: reply.message, ..FreezeResponse::default() }
}
