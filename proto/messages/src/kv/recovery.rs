//! The commands by which a group takes part in a recovery from a lost quorum, and its report of the shard
//! copies that it holds.

use flotilla_types::ShardConfig;

/// One step of a recovery in one group. Every step is idempotent.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecoveryStep {
    /// The recovery id, which is also the number of the config that the recovery creates.
    #[prost(uint64, tag = "1")]
    pub recovery: u64,
    /// The leader's Unix time in milliseconds, or 0 if it does not trust its clock.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// The step. A missing kind is refused with `Invalid`.
    #[prost(oneof = "StepKind", tags = "3, 4, 5")]
    pub kind: Option<StepKind>,
}

/// The kinds of [`RecoveryStep`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum StepKind {
    /// Stops all shard moves, so that the group's copies stay as it reports them.
    #[prost(message, tag = "3")]
    Pause(Pause),
    /// Jumps to the recovery's config, keeping the copies that it assigns to this group.
    #[prost(message, tag = "4")]
    Reset(Reset),
    /// Starts serving the shards that were refilled from a backup.
    #[prost(message, tag = "5")]
    FinishRefill(FinishRefill),
}

/// Stops all shard moves of a group until it is reset.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Pause {
    /// Set only in the entry that is forced into a survivor's log. The group then also stops serving, because
    /// it may have forgotten that it gave a shard away.
    #[prost(bool, tag = "1")]
    pub lost_quorum: bool,
}

/// Replaces a group's view of shard ownership, and ends all of its moves.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Reset {
    /// The recovery's config. It assigns each shard to the group that holds its best copy.
    #[prost(message, optional, tag = "1")]
    pub config: Option<ShardConfig>,
    /// The shards that may have lost writes, in ascending order.
    #[prost(uint32, repeated, tag = "2")]
    pub damaged: Vec<u32>,
    /// The shards to empty and refill from a backup, in ascending order.
    #[prost(uint32, repeated, tag = "3")]
    pub refill: Vec<u32>,
    /// The value to which the write counters of damaged shards are raised.
    #[prost(uint64, tag = "4")]
    pub version_floor: u64,
}

/// Ends the refill of a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct FinishRefill {}

/// The shard copies that one group holds.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CopyReport {
    /// The group's latest config, or the id of the latest recovery that paused it if that is higher.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// Whether the group's log was forced and the group has not been reset since.
    #[prost(bool, tag = "2")]
    pub lost_quorum: bool,
    /// The copies, in shard order.
    #[prost(message, repeated, tag = "3")]
    pub copies: Vec<ShardCopy>,
    /// Whether a cutover has fenced the group.
    #[prost(bool, tag = "4")]
    pub fenced: bool,
    /// The group's cluster version.
    #[prost(uint32, tag = "5")]
    pub cluster_version: u32,
}

/// One group's copy of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ShardCopy {
    /// The shard number.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The config at which the group acquired the shard. Of two copies, the one acquired later is newer.
    #[prost(uint64, tag = "2")]
    pub acquired_config: u64,
    /// False while the group is still pulling the shard.
    #[prost(bool, tag = "3")]
    pub complete: bool,
    /// The target group if the copy is sealed, and otherwise 0.
    #[prost(uint64, tag = "4")]
    pub sealed_for: u64,
    /// The config of the move in progress, or 0 if there is none.
    #[prost(uint64, tag = "5")]
    pub move_config: u64,
    /// The number of keys.
    #[prost(uint64, tag = "6")]
    pub keys: u64,
    /// The write counter.
    #[prost(uint64, tag = "7")]
    pub counter: u64,
}
