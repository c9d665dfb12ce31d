//! The record of a recovery from a lost quorum, and the commands that advance it.

use flotilla_types::ShardConfig;

use super::{Registry, Replica};

/// The phase of a recovery. The phases follow each other in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RecoveryPhase {
    /// Survivors take over their groups, and all groups stop their shard moves.
    Pausing = 0,
    /// Every shard has an owner again, and the groups are adopting that config.
    Resetting = 1,
    /// Shards without a complete copy are being loaded from a backup.
    Refilling = 2,
    /// All shards are served. The groups are getting back their former number of replicas.
    Replicating = 3,
    /// The recovery is complete.
    Done = 4,
    /// A later recovery took over before this one was complete.
    Replaced = 5,
}

/// What a recovery does with a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RecoveryAction {
    /// The group has a quorum. Its lost replicas are replaced by ordinary membership changes.
    Keep = 0,
    /// The group has lost its quorum. The survivor becomes its only voter.
    Force = 1,
    /// The group has no survivor. It is torn down, and other groups get its shards.
    Abandon = 2,
}

/// One group's part in a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct RecoveredGroup {
    /// The group id. 0 is the controller.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The group's incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// What the recovery does with the group.
    #[prost(enumeration = "RecoveryAction", tag = "3")]
    pub action: i32,
    /// With `Force`, the replica that becomes the only voter.
    #[prost(message, optional, tag = "4")]
    pub survivor: Option<Replica>,
    /// The number of replicas that the group had, and is to have again.
    #[prost(uint32, tag = "5")]
    pub replicas_wanted: u32,
}

/// The shards that may have lost acknowledged writes, each list in ascending order.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct ShardLosses {
    /// The shards whose best copy is complete but may lack the latest writes.
    #[prost(uint32, repeated, tag = "1")]
    pub stale: Vec<u32>,
    /// The shards of which only the incomplete copy of an interrupted move is left.
    #[prost(uint32, repeated, tag = "2")]
    pub partial: Vec<u32>,
    /// The shards of which no copy is left.
    #[prost(uint32, repeated, tag = "3")]
    pub missing: Vec<u32>,
}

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

/// The backup from which a recovery refills the shards that have no complete copy.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct RefillSource {
    /// The URL of the backup.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The name of a file in the nodes' `backup_credentials_dir`. If empty, they use their environment.
    #[prost(string, tag = "2")]
    pub credentials: String,
    /// The backup's id in a migration store. Empty otherwise.
    #[prost(string, tag = "3")]
    pub external_id: String,
}

/// The permanent record of one recovery.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Recovery {
    /// The recovery id, which is also the number of the config that the recovery creates. It exceeds every
    /// earlier config number and recovery id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// A random number that identifies the plan, so that applying a plan twice starts one recovery.
    #[prost(fixed64, tag = "2")]
    pub plan: u64,
    /// The current phase.
    #[prost(enumeration = "RecoveryPhase", tag = "3")]
    pub phase: i32,
    /// When the recovery began, as Unix milliseconds.
    #[prost(uint64, tag = "4")]
    pub started_ms: u64,
    /// The nodes that were removed, in ascending order.
    #[prost(uint64, repeated, tag = "5")]
    pub lost_nodes: Vec<u64>,
    /// The groups that lost replicas, in gid order.
    #[prost(message, repeated, tag = "6")]
    pub groups: Vec<RecoveredGroup>,
    /// The lowest member id issued after the recovery began. Survivors reject Raft messages from lower ids.
    #[prost(uint64, tag = "7")]
    pub first_new_member: u64,
    /// The backup to refill from. If absent, shards without a complete copy keep what is left of them.
    #[prost(message, optional, tag = "8")]
    pub refill: Option<RefillSource>,
    /// The shards that may have lost writes. Absent until all groups have reported their copies.
    #[prost(message, optional, tag = "9")]
    pub losses: Option<ShardLosses>,
    /// The version above which those shards continue.
    #[prost(uint64, tag = "10")]
    pub version_floor: u64,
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
