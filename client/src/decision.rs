//! What an answer means for the call: it is over, or whom to ask next and when.

use std::time::Duration;

use flotilla_proto::ctrl_v1::LeaderHint;
use flotilla_proto::kv_v1::{Code, Hint, Reply};

use crate::endpoint_error::EndpointError;

/// What one attempt came to.
pub(crate) enum RetryDecision<T> {
    /// Done, or decided.
    Done(T),
    /// Refused for good; nothing was done.
    Refused { code: Code, gid: u64, message: String },
    /// The controller refused for good.
    AdminRefused { code: flotilla_proto::ctrl_v1::Code, message: String },
    /// Another replica of the group leads.
    WrongLeader { hint: Hint, reason: String },
    /// Another group has the shard; `config` is the newest that the answering group knows of.
    WrongGroup { hint: Hint, config: u64, reason: String },
    /// Not now. `try_other_replica`: another replica may know better.
    RetryLater { after: Duration, try_other_replica: bool, reason: String },
    /// It ran out of time, and may have been done.
    Unknown { reason: String },
    /// No answer.
    Failed(EndpointError),
}

impl<T> RetryDecision<T> {
    /// A missing or unknown code says neither that the request was applied nor that it was refused.
    pub fn unknown_code(code: i32) -> Self {
        Self::Unknown { reason: format!("the reply has the unknown code {code}") }
    }

    /// The same verdict in a call that is answered otherwise. (`Done` here is a refusal that refuses nothing.)
    pub fn cast_refusal<U>(self) -> RetryDecision<U> {
        match self {
            Self::Done(_) => {
                let reason = "a refusal without a reason".to_owned();
                RetryDecision::RetryLater { after: Duration::ZERO, try_other_replica: true, reason }
            }
            Self::Refused { code, gid, message } => RetryDecision::Refused { code, gid, message },
            Self::AdminRefused { code, message } => RetryDecision::AdminRefused { code, message },
            Self::WrongLeader { hint, reason } => RetryDecision::WrongLeader { hint, reason },
            Self::WrongGroup { hint, config, reason } => RetryDecision::WrongGroup { hint, config, reason },
            Self::RetryLater { after, try_other_replica, reason } => {
                RetryDecision::RetryLater { after, try_other_replica, reason }
            }
            Self::Unknown { reason } => RetryDecision::Unknown { reason },
            Self::Failed(failure) => RetryDecision::Failed(failure),
        }
    }
}

/// Reads a reply of a shard group; `Ok` for those that end the call as intended.
pub(crate) fn classify_reply(reply: Reply) -> RetryDecision<Reply> {
    if reply.is_outcome() {
        return RetryDecision::Done(reply);
    }
    let reason = describe_refusal(&reply);
    let hint = reply.hint.clone().unwrap_or_default();
    match reply.code() {
        Code::WrongLeader => RetryDecision::WrongLeader { hint, reason },
        Code::WrongGroup | Code::OutDated => RetryDecision::WrongGroup { hint, config: reply.config, reason },
        // The shard is on its way, and its old owner may still serve it.
        Code::NotReady if hint.gid != 0 && hint.gid != reply.gid => {
            RetryDecision::WrongGroup { hint, config: reply.config, reason }
        }
        Code::NotReady | Code::Overloaded => RetryDecision::RetryLater {
            after: Duration::from_millis(reply.retry_after_ms),
            try_other_replica: reply.code() == Code::NotReady,
            reason,
        },
        Code::Timeout => RetryDecision::Unknown { reason },
        Code::Unspecified => RetryDecision::unknown_code(reply.code),
        code => RetryDecision::Refused { code, gid: reply.gid, message: reason },
    }
}

/// Where the controller says it is led from.
pub(crate) fn redirect_to_leader<T>(leader: LeaderHint) -> RetryDecision<T> {
    let reason = match leader.node {
        0 => "the controller has no leader just now".to_owned(),
        node => format!("node {node} leads the controller"),
    };
    RetryDecision::WrongLeader { hint: Hint { gid: 0, node: leader.node, address: leader.address }, reason }
}

fn describe_refusal(reply: &Reply) -> String {
    if reply.message.is_empty() {
        format!("group {} says {:?}", reply.gid, reply.code())
    } else {
        reply.message.clone()
    }
}
