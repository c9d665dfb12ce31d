//! The status of a group and its shards, for `GetStatus`.

use super::FreezeProof;

/// The state of a shard in one group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum ShardPhase {
    /// The group does not hold the shard.
    Absent = 0,
    /// The group is the target of a move and is copying the shard. It does not serve the shard yet.
    Pulling = 1,
    /// The group has the whole shard and serves it. The source has not yet confirmed that it deleted its
    /// copy.
    Gcing = 2,
    /// The group serves the shard, and no move is in progress.
    Serving = 3,
    /// The group is the source of a move. It serves the shard until the seal.
    BePulling = 4,
    /// The group is the source of a move and has sealed the shard. It no longer serves the shard.
    Sealed = 5,
}

/// The status of one shard in one group.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ShardStatus {
    /// The shard number.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The shard's state in this group.
    #[prost(enumeration = "ShardPhase", tag = "2")]
    pub phase: i32,
    /// The latest config that the group has processed for this shard.
    #[prost(uint64, tag = "3")]
    pub config: u64,
    /// The number of keys that the group holds for this shard.
    #[prost(uint64, tag = "4")]
    pub keys: u64,
    /// The total size of those keys and their values.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// The number of client sessions.
    #[prost(uint64, tag = "6")]
    pub sessions: u64,
    /// The shard's write counter.
    #[prost(uint64, tag = "7")]
    pub version: u64,
    /// The progress of the shard's move. Absent if it is not moving.
    #[prost(message, optional, tag = "8")]
    pub moving: Option<MoveStatus>,
    /// The shard's replicated time as Unix milliseconds, or 0 if it has none here. It is paused while the
    /// shard is idle. If it is ahead of the clocks, the shard needs `ResetClock`.
    #[prost(uint64, tag = "15")]
    pub time_ms: u64,
    /// An `issued_at_ms` that the shard accepts, or 0 if it has no time here. It is ahead of `time_ms` while
    /// the shard refuses current timestamps.
    #[prost(uint64, tag = "16")]
    pub id_time_ms: u64,
    /// The number of prepared transactions that hold locks in the shard.
    #[prost(uint64, tag = "17")]
    pub intents: u64,
    /// The oldest of them.
    #[prost(message, optional, tag = "18")]
    pub oldest_intent: Option<IntentStatus>,
    /// The number of committed transactions with this primary shard that a participant has yet to confirm.
    #[prost(uint64, tag = "19")]
    pub decisions: u64,
    /// The number of versions whose events the change feed retains. Absent if the shard has no feed.
    #[prost(uint64, optional, tag = "20")]
    pub feed_events: Option<u64>,
}

/// A prepared transaction that holds locks in a shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct IntentStatus {
    /// The shard that decides whether the transaction commits.
    #[prost(uint32, tag = "1")]
    pub primary: u32,
    /// The leader's Unix time in milliseconds when the locks were taken, or 0 if it did not trust its clock.
    #[prost(uint64, tag = "2")]
    pub prepared_at_ms: u64,
    /// The number of keys that it has locked in this shard.
    #[prost(uint64, tag = "3")]
    pub keys: u64,
}

/// The progress of a move, according to one group's replicated state.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct MoveStatus {
    /// The gid of the other group in the move.
    #[prost(uint64, tag = "1")]
    pub peer: u64,
    /// The config that assigned the shard to the target.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// The bytes installed so far. Set only at the target.
    #[prost(uint64, tag = "3")]
    pub bytes_done: u64,
    /// The source's latest estimate of the bytes left to copy. Set only at the target.
    #[prost(uint64, tag = "4")]
    pub bytes_remaining: u64,
    /// The current step: `rows`, `sessions`, `delta` or `deleting` at the target; `copying` or `sealed` at
    /// the source.
    #[prost(string, tag = "5")]
    pub step: String,
}

/// The status of a shard group's state machine.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct GroupStatus {
    /// The latest config that the group has applied.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// The latest settled config: all of the group's moves up to it have finished, including the deletions at
    /// their sources.
    #[prost(uint64, tag = "2")]
    pub settled: u64,
    /// The shards that the group holds, including those that are moving in or out.
    #[prost(message, repeated, tag = "3")]
    pub shards: Vec<ShardStatus>,
    /// The number of moves into this group whose source has not yet confirmed the deletion.
    #[prost(uint64, tag = "4")]
    pub pending_source_gcs: u64,
    /// The active freezes. The group is read-only while there is one.
    #[prost(message, repeated, tag = "5")]
    pub freezes: Vec<FreezeProof>,
}
