//! Converts the results of proposals and reads into the `Reply` that a client or another group receives.

use flotilla_node_base::controller::topology::Topology;
use flotilla_proto::kv_v1::{Code, Command, Hint, Reply, command};
use flotilla_raft_store::{Group, LeaderInfo, ProposeError, ReadError};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::Response;
use flotilla_types::GroupId;

use crate::replica::Replicas;
use crate::replica::quorum::no_quorum_message;

/// Builds the hint that points to a group's leader. An unknown leader is node 0. The hint has no address,
/// because Raft knows only the peer address; see [`complete_for_client`].
pub fn leader_hint(gid: GroupId, leader: Option<LeaderInfo>) -> Hint {
    Hint { gid: gid.get(), node: leader.map_or(0, |(_, peer)| peer.node.get()), address: String::new() }
}

/// Completes a reply that is about to be sent to a client: adds the leader's client address to the hint, and
/// names the real cause of a failure on a replica that has no quorum.
pub fn complete_for_client(reply: &mut Reply, topology: &Topology, replicas: &Replicas) {
    if let Some(hint) = &mut reply.hint {
        hint.address = topology.hint_address(hint.node);
    }
    if matches!(reply.code(), Code::WrongLeader | Code::Timeout | Code::Overloaded)
        && let Some(group) = replicas.shard_group(GroupId(reply.gid))
        && let Some(message) = no_quorum_message(&group)
    {
        reply.message = message;
        reply.no_quorum = true;
    }
}

/// Redirects the client to `leader`.
pub fn wrong_leader(gid: GroupId, leader: Option<LeaderInfo>) -> Reply {
    let message = match &leader {
        Some((_, peer)) => format!("the leader of group {gid} is on node {}: retry there", peer.node),
        None => format!("group {gid} has no leader at the moment: retry"),
    };
    let hint = Some(leader_hint(gid, leader));
    Reply { gid: gid.get(), hint, ..Reply::refused(Code::WrongLeader, message) }
}

fn overloaded(gid: GroupId, retry_after_ms: u64) -> Reply {
    let message = format!("group {gid} is overloaded: retry in {retry_after_ms} ms");
    Reply { retry_after_ms, ..Reply::refused(Code::Overloaded, message) }
}

/// Converts a failed proposal into a reply. An unknown outcome becomes `Timeout`.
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

/// Converts a failed read into a reply.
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

/// Converts a failed check of the caller into a reply.
pub fn denied(gid: GroupId, status: &tonic::Status) -> Reply {
    let code = if flotilla_server::auth::is_denial(status) { Code::PermissionDenied } else { Code::NotReady };
    Reply { gid: gid.get(), ..Reply::refused(code, status.message()) }
}

/// Reports that a command's deadline passed. A write may still be applied.
pub fn timed_out(gid: GroupId) -> Reply {
    let message = format!("the request to group {gid} timed out: the outcome is unknown");
    Reply { gid: gid.get(), ..Reply::refused(Code::Timeout, message) }
}

/// Returns the reply to a proposal. A response without a reply counts as an unknown outcome.
pub fn applied_reply(gid: GroupId, result: Result<Response, ProposeError>) -> Reply {
    let missing = || ProposeError::Unknown("the command was applied without a reply".to_owned());
    let reply = result.and_then(|response| response.reply.ok_or_else(missing));
    reply.unwrap_or_else(|error| propose_refusal(gid, error))
}

/// Proposes a command and waits until it is applied.
///
/// # Errors
/// Returns the reply if the proposal failed or the state machine refused the command.
pub async fn commit(group: &Group<ShardKv>, kind: command::Kind) -> Result<(), Reply> {
    let reply = applied_reply(group.id().gid, group.propose(Command { kind: Some(kind) }).await);
    if reply.code() == Code::Ok { Ok(()) } else { Err(reply) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_reply_is_an_unknown_outcome() {
        assert_eq!(applied_reply(GroupId(1), Ok(Response::default())).code(), Code::Timeout);
    }
}
