//! The commands that restore a dump into an empty group: open, import batches of rows, then publish or
//! abandon.

use super::{Row, SideloadedRows};

/// Starts a restore. The group imports rows and serves no requests until the restore is published or
/// abandoned. Idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct OpenRestore {
    /// The restore id. Must not be 0.
    #[prost(fixed64, tag = "1")]
    pub restore: u64,
    /// The config at which all groups restore. The group refuses the command unless this is its current
    /// config and it has settled it.
    #[prost(uint64, tag = "2")]
    pub config: u64,
}

/// A batch of rows from one dump file, all of which belong to one shard of this group.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RestoreRows {
    /// The restore id.
    #[prost(fixed64, tag = "1")]
    pub restore: u64,
    /// The shard that imports the rows. It may differ from the dumped shard if the shard counts differ.
    #[prost(uint32, tag = "2")]
    pub shard: u32,
    /// The file's index in the dump's manifest.
    #[prost(uint32, tag = "3")]
    pub file: u32,
    /// The batch's number for this file and shard, from 0. Batches must arrive in order; duplicates are
    /// ignored.
    #[prost(uint64, tag = "4")]
    pub batch: u64,
    /// Whether this is the file's last batch for this shard.
    #[prost(bool, tag = "5")]
    pub last: bool,
    /// The rows in their stored encoding. Tombstones are allowed only in a [`StagedBatch`].
    #[prost(message, repeated, tag = "6")]
    pub rows: Vec<Row>,
    /// The write counter of the dumped shard.
    #[prost(uint64, tag = "7")]
    pub counter: u64,
    /// The replicated time of the dumped shard.
    #[prost(uint64, tag = "8")]
    pub time_ms: u64,
    /// The session floor of the dumped shard.
    #[prost(uint64, tag = "9")]
    pub floor_ms: u64,
    // Tag 10 was used by earlier development builds.
    /// Set in the Raft log if the rows were sideloaded as an SST. `rows` is then empty.
    #[prost(message, optional, tag = "11")]
    pub sideloaded: Option<SideloadedRows>,
    /// The used and expired write id timestamps of the dumped shard. Dumps have no offset.
    #[prost(message, optional, tag = "12")]
    pub clock: Option<super::ShardClock>,
}

/// A step of the restore of a continuous backup. Every step can be repeated.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FollowRestore {
    /// The restore id.
    #[prost(fixed64, tag = "1")]
    pub restore: u64,
    /// The config under which the current base is loaded, or 0 for the first base.
    #[prost(uint64, tag = "2")]
    pub reload_config: u64,
    /// The step. A missing one is refused as invalid.
    #[prost(oneof = "FollowStep", tags = "3, 4, 5, 6")]
    pub step: Option<FollowStep>,
}

/// The kinds of [`FollowRestore`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum FollowStep {
    /// Discards the rows of earlier bases. The restore stays open.
    #[prost(message, tag = "3")]
    Reload(()),
    /// Stores a batch without applying it.
    #[prost(message, tag = "4")]
    Stage(StagedBatch),
    /// Applies the next batch of this round, which the controller has committed. The reply's `version` is the
    /// number of batches that remain.
    #[prost(uint64, tag = "5")]
    Apply(u64),
    /// Adopts a config that only raises the cluster version. A restoring group fetches no configs itself.
    #[prost(message, tag = "6")]
    Finalize(flotilla_types::ShardConfig),
}

/// Changed rows for any shards of one group.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct StagedBatch {
    /// The round, from 1. Its first batch discards what an earlier round has left uncommitted.
    #[prost(uint64, tag = "1")]
    pub round: u64,
    /// The batch's number in this round and group, from 0.
    #[prost(uint64, tag = "2")]
    pub batch: u64,
    /// The changes, in order. Only the shard, the rows and the source shard's metadata are set.
    #[prost(message, repeated, tag = "3")]
    pub parts: Vec<RestoreRows>,
}

/// Returns the id that the [`RestoreRows`] of a base carry. It differs for each base of a restore, so that a
/// delayed batch of an earlier base is refused.
pub fn base_id(restore: u64, reload_config: u64) -> u64 {
    restore.wrapping_add(reload_config)
}

/// Completes a restore whose rows are all imported and verified. The group starts serving them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct PublishRestore {
    /// The restore id.
    #[prost(fixed64, tag = "1")]
    pub restore: u64,
    /// When the controller published the restore, as Unix milliseconds. New versions are derived from it.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// In a cutover, the leader's Unix time in milliseconds, at which a grace period begins. Otherwise 0.
    #[prost(uint64, tag = "3")]
    pub grace_from_ms: u64,
}

/// Aborts a restore. The group discards the imported rows and serves again, empty.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct AbandonRestore {
    /// The restore id.
    #[prost(fixed64, tag = "1")]
    pub restore: u64,
    /// A config that the controller created only for this purpose. It becomes the key prefix of the group's
    /// shards, which turns the imported rows under the old prefix into garbage.
    #[prost(uint64, tag = "2")]
    pub fresh_config: u64,
}

/// The state of a restore in one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreState {
    /// The restore is neither open nor published in this group.
    Unknown,
    /// The restore is open. The fields describe the queried file and shard.
    Open {
        /// The number of batches imported, or `u64::MAX` once the file is complete.
        batches: u64,
        /// Whether the last batch has been imported.
        complete: bool,
    },
    /// The restore is published.
    Published,
}
