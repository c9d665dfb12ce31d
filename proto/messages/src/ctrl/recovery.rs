//! The record of a recovery from a lost quorum, and the commands that advance it.

use flotilla_types::ShardConfig;

use super::Registry;
pub use super::generated::recovered_group::RecoveryAction;
pub use super::generated::recovery::RecoveryPhase;
pub use super::generated::{RecoveredGroup, Recovery, RefillSource, ShardLosses};

impl ShardLosses {
    /// Returns the shards without a complete copy, in ascending order.
    pub fn incomplete(&self) -> Vec<u32> {
        let mut shards = [&self.partial[..], &self.missing].concat();
        shards.sort_unstable();
        shards
    }

    /// Returns all listed shards, in ascending order.
    pub fn all(&self) -> Vec<u32> {
        let mut shards = [&self.stale[..], &self.partial, &self.missing].concat();
        shards.sort_unstable();
        shards
    }
}

impl Recovery {
    /// Returns the recovery's entry for one incarnation of a group.
    pub fn group(&self, gid: u64, incarnation: u64) -> Option<&RecoveredGroup> {
        self.groups.iter().find(|group| (group.gid, group.incarnation) == (gid, incarnation))
    }

    /// Returns the shards that are refilled from the backup, in ascending order.
    pub fn refilled_shards(&self) -> Vec<u32> {
        let losses = self.losses.as_ref().filter(|_| self.refill.is_some());
        losses.map(ShardLosses::incomplete).unwrap_or_default()
    }
}

impl Registry {
    /// Returns the recovery that is in progress, if any.
    pub fn active_recovery(&self) -> Option<&Recovery> {
        self.recoveries.last().filter(|recovery| recovery.phase() < RecoveryPhase::Done)
    }

    /// Returns the recovery in progress if some shard may still be unavailable. Configs cannot change then.
    pub fn blocking_recovery(&self) -> Option<&Recovery> {
        self.active_recovery().filter(|recovery| recovery.phase() < RecoveryPhase::Replicating)
    }
}

/// A command that begins or advances a recovery. Every step is idempotent.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Recover {
    /// The step. A missing step is refused with `Invalid`.
    #[prost(oneof = "Step", tags = "1, 2, 3")]
    pub step: Option<Step>,
}

/// The steps of [`Recover`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Step {
    /// Records a confirmed plan, removes the lost nodes and changes the groups' replicas.
    #[prost(message, tag = "1")]
    Begin(Box<Begin>),
    /// Assigns the shards, once all groups have reported their copies.
    #[prost(message, tag = "2")]
    Assign(Assign),
    /// Ends one of the later phases.
    #[prost(message, tag = "3")]
    Advance(Advance),
}

/// Begins a recovery, replacing an unfinished one.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Begin {
    /// The planned recovery.
    #[prost(message, optional, tag = "1")]
    pub recovery: Option<Recovery>,
    /// The registry revision that the plan is based on. Without `registry`, it must still be the current one.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// If the controller lost its quorum, the newest registry that a surviving node knows. It replaces the
    /// controller's own, which may be older.
    #[prost(message, optional, tag = "3")]
    pub registry: Option<Registry>,
    /// The newest config that a surviving node knows. Set together with `registry`.
    #[prost(message, optional, tag = "4")]
    pub config: Option<ShardConfig>,
    /// With `registry`, the newest access rules that a surviving node has applied. They replace the
    /// controller's own.
    #[prost(message, optional, tag = "5")]
    pub access: Option<super::AccessRules>,
    /// With `registry`, whether a cutover has fenced any surviving group.
    #[prost(bool, tag = "6")]
    pub fenced: bool,
}

/// Creates the recovery's config from the groups' reports.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Assign {
    /// The recovery id.
    #[prost(uint64, tag = "1")]
    pub recovery: u64,
    /// For each shard, the group that holds its best copy, or 0 if there is no copy.
    #[prost(uint64, repeated, tag = "2")]
    pub holders: Vec<u64>,
    /// The shards that may have lost writes.
    #[prost(message, optional, tag = "3")]
    pub losses: Option<ShardLosses>,
    /// The highest write counter of any copy.
    #[prost(uint64, tag = "4")]
    pub counter_max: u64,
    /// The highest cluster version of any group. The controller may have lost the `Finalize` that set it.
    #[prost(uint32, tag = "5")]
    pub cluster_version: u32,
}

/// Moves a recovery on to its next phase.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Advance {
    /// The recovery id.
    #[prost(uint64, tag = "1")]
    pub recovery: u64,
    /// The phase that has ended: `Resetting`, `Refilling` or `Replicating`.
    #[prost(enumeration = "RecoveryPhase", tag = "2")]
    pub from: i32,
}
