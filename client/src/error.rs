//! The error type of client calls.

use std::time::Duration;

use flotilla_proto::ctrl_v1::Code as AdminCode;
use flotilla_proto::kv_v1::Code;

use crate::endpoint_error::{EndpointError, EndpointErrorList};

/// The error of a failed call.
///
/// A failed write may have been applied only if [`ClientError::is_indeterminate`] is true. Use
/// [`ClientError::is_retryable`] to decide whether to try again, and [`ClientError::kind`] to compare errors.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// An argument or option is invalid, so nothing was sent. The message names the violated limit.
    #[error("{0}")]
    Invalid(String),
    /// A shard group refused the request. Nothing was written.
    #[error("{operation} was refused by group {gid}: {message}")]
    Refused {
        /// A description of the request, such as `put "key"`.
        operation: String,
        /// The machine-readable reason.
        code: Code,
        /// The group that refused the request.
        gid: u64,
        /// The human-readable reason.
        message: String,
    },
    /// A cutover has replaced the cluster, and this client does not follow it. Nothing was written. The kind
    /// is that of a refusal with [`Code::Fenced`].
    #[error(
        "{operation} was refused, because a cutover has replaced this cluster: connect to cluster \
         {successor} at {}",
        endpoints.join(",")
    )]
    Replaced {
        /// A description of the request.
        operation: String,
        /// The id of the cluster that replaces this one.
        successor: String,
        /// The addresses of that cluster.
        endpoints: Vec<String>,
    },
    /// The controller refused the request. Nothing was changed.
    #[error("{message}")]
    Admin {
        /// The machine-readable reason.
        code: AdminCode,
        /// The human-readable reason.
        message: String,
    },
    /// The outcome of a write is unknown: it may have been applied, may still be applied, or may never be.
    ///
    /// This happens when an attempt got no definite reply and no retry succeeded. A refusal of a later
    /// attempt is also reported this way, because the earlier attempt may have been applied. See [unknown
    /// outcomes](crate#unknown-outcomes).
    #[error(
        "the outcome of {operation} is unknown after {} ({last_error}): it may have been applied or may \
         still be; check before repeating it",
        format_elapsed(*after)
    )]
    Unknown {
        /// A description of the request.
        operation: String,
        /// The time spent on all attempts.
        after: Duration,
        /// The error or refusal of the last attempt.
        last_error: String,
    },
    /// The call timed out and definitely changed nothing. Either nodes responded but could not serve the
    /// request, or the call was waiting for one of the client's concurrency limits.
    #[error(
        "{operation} timed out after {} and had no effect{}",
        format_elapsed(*after), describe_timeout(last_error, *no_quorum)
    )]
    Timeout {
        /// A description of the request.
        operation: String,
        /// The time spent on all attempts.
        after: Duration,
        /// The reason why the last attempts did not succeed.
        last_error: String,
        /// Whether a replica has reported that the group has no quorum. `last_error` then names the missing
        /// nodes and the next step.
        no_quorum: bool,
    },
    /// No node responded before the timeout. Nothing was changed.
    #[error(
        "no node responded within {} ({}): {}",
        format_elapsed(*after),
        EndpointErrorList(tried),
        describe_unreachable(*gid, answering_endpoint.as_deref())
    )]
    Unreachable {
        /// The time spent on all attempts.
        after: Duration,
        /// The last failure of each endpoint that was tried.
        tried: Vec<EndpointError>,
        /// The shard group whose replicas were tried, or `None` for a call to the controller.
        gid: Option<u64>,
        /// One of the client's endpoints that did respond, if only the addresses that the nodes advertise are
        /// unreachable. That is typical of NAT and port forwarding.
        answering_endpoint: Option<String>,
    },
    /// Every run of a [`Client::transact`](crate::Client::transact) closure within the timeout read a key
    /// that another writer then changed. Nothing was written.
    #[error(
        "the transaction conflicted with other writers {attempts} times in {} and had no effect: retry, \
         increase the timeout, or read fewer keys that change often",
        format_elapsed(*after)
    )]
    Conflict {
        /// The number of runs.
        attempts: u32,
        /// The time spent on them.
        after: Duration,
    },
    /// Another holder has the lock. Nothing was written.
    #[error("the lock \"{}\" is held: {detail}", crate::kv_request::display_key(key))]
    LockHeld {
        /// The lock's key.
        key: flotilla_types::Bytes,
        /// Who holds the lock, and the next step.
        detail: String,
    },
    /// The cluster no longer has all changes after a watch's cursor, because they are older than its
    /// retention, or because of a restore, a cutover or a recovery.
    /// [`Client::list_and_watch`](crate::Client::list_and_watch) handles this by itself.
    #[error("{detail}: list the keys again, and watch from there")]
    Compacted {
        /// Which changes are missing.
        detail: String,
    },
    /// The client's credentials are missing or no longer good, or the user's roles do not allow the request.
    /// Nothing was changed. The call is not retried.
    #[error("{detail}; the request had no effect")]
    Denied {
        /// The address of the node that denied the request.
        endpoint: String,
        /// The node's message, which names the missing credential or permission.
        detail: String,
    },
    /// The endpoint is a node of a different cluster. Nothing was changed.
    #[error("{endpoint} belongs to another cluster ({detail}): check the endpoints and the cluster id")]
    WrongCluster {
        /// The endpoint's address.
        endpoint: String,
        /// A message that names the cluster ids.
        detail: String,
    },
    /// The endpoint is a node with another protocol version than this client. Nothing was changed.
    #[error("{endpoint} runs an incompatible version of Flotilla: {detail}")]
    Incompatible {
        /// The endpoint's address.
        endpoint: String,
        /// The node's message, which names both versions and the side to upgrade.
        detail: String,
    },
    /// The TLS handshake failed: only one side uses TLS, or a certificate was rejected. Nothing was changed.
    #[error("cannot connect to {endpoint}: {detail}")]
    Tls {
        /// The endpoint's address.
        endpoint: String,
        /// The cause and the next step.
        detail: String,
    },
    /// The endpoint is not a Flotilla node. Nothing was changed.
    #[error("{endpoint} is not a flotilla node ({detail}): check the address and port")]
    NotFlotilla {
        /// The endpoint's address.
        endpoint: String,
        /// The protocol error.
        detail: String,
    },
    /// The [`Environment`](crate::Environment) that the client runs in was shut down. Nothing was changed.
    #[error("the client was stopped")]
    Stopped,
}

