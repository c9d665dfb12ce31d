//! The reply to an operation. A refusal is an ordinary reply with a code, never an error of the state
//! machine.

use bytes::Bytes;

/// The result of an operation, and what the client should do next.
///
/// `Ok`, `NoKey` and `CompareFailed` are *outcomes*: they are final, and a retry of the write gets the same
/// reply. After `Timeout`, `Unspecified` or a transport error the outcome is *unknown*: the write may have
/// been applied, or may still be. All other codes are *refusals*: this attempt wrote nothing. A refusal does
/// not show that an earlier attempt with an unknown outcome wrote nothing.
///
/// Always retry a write with the same `WriteId`, and with backoff.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum Code {
    /// Never sent. Treat it, and any unrecognized number, as an unknown outcome.
    Unspecified = 0,
    /// The operation succeeded.
    Ok = 1,
    /// The key of a get, a delete or an expire does not exist.
    NoKey = 2,
    /// A comparison failed. A compare-and-set wrote nothing, and a transaction applied its `else_ops`.
    CompareFailed = 3,
    /// This group does not serve the shard. Retry at the group in the hint, which during a move may differ
    /// from the shard's owner in the latest config. Refresh the config if there is no hint or the reply's
    /// `config` is newer than the client's.
    WrongGroup = 4,
    /// This node does not lead the group. Retry at the address in the hint, or at another replica if there is
    /// none.
    WrongLeader = 5,
    /// The group cannot serve the request yet, for example during a cutover or a restore. If the hint names
    /// another group, retry there. Otherwise retry after `retry_after_ms`.
    NotReady = 6,
    /// The request refers to a move, freeze or restore that has ended. Only calls between nodes get this
    /// code; a client should treat it like `WrongGroup`.
    OutDated = 7,
    /// The request timed out or was interrupted, and the outcome is unknown. Retry with the same `WriteId`.
    Timeout = 8,
    /// A cloud migration has frozen the group. Reads still work. If `retry_after_ms` is set, the freeze is
    /// meant to be short: retry after that time. Otherwise report the error.
    ReadOnly = 9,
    /// A key, value or transaction exceeds the limit that the message names. Do not retry.
    TooLarge = 10,
    /// The node has too many requests queued. Retry after `retry_after_ms`.
    Overloaded = 11,
    /// The write is too old to be deduplicated, or a later write of its lane has been applied. Do not retry
    /// with this id. If every earlier attempt was refused too, set the client's clock to `time_ms` and send
    /// the operation as a new write. Otherwise the outcome stays unknown.
    SessionExpired = 12,
    /// The request is malformed, and the message says how. Do not retry it unchanged. If `issued_at_ms` was
    /// too far in the future, `time_ms` holds the shard's time.
    Invalid = 13,
    /// The disk of one of the group's nodes is nearly full, and the write would add data. Reads and deletes
    /// still work. Report the error, or retry once space has been freed.
    DiskFull = 15,
    /// The shard has applied a different operation under this write id, and wrote nothing now. Do not retry
    /// with this id. It is a bug in the client, which must give each new write a higher `seq`.
    WriteIdReused = 14,
    /// The caller's roles do not allow the operation. Do not retry.
    PermissionDenied = 20,
    /// The value to increment is not a signed 64-bit integer in decimal. Do not retry.
    NotAnInteger = 16,
    /// The result of an increment would not fit in a signed 64-bit integer. Do not retry.
    Overflow = 17,
    /// The shard has applied a different operation under this idempotency key. Do not retry with this key.
    IdempotencyKeyReused = 18,
    /// The shard has no capacity for another idempotency key. Writes without one, and repeats of earlier
    /// writes, still work. Report the error, or retry after `retry_after_ms`.
    IdempotencyKeysFull = 19,
    /// A transaction has locked a key that the request needs. Only calls between nodes get this code: a
    /// client's request waits for the lock, and is refused with `Overloaded` at its deadline.
    KeyLocked = 21,
    /// The shard no longer has all events after a watcher's position. List the keys again.
    Compacted = 22,
}

