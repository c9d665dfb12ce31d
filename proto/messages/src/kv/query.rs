//! The reads of a shard group, which do not go through the Raft log.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::limits::{SCAN_ROWS_MAX, STREAMED_SCAN_RANGE_BYTES_MAX, STREAMED_SCAN_SHARDS_MAX};
use flotilla_types::{ConfigNum, ShardId};

use super::command::Write;
use super::feed::{ChangesQuery, ShardChanges};
use super::restore::RestoreState;
use super::txn::{LockConflict, ReadVote, Txn};
use super::{
    FreezeProof, GroupStatus, Reply, ScanRequest, ScanRow, ScanSummary, ScanValidation, TransferCursor,
    TransferReply,
};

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
        /// How to treat an exclusive lock on the key.
        locks: LockMode,
    },
    /// Runs a request that changes nothing in an etcd keyspace. The result is a [`QueryResult::Reply`]: a
    /// refusal, or `Ok` with the encoded response as its value and the header's version as its version.
    Keyspace {
        /// The keyspace's shard.
        shard: ShardId,
        /// The key of the keyspace's header.
        key: Bytes,
        /// An encoded `flotilla.etcd.v1.Request`.
        request: Bytes,
        /// The leader's Unix time in milliseconds, or 0. Only a lease's remaining TTL depends on it.
        now_ms: u64,
    },
    /// Reads a page of the keys of several shards, in ascending order.
    Scan {
        /// The keys to read.
        scan: ScanQuery,
        /// The leader's Unix time in milliseconds, as in [`Query::Get`].
        now_ms: u64,
    },
    /// Evaluates one group's part of a transaction that writes nothing, without taking locks.
    ReadTxn {
        /// The comparisons and gets, on keys of any shards of the group.
        part: Txn,
        /// The leader's Unix time in milliseconds, as in [`Query::Get`].
        now_ms: u64,
    },
    /// Reads several keys at one instant, unless that takes a [`Query::ReadTxn`], which costs more.
    Gets {
        /// The gets, on keys of any shards of the group.
        gets: Arc<[super::Get]>,
        /// The leader's Unix time in milliseconds, as in [`Query::Get`].
        now_ms: u64,
        /// The maximum size of all values.
        bytes_max: usize,
    },
    /// Reads events from the change feeds of several shards.
    Changes(ChangesQuery),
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
    /// Begins an attempt of a transaction across groups, at its primary. The write has no `commit` yet.
    BeginTxn(Write),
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

/// How a read treats a key that a transaction has locked exclusively.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LockMode {
    /// The result is [`QueryResult::Locked`], because the transaction may have been acknowledged already.
    #[default]
    Wait,
    /// Like `Wait`, but only for an intent with at most this prepare number. A later intent was prepared
    /// after the read began, so the read may precede it. A read therefore waits at most once.
    WaitUpTo(u64),
    /// The read returns the stored row. Only a stale read may do so.
    Ignore,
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
    /// If not empty, the page has the [`ScanPage::key_sets`] of these prefixes instead of rows. They must
    /// ascend, none may start with another, and the range must be unbounded.
    pub key_set_prefixes: Vec<Bytes>,
    /// How to treat exclusive locks. A page ends before a locked key, so it waits only for a lock on `start`.
    pub locks: LockMode,
    /// If present, the page has a [`ScanPage::summary`].
    pub validation: Option<ScanValidation>,
    /// With `validation`, a prefix of all keys of the range. It must be the same for all pages of a scan.
    pub covering_prefix: Bytes,
    /// If present, the shards are read one after another instead of being merged, and the first one from this
    /// key on. The page then omits no shards, but has a [`ScanPage::next_shard`].
    pub by_shard_from: Option<Bytes>,
}

impl ScanQuery {
    /// Returns the number of rows at which the page ends.
    pub fn rows_limit(&self) -> usize {
        if self.rows_max == 0 { SCAN_ROWS_MAX } else { self.rows_max.min(SCAN_ROWS_MAX) }
    }
}