fn describe_timeout(last_error: &str, no_quorum: bool) -> String {
    match no_quorum {
        true => format!(", because {last_error}"),
        false => format!(" ({last_error}): retry, or increase the timeout"),
    }
}

fn describe_unreachable(gid: Option<u64>, answering_endpoint: Option<&str>) -> String {
    let Some(gid) = gid else { return unreachable_advice(answering_endpoint) };
    let group = format!("group {gid} is on these nodes; start those that `flotilla status` shows as down");
    match answering_endpoint {
        Some(_) => format!("{group}. Note that {}", unreachable_advice(answering_endpoint)),
        None => format!("{group}, or repair the network"),
    }
}

/// Returns the next step for [`ClientError::Unreachable`].
pub(crate) fn unreachable_advice(answering_endpoint: Option<&str>) -> String {
    let Some(endpoint) = answering_endpoint else {
        return "check the endpoints and that the cluster is running (`flotilla up` starts a local one); an \
                endpoint must be a node's gRPC port (--listen), not its HTTP or peer port"
            .to_owned();
    };
    format!(
        "the endpoint {endpoint} answered, but the addresses that the nodes advertise did not. If \
         those nodes are running, allow the endpoint to relay calls to them (--relay auto, the default), or \
         set their --advertise to addresses that this client can reach"
    )
}

/// Formats an elapsed time for an error message: `40 ms` below one second, and otherwise `2.5 s`.
fn format_elapsed(elapsed: Duration) -> String {
    match elapsed.as_secs() {
        0 => format!("{} ms", elapsed.as_millis()),
        _ => format!("{:.1} s", elapsed.as_secs_f64()),
    }
}

/// The variant and code of a [`ClientError`], in a form that can be compared with `==`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// [`ClientError::Invalid`].
    Invalid,
    /// [`ClientError::Refused`].
    Refused(Code),
    /// [`ClientError::Admin`].
    Admin(AdminCode),
    /// [`ClientError::Unknown`].
    Unknown,
    /// [`ClientError::Timeout`].
    Timeout,
    /// [`ClientError::Unreachable`].
    Unreachable,
    /// [`ClientError::Conflict`].
    Conflict,
    /// [`ClientError::LockHeld`].
    LockHeld,
    /// [`ClientError::Compacted`].
    Compacted,
    /// [`ClientError::Denied`].
    Denied,
    /// [`ClientError::WrongCluster`].
    WrongCluster,
    /// [`ClientError::Incompatible`].
    Incompatible,
    /// [`ClientError::Tls`].
    Tls,
    /// [`ClientError::NotFlotilla`].
    NotFlotilla,
    /// [`ClientError::Stopped`].
    Stopped,
}

impl ClientError {
    /// Returns the error's variant and code, without its details.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) => ErrorKind::Invalid,
            Self::Refused { code, .. } => ErrorKind::Refused(*code),
            Self::Replaced { .. } => ErrorKind::Refused(Code::Fenced),
            Self::Admin { code, .. } => ErrorKind::Admin(*code),
            Self::Unknown { .. } => ErrorKind::Unknown,
            Self::Timeout { .. } => ErrorKind::Timeout,
            Self::Unreachable { .. } => ErrorKind::Unreachable,
            Self::Conflict { .. } => ErrorKind::Conflict,
            Self::LockHeld { .. } => ErrorKind::LockHeld,
            Self::Compacted { .. } => ErrorKind::Compacted,
            Self::Denied { .. } => ErrorKind::Denied,
            Self::WrongCluster { .. } => ErrorKind::WrongCluster,
            Self::Incompatible { .. } => ErrorKind::Incompatible,
            Self::NotFlotilla { .. } => ErrorKind::NotFlotilla,
            Self::Tls { .. } => ErrorKind::Tls,
            Self::Stopped => ErrorKind::Stopped,
        }
    }

    /// Returns whether the call had no effect and may succeed later, so that repeating it is both safe and
    /// useful.
    ///
    /// This is true for [`ClientError::Timeout`], [`ClientError::Unreachable`], [`ClientError::Conflict`],
    /// [`ClientError::LockHeld`] and a [`Code::ReadOnly`], [`Code::DiskFull`] or
    /// [`Code::IdempotencyKeysFull`] refusal.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Timeout { .. }
            | Self::Unreachable { .. }
            | Self::Conflict { .. }
            | Self::LockHeld { .. } => true,
            Self::Refused { code, .. } => {
                matches!(
                    code,
                    Code::ReadOnly | Code::DiskFull | Code::IdempotencyKeysFull | Code::KeyReserved
                )
            }
            _ => false,
        }
    }

    /// Returns whether the write may have been applied, or may still be applied, although the call failed.
    ///
    /// Repeating such a write may apply it twice; see [unknown outcomes](crate#unknown-outcomes). Errors of
    /// gets, scans, watches and queries are never indeterminate.
    pub fn is_indeterminate(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}
