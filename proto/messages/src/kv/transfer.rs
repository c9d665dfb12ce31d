//! The messages of a shard move (`GetShardsData`, `InsertShards`).
//!
//! The target pulls the shard from the source in chunks. The base phase copies the data rows and then the
//! session rows. The delta phase copies, in rounds, the rows that the source's change log names. When little
//! remains, the source seals the shard, and the target serves it once it has the final chunk.

use bytes::Bytes;

use super::TransferCursor;

/// The kind of a [`Row`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RowKind {
    /// A client's key and its value.
    Data = 0,
    /// The session of one client lane, or the record of one idempotency key: a write and the reply to it.
    Session = 1,
}

/// One row of a chunk or of a restore batch.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Row {
    /// Whether the row holds data or a session.
    #[prost(enumeration = "RowKind", tag = "1")]
    pub kind: i32,
    /// The key, without the shard's key prefix.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The value in its stored encoding. `None` is a tombstone: the key no longer exists at the source.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub value: Option<Bytes>,
}

/// A summary of the data rows that were sideloaded as an SST (see
/// [`flotilla_types::state_machine::Sideloaded`]). `apply` cannot read the SST, so it updates the shard's
/// statistics and expiry index from this summary.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SideloadedRows {
    /// The config at which the group acquired the shard. It is part of the prefix of the SST's keys.
    #[prost(uint64, tag = "1")]
    pub acquired_config: u64,
    /// The number of rows.
    #[prost(uint64, tag = "2")]
    pub keys: u64,
    /// The total size of their keys and values.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Their size in a chunk, including encoding overhead. It counts towards the move's progress.
    #[prost(uint64, tag = "4")]
    pub chunk_bytes: u64,
    /// The keys that have a TTL.
    #[prost(message, repeated, tag = "5")]
    pub expiring: Vec<ExpiringKey>,
    /// The keys among the rows, indexed by database.
    #[prost(message, repeated, tag = "6")]
    pub databases: Vec<super::KeyCount>,
}

/// A key with a TTL.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ExpiringKey {
    /// The client's key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The expiry time, in milliseconds of the shard's replicated time.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
}

/// The shard's metadata at the seal. Only the final chunk carries it.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FinalShardState {
    /// The shard's write counter.
    #[prost(uint64, tag = "1")]
    pub counter: u64,
    /// The shard's replicated time.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// The shard's session floor: sessions issued at or before this time have expired.
    #[prost(uint64, tag = "3")]
    pub floor_ms: u64,
    /// How the time and the floor relate to Unix time.
    #[prost(message, optional, tag = "4")]
    pub clock: Option<super::ShardClock>,
    /// The last prepare number that the shard has used.
    #[prost(uint64, tag = "10")]
    pub prepares: u64,
    /// The shard's transaction epoch.
    #[prost(uint64, tag = "11")]
    pub txn_epoch: u64,
    /// An upper bound on the versions of the rows that were deleted or have expired, except for `removals`.
    #[prost(uint64, tag = "12")]
    pub removed: u64,
    /// The removed rows with the highest versions.
    #[prost(message, repeated, tag = "15")]
    pub removals: Vec<Removal>,
    /// The highest version of the shard's [key sets](super::KeySet).
    #[prost(uint64, tag = "16")]
    pub key_set_version: u64,
    /// The prefixes that have key set versions of their own.
    #[prost(message, repeated, tag = "17")]
    pub tracked_prefixes: Vec<super::TrackedPrefix>,
    /// The shard's intents.
    #[prost(message, repeated, tag = "13")]
    pub intents: Vec<super::txn::Intent>,
    /// The shard's decisions.
    #[prost(message, repeated, tag = "14")]
    pub decisions: Vec<super::txn::Decision>,
    /// The shard's change feed, if it has one.
    #[prost(message, optional, tag = "20")]
    pub feed: Option<super::feed::FeedState>,
}

/// A row that was deleted, or removed after its expiry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Removal {
    /// The hash of its key.
    #[prost(fixed32, tag = "1")]
    pub key_hash: u32,
    /// Its version.
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

/// One chunk of a moving shard. It has a row or an event, unless the copy has caught up with the source.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Chunk {
    /// The shard that moves.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The config that assigned the shard to the target.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// The start of this chunk. The target installs the chunk only if this equals its own cursor.
    #[prost(message, optional, tag = "3")]
    pub cursor: Option<TransferCursor>,
    /// The start of the next chunk.
    #[prost(message, optional, tag = "4")]
    pub next: Option<TransferCursor>,
    /// The rows to write or delete.
    #[prost(message, repeated, tag = "5")]
    pub rows: Vec<Row>,
    /// Set only in the final chunk of the move.
    #[prost(message, optional, boxed, tag = "6")]
    pub last: Option<Box<FinalShardState>>,
    /// The source's estimate of the bytes that remain after this chunk. The target uses it to report progress
    /// and to decide when to request the seal.
    #[prost(uint64, tag = "7")]
    pub remaining_bytes: u64,
    /// Set in the Raft log if the rows were sideloaded as an SST. `rows` is then empty.
    #[prost(message, optional, tag = "8")]
    pub sideloaded: Option<SideloadedRows>,
    /// In the delta phase, consecutive events of the shard's change feed.
    #[prost(message, repeated, tag = "20")]
    pub events: Vec<super::feed::Event>,
}

impl Chunk {
    /// Returns whether the source had sealed the shard when it built this chunk.
    pub fn is_sealed(&self) -> bool {
        self.last.is_some() || self.next.as_ref().is_some_and(|next| next.rounds == ROUNDS_SEALED)
    }
}

/// The value of [`TransferCursor::rounds`] after the seal. It exceeds every limit on the number of rounds.
pub const ROUNDS_SEALED: u32 = u32::MAX;

/// The source's result for a `GetShardsData` request.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "short-lived, and usually a chunk")]
pub enum TransferReply {
    /// The next chunk.
    Chunk(Chunk),
    /// This replica has not reached the move's config or the target's cursor yet. The target should retry.
    NotReady,
    /// The move has ended at the source. If the target is still pulling, the move was rolled back before the
    /// seal.
    OutDated,
    /// The request asked for the seal. The source's leader must commit a `Seal` and repeat the query.
    NeedsSeal,
}
