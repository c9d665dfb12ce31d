//! The commands, queries and replies of a shard group.
//!
//! The crate holds message types only, so that `flotilla-proto` and the client can use them without compiling
//! the state machine (`flotilla-shardkv`).
//!
//! * A client sends an [`Op`] and receives a [`Reply`], whose [`Code`] says whether and where to retry.
//!   Writes carry a [`WriteId`], which makes retries safe.
//! * A [`Command`] goes through the Raft log, and a [`Query`] does not.
//! * A [`Txn`] may span shards. [`txn`] holds the messages of its two-phase commit.
//! * [`feed`] holds the messages of the change feeds, which watchers read.
//! * A shard moves from its *source* group to its *target* group in [`Chunk`]s.
//! * [`freeze`] and [`restore`] hold the commands for dumping a cluster and for restoring a dump.
//!
//! Messages that derive `prost::Message` are stored in the Raft log or sent on the wire, so a tag must never
//! change its meaning. Those on the wire are declared again in `proto/proto/kv.proto`, and a test keeps the
//! two equal.

mod clock;
pub mod command;
pub mod feed;
pub mod freeze;
mod idempotency;
pub mod op;
mod query;
pub mod recovery;
mod reply;
pub mod restore;
mod status;
mod transfer;
pub mod txn;

pub use clock::{ResetClock, ShardClock, TimeRange};
pub use command::{Command, Response};
pub use freeze::FreezeProof;
pub use idempotency::{IDEMPOTENCY_CALL_MAX, IDEMPOTENCY_KEY_BYTES_MAX, IDEMPOTENCY_WINDOW, IdempotencyKey};
pub use op::{Append, CompareAndSet, Delete, Expire, Get, Increment, Op, Put};
pub use query::{LockMode, Query, QueryResult, ScanPage, ScanQuery, ScanRow};
pub use reply::{Code, Hint, Reply};
pub use status::{GroupStatus, IntentStatus, MoveStatus, ShardPhase, ShardStatus};
pub use transfer::ROUNDS_SEALED;
pub use transfer::{
    Chunk, ExpiringKey, FinalShardState, Row, RowKind, SideloadedRows, TransferCursor, TransferPhase,
    TransferReply,
};
pub use txn::{Compare, Txn};

/// Identifies a write, so that the cluster applies it at most once however often the client retries.
///
/// For each `(client, lane)`, a shard stores a *session*: the `seq` and the reply of the last write. A write
/// with a higher `seq` is applied, one with the same `seq` gets the stored reply, and one with a lower `seq`
/// is refused with `SessionExpired`. The same `seq` with another operation is refused with `WriteIdReused`.
/// Sessions move with their shard. A client must keep these rules:
///
/// 1. Send exactly the same id and operation on every retry of a write, also to another node or group.
/// 2. Have at most one write in flight per lane. Use more lanes for concurrent writes.
/// 3. Give each new write a higher `seq` than the lane's previous one, whatever that write's outcome was.
/// 4. Use each lane for one shard only. A restore into fewer shards merges their sessions.
///
/// A shard keeps a session for an hour after `issued_at_ms`, or less if it has more than 100,000 sessions. It
/// refuses with `SessionExpired` any write that is old enough for its session to have been dropped.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct WriteId {
    /// The client id: 64 random bits. Generate a new one whenever the client starts.
    #[prost(fixed64, tag = "1")]
    pub client: u64,
    /// The lane: one of the client's independent sequences of writes. Any number; reuse lanes to keep
    /// sessions few.
    #[prost(uint32, tag = "2")]
    pub lane: u32,
    /// The sequence number within the lane, from 1. Gaps are allowed.
    #[prost(uint64, tag = "3")]
    pub seq: u64,
    /// The Unix time in milliseconds of the first attempt. It is refused with `Invalid` if it is 0 or more
    /// than 60 s ahead of the shard's time. Correct the client's clock with `Reply.time_ms`.
    #[prost(uint64, tag = "4")]
    pub issued_at_ms: u64,
}
