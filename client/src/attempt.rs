//! Classifies replies for the retry loop: finish, redirect or retry later.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{self, AdminResponse, LeaderHint};
use flotilla_proto::kv_v1::{Code, Hint, RefusalCause, Reply};

use crate::endpoint_error::EndpointError;

/// The delay before retrying an admin operation that the controller has paused, for example during a cloud
/// migration.
const PAUSED_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The outcome of one attempt.
#[expect(missing_docs, reason = "each variant explains its fields")]
pub enum AttemptOutcome<T> {
    /// The request was served. This includes "no such key" and "compare failed".
    Done(T),
    /// A shard group refused the request permanently and did not apply this attempt.
    Refused { code: Code, gid: u64, message: String },
    /// The controller refused the request permanently.
    AdminRefused { code: ctrl_v1::Code, message: String },
    /// The replica is not the leader. `hint` names the leader if the replica knows it.
    WrongLeader { hint: Hint, reason: String },
    /// The group does not serve the shard. `config` is the latest config number that the group knows.
    WrongGroup { hint: Hint, config: u64, reason: String },
    /// The request cannot be served yet. If `try_other_replica` is set, the cached leader is cleared.
    RetryLater { after: Duration, try_other_replica: bool, reason: String },
    /// Another request holds or has reserved a key, and the group did not apply this attempt.
    KeyHeld { after: Duration, reason: String },
    /// The group is in a freeze that is meant to be short, and did not apply this attempt.
    Frozen { after: Duration, gid: u64, message: String },
    /// The node replied, but the reply does not say whether the request was applied, for example after a
    /// server-side timeout.
    Unknown { reason: String },
    /// The replica has no quorum, and `reason` names the missing nodes. It may be cut off from a working
    /// group, so the call goes on, with `hint` if that names a leader.
    NoQuorum { hint: Hint, is_outcome_unknown: bool, reason: String },
    /// The RPC failed without a reply.
    Failed(EndpointError),
}

impl<T> AttemptOutcome<T> {
    /// Returns the outcome for a missing or unrecognized code, which says neither that the request was
    /// applied nor that it was refused.
    pub fn unknown_code(code: i32) -> Self {
        Self::Unknown { reason: format!("the reply has the unknown code {code}") }
    }

    /// Converts a refusal to another response type. `Done` means that a response's `refusal` field held a
    /// success code, which is treated as a reason to retry.
    pub fn cast_refusal<U>(self) -> AttemptOutcome<U> {
        match self {
            Self::Done(_) => {
                let reason = "the node sent a refusal with a success code".to_owned();
                AttemptOutcome::RetryLater { after: Duration::ZERO, try_other_replica: true, reason }
            }
            Self::Refused { code, gid, message } => AttemptOutcome::Refused { code, gid, message },
            Self::AdminRefused { code, message } => AttemptOutcome::AdminRefused { code, message },
            Self::WrongLeader { hint, reason } => AttemptOutcome::WrongLeader { hint, reason },
            Self::WrongGroup { hint, config, reason } => AttemptOutcome::WrongGroup { hint, config, reason },
            Self::RetryLater { after, try_other_replica, reason } => {
                AttemptOutcome::RetryLater { after, try_other_replica, reason }
            }
            Self::KeyHeld { after, reason } => AttemptOutcome::KeyHeld { after, reason },
            Self::Frozen { after, gid, message } => AttemptOutcome::Frozen { after, gid, message },
            Self::Unknown { reason } => AttemptOutcome::Unknown { reason },
            Self::NoQuorum { hint, is_outcome_unknown, reason } => {
                AttemptOutcome::NoQuorum { hint, is_outcome_unknown, reason }
            }
            Self::Failed(failure) => AttemptOutcome::Failed(failure),
        }
    }
}

