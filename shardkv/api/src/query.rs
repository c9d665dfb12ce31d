//! The reads of a shard group, which do not go through the Raft log.

use bytes::Bytes;
use flotilla_types::{ConfigNum, ShardId};

use super::command::Write;
use super::restore::RestoreState;
use super::{FreezeProof, GroupStatus, Reply, TransferCursor, TransferReply};

/// A read of a shard group's state machine.
#[derive(Clone, PartialEq, Debug)]
pub enum Query {
    /// Reads one key.
    Get {
        /// The key's shard.
        shard: ShardId,
        /// The key to read.
        key: Bytes,
        /// The leader's Unix time in milliseconds, or 0 for a stale read. If the key has expired by this time
        /// but not by the shard's replicated time, the result is [`QueryResult::NeedsTick`].
        now_ms: u64,
    },
    /// Reads a page of the keys of several shards, in ascending order.
    Scan {
        /// The keys to read.
        scan: ScanQuery,
        /// The leader's Unix time in milliseconds, as in [`Query::Get`].
        now_ms: u64,
    },
    /// Reads the next chunk at the source of a move, for `GetShardsData`.
    Transfer {
        /// The shard that moves.
        shard: ShardId,
        /// The config that assigned the shard to the target.
        config: ConfigNum,
        /// The target's cursor, or `None` for the first chunk.
        cursor: Option<TransferCursor>,
        /// Whether the target wants the final chunk, which requires the seal.
        seal: bool,
        /// The maximum size of the chunk. A single larger row still forms a chunk.
        bytes_max: usize,
    },
    /// Checks whether a freeze would refuse this write, so that the leader need not propose it.
    PrecheckWrite(Write),
    /// Reads the proof of the freeze with this id.
    Freeze(u64),
    /// Reads how much of one dump file a shard has imported.
    Restore {
        /// The restore id.
        restore: u64,
        /// The file's index in the dump's manifest.
        file: u32,
        /// The shard of this group that imports rows from the file.
        shard: ShardId,
    },
    /// Reads the status of the group and its shards.
    Status,
    /// Computes a digest of all live rows.
    Digest,
}

/// The parameters of [`Query::Scan`].
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ScanQuery {
    /// The shards to scan, in ascending order. The scan is refused unless the group serves the first one.
    pub shards: Vec<ShardId>,
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound. Empty means unbounded.
    pub end: Bytes,
    /// The maximum number of rows, capped at `SCAN_ROWS_MAX`. 0 means that cap.
    pub rows_max: usize,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to read a shard even if it is sealed. Only a stale scan may.
    pub include_sealed: bool,
}

/// The result of a [`Query`].
#[derive(Clone, PartialEq, Debug)]
pub enum QueryResult {
    /// The result of `Get`, or the refusal of `Scan` or `PrecheckWrite`.
    Reply(Reply),
    /// The read would be the first to observe a key's expiry. The leader must commit a `Tick` for each of
    /// these shards and repeat the query, so that all later reads observe the expiry too.
    NeedsTick(Vec<ShardId>),
    /// The result of `Scan`.
    Page(ScanPage),
    /// The result of `Transfer`.
    Transfer(TransferReply),
    /// The result of `PrecheckWrite` if the write should be proposed.
    NoRefusal,
    /// The result of `Freeze`. `None` means that the freeze is not active.
    Freeze(Option<FreezeProof>),
    /// The result of `Restore`.
    Restore(RestoreState),
    /// The result of `Status`.
    Status(GroupStatus),
    /// The result of `Digest`. Replicas at the same applied index have the same digest.
    Digest(u64),
}

/// A page of a scan.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ScanPage {
    /// The rows, in ascending key order.
    pub rows: Vec<ScanRow>,
    /// The first key of the next page, or `None` if the scan of the shards that this page covers is complete.
    pub next: Option<Bytes>,
    /// The requested shards that this page does not cover, in ascending order.
    pub omitted_shards: Vec<ShardId>,
    /// The latest config in which this group owned the first shard.
    pub config: u64,
    /// The first shard's write counter.
    pub version: u64,
}

/// One key returned by a scan.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ScanRow {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The value. Empty if the request set `keys_only`.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The key's version.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// When the key expires, in milliseconds since the Unix epoch. 0 means never.
    #[prost(uint64, tag = "4")]
    pub expires_at_ms: u64,
    /// The size of the value if the node left it out at the client's request. Otherwise 0.
    #[prost(uint64, tag = "5")]
    pub omitted_bytes: u64,
    /// The latest config in which the group owned the key's shard.
    #[prost(uint64, tag = "6")]
    pub config: u64,
}
