//! The source group's side of a move: serves `GetShardsData` and `DeleteShardsData`.

use flotilla_proto::kv_v1::{
    Code, DeleteShardsDataRequest, DeleteShardsDataResponse, GetShardsDataRequest, GetShardsDataResponse,
    Reply, TransferPhase, TransferReply, command,
};
use flotilla_raft_store::{Group, ReadError};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::limits::{CHUNK_BYTES, MESSAGE_BYTES_MAX};
use flotilla_types::{ConfigNum, GroupId, ShardId, Wire};

use crate::NodeContext;
use crate::code_probe;
use crate::kv::reply::{commit, leader_hint};

/// Returns the next chunk. Any replica that has applied the move's config can read a chunk from
/// its local state, but only the leader can seal the shard. `group` is `None` if this node hosts no replica.
pub async fn get_shards_data(
    context: &NodeContext,
    group: Option<Group<ShardKv>>,
    request: &GetShardsDataRequest,
) -> GetShardsDataResponse {
    let gid = GroupId(request.gid);
    let Some(group) = group else {
        return refusal_response(Code::NotReady, "this node hosts no replica of the group");
    };
    if request.leader_only && !group.is_leader() {
        let hint = Some(leader_hint(gid, group.leader()));
        return GetShardsDataResponse {
            hint,
            ..refusal_response(Code::WrongLeader, "this replica is not the leader: retry at the leader")
        };
    }
    let first = read_chunk(&group, request);
    let transfer_reply = match first {
        Ok(TransferReply::NeedsSeal) => match seal(context, &group, request).await {
            Ok(()) => read_chunk(&group, request),
            Err(reply) => return from_reply(reply),
        },
        transfer_reply => transfer_reply,
    };
    match transfer_reply {
        Ok(TransferReply::Chunk(chunk)) => {
            if chunk.is_sealed() {
                context.moves.write_throttle.release(gid, ShardId(request.shard));
            } else {
                throttle_writers(context, gid, request);
            }
            let chunk = chunk.to_bytes();
            let crc32c = crc32c::crc32c(&chunk);
            let applied = group.watch().borrow().applied.unwrap_or(0);
            GetShardsDataResponse {
                code: Code::Ok.into(),
                chunk,
                crc32c,
                applied,
                ..GetShardsDataResponse::default()
            }
        }
        Ok(TransferReply::OutDated) => {
            context.env.failpoints.hit(code_probe::STALE_CONFIG_REFUSED);
            refusal_response(Code::OutDated, "the move has already finished or was rolled back")
        }
        Ok(TransferReply::NotReady) => {
            refusal_response(Code::NotReady, "this replica has not caught up with the move yet")
        }
        Ok(TransferReply::NeedsSeal) => {
            refusal_response(Code::NotReady, "this replica has not applied the seal yet")
        }
        Err(error) => refusal_response(Code::NotReady, &format!("failed to read the chunk: {error}")),
    }
}

// Called only after a chunk was read, so a request that does not belong to a current move throttles
// nothing.
fn throttle_writers(context: &NodeContext, gid: GroupId, request: &GetShardsDataRequest) {
    let Some(cursor) = request.cursor.as_ref().filter(|cursor| cursor.phase() == TransferPhase::Delta) else {
        return;
    };
    let shard = ShardId(request.shard);
    let rate = context.loads.write_rate(shard);
    context.moves.write_throttle.on_delta_round(gid, shard, ConfigNum(request.config), cursor.rounds, rate);
}

async fn seal(
    context: &NodeContext,
    group: &Group<ShardKv>,
    request: &GetShardsDataRequest,
) -> Result<(), Reply> {
    let seal = command::Seal {
        shard: request.shard,
        config: request.config,
        cursor: request.cursor.clone(),
        now_ms: group.command_timestamp().await,
    };
    commit(group, command::Kind::Seal(seal))
        .await
        .inspect(|()| context.env.failpoints.hit(code_probe::MOVE_SEALED))
}

/// Deletes a shard that the target has installed. Idempotent.
pub async fn delete_shards_data(
    context: &NodeContext,
    request: &DeleteShardsDataRequest,
) -> DeleteShardsDataResponse {
    let Some(group) = context.replicas.shard_group(GroupId(request.gid)) else {
        let message = "this node hosts no replica of the group".to_owned();
        return DeleteShardsDataResponse { code: Code::NotReady.into(), hint: None, message };
    };
    let at = command::MoveId { shard: request.shard, config: request.config };
    match commit(&group, command::Kind::DeleteShards(at)).await {
        Ok(()) => {
            context.env.failpoints.hit(code_probe::MOVE_DELETED);
            DeleteShardsDataResponse { code: Code::Ok.into(), hint: None, message: String::new() }
        }
        Err(reply) => DeleteShardsDataResponse { code: reply.code, hint: reply.hint, message: reply.message },
    }
}

fn read_chunk(group: &Group<ShardKv>, request: &GetShardsDataRequest) -> Result<TransferReply, ReadError> {
    let requested = usize::try_from(request.bytes_max).unwrap_or(usize::MAX);
    let query = Query::Transfer {
        shard: ShardId(request.shard),
        config: ConfigNum(request.config),
        cursor: request.cursor.clone(),
        seal: request.seal,
        bytes_max: if requested == 0 { CHUNK_BYTES } else { requested.min(MESSAGE_BYTES_MAX / 4) },
    };
    match group.read_local(query)? {
        QueryResult::Transfer(transfer_reply) => Ok(transfer_reply),
        _ => Err(ReadError::Failed("the state machine returned an unexpected query result".to_owned())),
    }
}

fn refusal_response(code: Code, message: &str) -> GetShardsDataResponse {
    GetShardsDataResponse {
        code: code.into(),
        message: message.to_owned(),
        ..GetShardsDataResponse::default()
    }
}

fn from_reply(reply: Reply) -> GetShardsDataResponse {
    let hint = reply.hint.or_else(|| Some(leader_hint(GroupId(reply.gid), None)));
    GetShardsDataResponse {
        code: reply.code,
        hint,
        message: reply.message,
        ..GetShardsDataResponse::default()
    }
}
