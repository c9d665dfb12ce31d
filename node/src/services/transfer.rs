//! What the new owner of a shard asks the old one: the next piece of its rows, and to delete them in the end.

use flotilla_env::failpoints::mark;
use flotilla_proto::kv_v1::{
    Code, Command, DeleteShardsDataRequest, DeleteShardsDataResponse, GetShardsDataRequest,
    GetShardsDataResponse, Reply, TransferAnswer, TransferPhase, command,
};
use flotilla_raft_store::{Group, ReadError};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{Answer, Query};
use flotilla_types::limits::{CHUNK_BYTES, MESSAGE_BYTES_MAX};
use flotilla_types::{ConfigNum, GroupId, ShardId, Wire};

use super::commands::Commands;
use super::{leader_hint, propose_refusal};

impl Commands {
    /// The next piece. Any replica that has applied the adoption answers from what it has applied; the seal is the leader's.
    pub async fn get_shards_data(&self, request: &GetShardsDataRequest) -> GetShardsDataResponse {
        let gid = GroupId(request.gid);
        let Some(group) = self.replicas().shards(gid) else {
            return refused(Code::NotReady, "this node hosts no replica of the group");
        };
        if request.leader && !group.is_leader() {
            let hint = Some(leader_hint(gid, group.leader()));
            return GetShardsDataResponse {
                hint,
                ..refused(Code::WrongLeader, "another replica leads: ask it")
            };
        }
        let first = transfer(&group, request).await;
        let answer = match first {
            Ok(TransferAnswer::SealFirst) => match self.seal(&group, request).await {
                Ok(()) => transfer(&group, request).await,
                Err(reply) => return from_reply(reply),
            },
            answer => answer,
        };
        match answer {
            Ok(TransferAnswer::Chunk(chunk)) => {
                if chunk.is_sealed() {
                    self.replicas().node().brake.release(gid, ShardId(request.shard));
                } else {
                    self.slow_down(gid, request);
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
            Ok(TransferAnswer::OutDated) => {
                self.seen(mark::STALE_CONFIG_REFUSED);
                refused(Code::OutDated, "the move is over here")
            }
            Ok(TransferAnswer::NotReady) => refused(Code::NotReady, "not at that configuration yet"),
            Ok(TransferAnswer::SealFirst) => refused(Code::NotReady, "the seal is not applied here yet"),
            Err(error) => refused(Code::NotReady, &format!("the replica cannot read: {error}")),
        }
    }

    // A move that cannot catch up with the shard's writers slows them down. Only a move: whoever else asks is answered no chunk.
    fn slow_down(&self, gid: GroupId, request: &GetShardsDataRequest) {
        let Some(cursor) = request.cursor.as_ref().filter(|cursor| cursor.phase() == TransferPhase::Delta)
        else {
            return;
        };
        let (node, shard) = (self.replicas().node(), ShardId(request.shard));
        let rate = node.loads.write_rate(shard);
        node.brake.round(gid, shard, ConfigNum(request.config), cursor.rounds, rate);
    }

    async fn seal(&self, group: &Group<ShardKv>, request: &GetShardsDataRequest) -> Result<(), Reply> {
        let seal = command::Seal {
            shard: request.shard,
            config: request.config,
            cursor: request.cursor.clone(),
            now_ms: group.stamp().await,
        };
        self.commit(group, command::Kind::Seal(seal)).await.inspect(|()| self.seen(mark::MOVE_SEALED))
    }

    /// The old owner deletes; repeats answer as the first time.
    pub async fn delete_shards_data(&self, request: &DeleteShardsDataRequest) -> DeleteShardsDataResponse {
        let Some(group) = self.replicas().shards(GroupId(request.gid)) else {
            let message = "this node hosts no replica of the group".to_owned();
            return DeleteShardsDataResponse { code: Code::NotReady.into(), hint: None, message };
        };
        let at = command::AtConfig { shard: request.shard, config: request.config };
        match self.commit(&group, command::Kind::DeleteShards(at)).await {
            Ok(()) => {
                self.seen(mark::MOVE_DELETED);
                DeleteShardsDataResponse { code: Code::Ok.into(), hint: None, message: String::new() }
            }
            Err(reply) => {
                DeleteShardsDataResponse { code: reply.code, hint: reply.hint, message: reply.message }
            }
        }
    }

    async fn commit(&self, group: &Group<ShardKv>, kind: command::Kind) -> Result<(), Reply> {
        let response = group.propose(Command { kind: Some(kind) }).await;
        let reply = match response {
            Ok(response) => response.reply.unwrap_or_default(),
            Err(error) => propose_refusal(group.id().gid, error),
        };
        if reply.code() == Code::Ok { Ok(()) } else { Err(reply) }
    }
}

async fn transfer(
    group: &Group<ShardKv>,
    request: &GetShardsDataRequest,
) -> Result<TransferAnswer, ReadError> {
    let asked = usize::try_from(request.bytes_max).unwrap_or(usize::MAX);
    let query = Query::Transfer {
        shard: ShardId(request.shard),
        config: ConfigNum(request.config),
        cursor: request.cursor.clone(),
        seal: request.seal,
        bytes_max: if asked == 0 { CHUNK_BYTES } else { asked.min(MESSAGE_BYTES_MAX / 4) },
    };
    let answer = if request.gently { group.read_local_gently(query).await } else { group.read_local(query) };
    match answer? {
        Answer::Transfer(answer) => Ok(answer),
        _ => Err(ReadError::Failed("it has answered another question".to_owned())),
    }
}

fn refused(code: Code, message: &str) -> GetShardsDataResponse {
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
