//! Converts the results of proposals and reads into the `Reply` that a client or another group receives.

use flotilla_proto::kv_v1::{Code, Command, Hint, Reply, command};
use flotilla_raft_store::{Group, LeaderInfo, ProposeError, ReadError};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::Response;
use flotilla_types::GroupId;

/// The hint that names a group's leader.
pub fn leader_hint(gid: GroupId, leader: Option<LeaderInfo>) -> Hint {
    let (node, address) = leader.map_or((0, String::new()), |(_, peer)| (peer.node.get(), peer.address));
    Hint { gid: gid.get(), node, address }
}

/// Redirects the client to `leader`.
pub fn wrong_leader(gid: GroupId, leader: Option<LeaderInfo>) -> Reply {
    let message = match &leader {
        Some((_, peer)) => format!("node {} leads group {gid}: ask it", peer.node),
        None => format!("group {gid} has no leader at the moment: ask again"),
    };
    let hint = Some(leader_hint(gid, leader));
    Reply { gid: gid.get(), hint, ..Reply::refused(Code::WrongLeader, message) }
}

fn overloaded(gid: GroupId, retry_after_ms: u64) -> Reply {
    let message = format!("group {gid} has too much waiting: ask again in {retry_after_ms} ms");
    Reply { retry_after_ms, ..Reply::refused(Code::Overloaded, message) }
}

/// What a client is told of a write that was not answered by an applied command.
pub fn propose_refusal(gid: GroupId, error: ProposeError) -> Reply {
    let reply = match error {
        ProposeError::NotLeader { leader } => wrong_leader(gid, leader),
        ProposeError::Overloaded { retry_after_ms } => overloaded(gid, retry_after_ms),
        ProposeError::TooLarge { .. } => Reply::refused(Code::TooLarge, error.to_string()),
        ProposeError::Invalid(_) => Reply::refused(Code::Invalid, error.to_string()),
        ProposeError::Unknown(_) => Reply::refused(Code::Timeout, error.to_string()),
        ProposeError::Stopped => wrong_leader(gid, None),
    };
    Reply { gid: gid.get(), ..reply }
}

/// What a client is told of a read that was not answered.
pub fn read_refusal(gid: GroupId, error: ReadError) -> Reply {
    let reply = match error {
        ReadError::NotLeader { leader } => wrong_leader(gid, leader),
        ReadError::Overloaded { retry_after_ms } => overloaded(gid, retry_after_ms),
        ReadError::NoQuorum => Reply::refused(Code::Timeout, error.to_string()),
        ReadError::Failed(_) | ReadError::Stopped => wrong_leader(gid, None),
    };
    Reply { gid: gid.get(), ..reply }
}

/// Rejects a malformed request.
pub fn invalid(gid: GroupId, message: &str) -> Reply {
    Reply { gid: gid.get(), ..Reply::refused(Code::Invalid, message) }
}

/// Reports that a command's deadline passed. A write may still be applied.
pub fn timed_out(gid: GroupId) -> Reply {
    let message = format!("group {gid} did not answer in time: the outcome is unknown");
    Reply { gid: gid.get(), ..Reply::refused(Code::Timeout, message) }
}

/// Returns the reply to a proposal. A response without a reply counts as an unknown outcome.
pub fn applied_reply(gid: GroupId, result: Result<Response, ProposeError>) -> Reply {
    let missing = || ProposeError::Unknown("the command was applied without a reply".to_owned());
    let reply = result.and_then(|response| response.reply.ok_or_else(missing));
    reply.unwrap_or_else(|error| propose_refusal(gid, error))
}

/// Proposes a command, and returns its reply as the error unless it was applied successfully.
pub async fn commit(group: &Group<ShardKv>, kind: command::Kind) -> Result<(), Reply> {
    let reply = applied_reply(group.id().gid, group.propose(Command { kind: Some(kind) }).await);
    if reply.code() == Code::Ok { Ok(()) } else { Err(reply) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_reply_is_an_unknown_outcome() {
        assert_eq!(applied_reply(GroupId(1), Ok(Response { reply: None })).code(), Code::Timeout);
    }
}
