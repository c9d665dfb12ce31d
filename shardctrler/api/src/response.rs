//! The response to a controller command.

/// The result of a command. Every code except `Ok` and `Unspecified` is a refusal: nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum Code {
    /// Never sent. Treat it, and any unrecognized number, as an unknown outcome: retry with the same request
    /// id.
    Unspecified = 0,
    /// The command succeeded, now or in an earlier attempt with the same request id.
    Ok = 1,
    /// A field is malformed or out of range. Do not retry the request unchanged.
    Invalid = 2,
    /// The named group, node, shard, lock or migration does not exist.
    NotFound = 3,
    /// The group or replica already exists, or another migration or restore is in progress.
    AlreadyExists = 4,
    /// The current state does not allow the command; for example, the last group cannot leave, or the lock is
    /// held. Resolve the cause that the message names, then retry with a new request id.
    Refused = 5,
    /// The request names another cluster. Check the endpoints and the node's data directory.
    WrongCluster = 6,
    /// The command would exceed the limit that the message names.
    TooMany = 7,
    /// A cloud migration or a restore has paused config changes, or the leader has no trusted time for a
    /// lock. This refusal is not cached, so retry later with the same request id.
    Paused = 8,
    /// The sender is no longer the migration's owner or the group's assigned worker, and must stop.
    Fenced = 9,
    /// The migration is in a terminal state and cannot change.
    Terminal = 10,
    /// The controller has answered a different request with this request id. Do not retry with this id.
    RequestIdReused = 15,
}

/// The response to a controller command.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Response {
    /// The result. Check it before using any other field.
    #[prost(enumeration = "Code", tag = "1")]
    pub code: i32,
    /// A human-readable explanation of a refusal. Empty on success.
    #[prost(string, tag = "2")]
    pub message: String,
    /// The number of the latest config after the command.
    #[prost(uint64, tag = "3")]
    pub config: u64,
    /// The registry's revision after the command.
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    /// For `Lock`, the fencing token, which increases with every acquisition. For a migration command, the
    /// owner epoch, assignment number or freeze id that it created. For a step of a restore, the restore's
    /// config. For `Access`, the revision of the access rules.
    #[prost(uint64, tag = "5")]
    pub token: u64,
    /// The lock's holder, if the lock was acquired or the request was refused because the lock is held.
    #[prost(string, tag = "6")]
    pub holder: String,
    /// The Unix time in milliseconds at which that holder's lease expires.
    #[prost(uint64, tag = "7")]
    pub expires_at_ms: u64,
    /// The id of the cloud migration that the command created or changed, or that blocks it. 0 if none.
    #[prost(uint64, tag = "8")]
    pub migration: u64,
    /// For a cancellation, the number of migrations cancelled. For a step of a restore, 1 if the restore is
    /// published (completed, with its data visible).
    #[prost(uint64, tag = "9")]
    pub count: u64,
}

impl Response {
    /// Returns a successful response with no other field set. `Response::default()` is not a success.
    pub fn ok() -> Self {
        Self { code: Code::Ok.into(), ..Self::default() }
    }
}