/// Classifies a shard group's reply.
pub fn classify_reply(reply: Reply) -> AttemptOutcome<Reply> {
    if reply.is_outcome() {
        return AttemptOutcome::Done(reply);
    }
    let reason = describe_refusal(&reply);
    let hint = reply.hint.clone().unwrap_or_default();
    match reply.code() {
        code @ (Code::WrongLeader | Code::Overloaded | Code::Timeout) if reply.no_quorum => {
            AttemptOutcome::NoQuorum { hint, is_outcome_unknown: code == Code::Timeout, reason }
        }
        // The node's message tells the caller to retry there. If the reason is ever shown, that has not
        // helped.
        Code::WrongLeader if hint.node != 0 => {
            let reason = format!(
                "group {} is led by node {}, which may be starting or down; see `flotilla status`",
                reply.gid, hint.node
            );
            AttemptOutcome::WrongLeader { hint, reason }
        }
        Code::WrongLeader => AttemptOutcome::WrongLeader { hint, reason },
        Code::WrongGroup | Code::OutDated => {
            AttemptOutcome::WrongGroup { hint, config: reply.config, reason }
        }
        // The shard is moving to this group, and the source group may still be serving it.
        Code::NotReady if hint.gid != 0 && hint.gid != reply.gid => {
            AttemptOutcome::WrongGroup { hint, config: reply.config, reason }
        }
        Code::Overloaded if reply.cause() == RefusalCause::KeyHeld => {
            AttemptOutcome::KeyHeld { after: Duration::from_millis(reply.retry_after_ms), reason }
        }
        Code::NotReady | Code::Overloaded => AttemptOutcome::RetryLater {
            after: Duration::from_millis(reply.retry_after_ms),
            try_other_replica: reply.code() == Code::NotReady,
            reason,
        },
        Code::ReadOnly if reply.retry_after_ms > 0 => AttemptOutcome::Frozen {
            after: Duration::from_millis(reply.retry_after_ms),
            gid: reply.gid,
            message: reason,
        },
        Code::Timeout => AttemptOutcome::Unknown { reason },
        Code::Unspecified => AttemptOutcome::unknown_code(reply.code),
        code => AttemptOutcome::Refused { code, gid: reply.gid, message: reason },
    }
}

/// Classifies the controller's reply to a command.
pub fn classify_admin_reply(reply: AdminResponse) -> AttemptOutcome<AdminResponse> {
    classify_admin_response(reply.response.clone(), reply)
}

/// Classifies a `reply` of any type by the controller's `response` that it contains.
pub fn classify_admin_response<T>(response: Option<ctrl_v1::Response>, reply: T) -> AttemptOutcome<T> {
    let Some(response) = response else {
        return AttemptOutcome::Unknown { reason: "the reply has neither a result nor a leader".to_owned() };
    };
    match response.code() {
        ctrl_v1::Code::Unspecified => AttemptOutcome::unknown_code(response.code),
        ctrl_v1::Code::Ok => AttemptOutcome::Done(reply),
        ctrl_v1::Code::Paused => AttemptOutcome::RetryLater {
            after: PAUSED_RETRY_DELAY,
            try_other_replica: false,
            reason: response.message,
        },
        code => AttemptOutcome::AdminRefused { code, message: response.message },
    }
}

/// Converts the controller's leader hint into a redirect.
pub(crate) fn redirect_to_leader<T>(leader: LeaderHint) -> AttemptOutcome<T> {
    let hint = Hint { gid: 0, node: leader.node, address: leader.address };
    if !leader.no_quorum.is_empty() {
        return AttemptOutcome::NoQuorum { hint, is_outcome_unknown: false, reason: leader.no_quorum };
    }
    let reason = match leader.node {
        0 => "this node knows no leader of the controller".to_owned(),
        node => format!("the controller's leader is node {node}"),
    };
    AttemptOutcome::WrongLeader { hint, reason }
}

pub(crate) fn describe_refusal(reply: &Reply) -> String {
    if reply.message.is_empty() {
        format!("group {} replied {:?}", reply.gid, reply.code())
    } else {
        reply.message.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_does_not_tell_the_user_to_do_what_the_client_has_done() {
        let hint = Some(Hint { gid: 1, node: 2, address: String::new() });
        let redirect = Reply { gid: 1, hint, ..Reply::refused(Code::WrongLeader, "retry there") };
        let AttemptOutcome::WrongLeader { reason, .. } = classify_reply(redirect) else {
            panic!("no redirect")
        };
        assert!(reason.contains("node 2") && !reason.contains("retry"), "{reason}");
    }
}
