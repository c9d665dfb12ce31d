//! What the leader of a group does in each round of a [cut](super::cut).

use std::collections::BTreeSet;

use flotilla_node_data::NodeContext;
use flotilla_node_data::kv::expiry::DueKeys;
use flotilla_node_data::kv::reply::{invalid, read_refusal, wrong_leader};
use flotilla_proto::export_v1::{ShardCounter, Step, StepRequest, StepResponse};
use flotilla_proto::freeze_v1::cut_request::Step as PauseStep;
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::{GroupId, ShardId};

use super::checkpoints::Checkpoints;

/// Executes one step.
pub async fn run(
    context: &NodeContext,
    checkpoints: &Checkpoints,
    request: StepRequest,
) -> Result<StepResponse, Reply> {
    let gid = GroupId(request.gid);
    let group = context.replicas.shard_group(gid).ok_or_else(|| wrong_leader(gid, None))?;
    let pauses = &context.replicas.write_pauses;
    let spawner = &context.env.spawner;
    let step = request.step();
    match step {
        Step::Unspecified => return Err(invalid(gid, "the request has no step")),
        Step::Drain => drop(pauses.step(&group, PauseStep::DrainMs(request.limit_ms), spawner).await?),
        Step::Pause => drop(pauses.step(&group, PauseStep::PauseMs(request.limit_ms), spawner).await?),
        Step::Read | Step::Checkpoint | Step::Resume => {
            let confirmed = group.read_barrier().await;
            if confirmed.is_err() && step == Step::Resume {
                pauses.end(gid);
            }
            confirmed.map_err(|error| read_refusal(gid, error))?;
        }
    }
    let clock_ms = if step == Step::Drain { Ok(0) } else { commit_expiry(&group).await };
    let machine = group.machine();
    if step == Step::Resume {
        pauses.end(gid);
    }
    let clock_ms = clock_ms?;
    let response = StepResponse { node: context.identity.node.get(), clock_ms, ..StepResponse::default() };
    if machine.is_fenced() {
        let message = "a cutover has fenced this cluster; `flotilla status` shows whether it will serve again, \
                       or which cluster to export instead";
        return Err(Reply::refused(Code::Fenced, message));
    }
    if !matches!(step, Step::Checkpoint | Step::Pause) {
        return Ok(with_shards(response, &machine));
    }
    let (id, checkpoint) = checkpoints.create(context, &group, request.account)?;
    Ok(with_shards(StepResponse { checkpoint: id, ..response }, checkpoint.machine()))
}

/// Lets the keys expire that are due by the leader's clock, as a read does, and returns that time. A key that
/// an export omits could otherwise live on, in the grace period after an outage. Returns 0 if a freeze or a
/// hold may keep such a key alive.
async fn commit_expiry(group: &Group<ShardKv>) -> Result<u64, Reply> {
    let now_ms = group.command_timestamp().await;
    if now_ms == 0 || group.machine().is_frozen() {
        return Ok(0);
    }
    let due: Vec<ShardId> = {
        let machine = group.machine();
        let shards = machine.exportable_shards().into_iter().map(|info| info.shard);
        shards.filter(|shard| machine.may_expire_by(*shard, now_ms)).collect()
    };
    if !due.is_empty() {
        DueKeys::default().tick(group, due, now_ms).await?;
    }
    let machine = group.machine();
    Ok(if machine.is_frozen() || machine.has_expiry_holds() { 0 } else { now_ms })
}

pub fn refused(refusal: Reply) -> StepResponse {
    StepResponse { refusal: Some(refusal), ..StepResponse::default() }
}

/// Adds the shards that clients could read in `machine`.
fn with_shards(mut response: StepResponse, machine: &ShardKv) -> StepResponse {
    let with_intents: BTreeSet<u32> = machine.open_intents().map(|open| open.intent.shard).collect();
    for info in machine.exportable_shards() {
        if !machine.is_fenced() && machine.refuse_unless_serving(info.shard).is_none() {
            let shard = info.shard.get();
            let has_intent = with_intents.contains(&shard);
            response.shards.push(ShardCounter { shard, counter: info.counter, has_intent });
            response.time_ms = response.time_ms.max(info.time_ms);
        }
    }
    response
}