/// The result of a [`Query`].
#[derive(Clone, PartialEq, Debug)]
pub enum QueryResult {
    /// The result of `Get`, the stored reply that `BeginTxn` found, or the refusal of any read or write.
    Reply(Reply),
    /// The read would be the first to observe a key's expiry. The leader must commit a `Tick` for each of
    /// these shards and repeat the query, so that all later reads observe the expiry too.
    NeedsTick(Vec<ShardId>),
    /// Like `NeedsTick`, but the key is held. The leader must end the hold and repeat the query.
    Held {
        /// The key that is due.
        key: Bytes,
        /// The holder of its oldest hold.
        holder: u64,
    },
    /// The read must wait until this intent has finished, and then be repeated.
    Locked(LockConflict),
    /// The result of `BeginTxn` if an attempt is needed: the primary's transaction epoch.
    TxnEpoch(u64),
    /// The result of `ReadTxn`, with one element for each shard in ascending order.
    ReadTxn(Vec<ReadVote>),
    /// The result of `Gets`: the reply to a transaction of them, or `None` if they need a `ReadTxn`.
    Gets(Option<Reply>),
    /// The result of `Changes`, with one element for each requested shard.
    Changes(Vec<ShardChanges>),
    /// The result of `Scan`.
    Page(ScanPage),
    /// The result of `Transfer`.
    Transfer(TransferReply),
    /// The result of `PrecheckWrite` if the write should be proposed.
    NoRefusal,
    /// The result of `Freeze`. `None` means that the freeze is not active, or that the group has intents.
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
    /// The rows, in ascending order of keys, or of shards and then keys.
    pub rows: Vec<ScanRow>,
    /// The first key of the next page, or `None` if the scan of the shards that this page covers is complete.
    pub next: Option<Bytes>,
    /// The requested shards that this page does not cover, in ascending order.
    pub omitted_shards: Vec<ShardId>,
    /// In a scan by shard, the first shard that has not been read to its end. `next` is a key in it.
    pub next_shard: Option<ShardId>,
    /// The shards that the page covers and that are not empty, in ascending order.
    pub read_shards: Vec<ShardId>,
    /// If requested, the key set of each shard that this page covers.
    pub key_sets: Vec<super::KeySet>,
    /// Bit N is set if one of those shards has keys in database N.
    pub databases: u32,
    /// The latest config in which this group owned the first shard.
    pub config: u64,
    /// The first shard's write counter.
    pub version: u64,
    /// If requested, the state in which the page found its range.
    pub summary: Option<ScanSummary>,
}

impl ScanRequest {
    /// Returns whether a command stream accepts this request, which must be about as small as a get.
    pub fn fits_command_stream(&self) -> bool {
        let range_bytes = self.prefix.len() + self.start.len() + self.end.len() + self.cursor.len();
        range_bytes <= STREAMED_SCAN_RANGE_BYTES_MAX
            && self.shards.len() <= STREAMED_SCAN_SHARDS_MAX
            && self.shard_bits.is_empty()
            && self.key_set_prefixes.is_empty()
    }

    /// Moves all shards but the first to `shard_bits`. They must ascend.
    pub fn pack_shards(&mut self) {
        let Some(last) = self.shards.last() else { return };
        let mut bits = vec![0_u8; *last as usize / 8 + 1];
        self.shards.drain(1..).for_each(|shard| bits[shard as usize / 8] |= 1 << (shard % 8));
        self.shard_bits = bits.into();
    }

    /// Returns the shards in `shards` and in `shard_bits`.
    pub fn all_shards(&self) -> Vec<ShardId> {
        let mut shards = Vec::with_capacity(self.shards.len() + 8 * self.shard_bits.len());
        shards.extend(self.shards.iter().copied().map(ShardId));
        for (first, byte) in (0_u32..).step_by(8).zip(&self.shard_bits[..]) {
            shards.extend((0..8).filter(|bit| byte & (1 << bit) != 0).map(|bit| ShardId(first + bit)));
        }
        shards
    }
}