/// The group or node at which to retry a request.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Hint {
    /// The group to retry at, or 0 if unknown.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The node that leads that group, or 0 if unknown.
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The client address of that node, as `host:port`. Empty if unknown, and in replies to internal calls.
    #[prost(string, tag = "3")]
    pub address: String,
}

/// The reply to one operation.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Reply {
    /// The result. Check it before using any other field.
    #[prost(enumeration = "Code", tag = "1")]
    pub code: i32,
    /// The value that a get read or an increment wrote. Absent for other operations and for a missing key.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
    /// The key's version after the operation. Each write to a shard increments the shard's write counter,
    /// which becomes the key's version. For a missing key and for a transaction, this is the counter itself.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The latest config in which this group owned the shard. If the group does not serve the shard, the
    /// latest config that it has processed for the shard. 0 if the request did not reach the shard.
    #[prost(uint64, tag = "4")]
    pub config: u64,
    /// The group that replied.
    #[prost(uint64, tag = "5")]
    pub gid: u64,
    /// For a transaction, the replies to the operations of the branch that ran, in order.
    #[prost(message, repeated, tag = "6")]
    pub results: Vec<Reply>,
    /// Where to retry. May be set with `WrongGroup`, `WrongLeader` and `NotReady`.
    #[prost(message, optional, tag = "7")]
    pub hint: Option<Hint>,
    /// A human-readable explanation. Empty for an outcome.
    #[prost(string, tag = "8")]
    pub message: String,
    /// The suggested delay before a retry in milliseconds, for `NotReady`, `Overloaded`, `ReadOnly` and
    /// `IdempotencyKeysFull`. 0 leaves it to the client.
    #[prost(uint64, tag = "9")]
    pub retry_after_ms: u64,
    /// The shard's replicated time as Unix milliseconds, or 0 if unknown. A client can correct its clock with
    /// the time in the reply to a write; the time in the reply to a get may be old. With `SessionExpired`, it
    /// is an `issued_at_ms` that the shard would accept.
    #[prost(uint64, tag = "10")]
    pub time_ms: u64,
    /// With `ReadOnly`, the id of the cloud migration that froze the group. Otherwise 0.
    #[prost(uint64, tag = "11")]
    pub migration: u64,
    /// The key's remaining TTL in milliseconds after a get, an increment or an expire. 0 if the key has none,
    /// and for other operations.
    #[prost(uint64, tag = "12")]
    pub ttl_ms: u64,
    /// Whether the operation created its key, which was missing or had expired.
    #[prost(bool, tag = "13")]
    pub created: bool,
    /// Whether the request failed on a replica that has no quorum. The node sets it, never the state machine.
    #[prost(bool, tag = "14")]
    pub no_quorum: bool,
    /// The Unix time in milliseconds at which the key expires, if `ttl_ms` is set, and otherwise 0. A put or
    /// an expire with this `expires_at_ms` gives a key exactly the same expiry time.
    #[prost(uint64, tag = "15")]
    pub expires_at_ms: u64,
    /// The length of the value in bytes after an append. 0 for other operations.
    #[prost(uint64, tag = "16")]
    pub length: u64,
}

impl Reply {
    /// Returns a successful reply with no other field set. `Reply::default()` is not a success.
    pub fn ok() -> Self {
        Self { code: Code::Ok.into(), ..Self::default() }
    }

    /// Returns a reply with only `code` and `message` set.
    pub fn refused(code: Code, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into(), ..Self::default() }
    }

    /// Returns whether the code is final: `Ok`, `NoKey` or `CompareFailed`.
    pub fn is_outcome(&self) -> bool {
        matches!(self.code(), Code::Ok | Code::NoKey | Code::CompareFailed)
    }
}
