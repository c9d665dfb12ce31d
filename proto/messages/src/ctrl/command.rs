//! The commands in the controller's Raft log.

pub use super::generated::{
    CancelMove, ChangeReplicas, Configure, Drain, Finalize, FinishReplicaChange, Join, Leave, Lock, Move,
    MoveMany, NewGroup, Register, RemoveNode, Report, Unlock,
};

/// One replicated command.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Command {
    /// 64 random bits that deduplicate the retries of one admin request. 0 disables deduplication, for
    /// commands that are idempotent.
    #[prost(fixed64, tag = "1")]
    pub request_id: u64,
    /// The leader's Unix time in milliseconds when it proposed the command, or 0 if it does not trust its
    /// clock.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// The command. A missing kind is refused with `Invalid`.
    #[prost(
        oneof = "Kind",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 18, 20, 21, 22, 25, 30, 40"
    )]
    pub kind: Option<Kind>,
}

/// The kinds of [`Command`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Kind {
    /// Creates the cluster. It must be the first command; repeating it with the same values succeeds.
    #[prost(message, tag = "3")]
    Bootstrap(Bootstrap),
    /// Adds or updates a node in the registry.
    #[prost(message, tag = "4")]
    Register(Register),
    /// Creates groups.
    #[prost(message, tag = "5")]
    Join(Join),
    /// Removes groups.
    #[prost(message, tag = "6")]
    Leave(Leave),
    /// Assigns one shard to a group.
    #[prost(message, tag = "7")]
    Move(Move),
    /// Records a group's progress.
    #[prost(message, tag = "8")]
    Report(Report),
    /// Acquires or renews the migration lock.
    #[prost(message, tag = "9")]
    Lock(Lock),
    /// Releases the migration lock.
    #[prost(message, tag = "10")]
    Unlock(Unlock),
    /// Changes a cloud migration or a restore.
    #[prost(message, tag = "11")]
    Migration(crate::migration::Command),
    /// Rolls back a shard move.
    #[prost(message, tag = "12")]
    CancelMove(CancelMove),
    /// Assigns several shards in one config.
    #[prost(message, tag = "13")]
    MoveMany(MoveMany),
    /// Changes a cluster setting.
    #[prost(message, tag = "14")]
    Configure(Configure),
    /// Changes a user, a role or the revoked certificates.
    #[prost(message, tag = "15")]
    Access(super::access::AccessChange),
    /// Undoes the effects of a clock jump on the controller.
    #[prost(message, tag = "18")]
    ResetClock(ResetClock),
    /// Starts a change of a group's replicas.
    #[prost(message, tag = "20")]
    ChangeReplicas(ChangeReplicas),
    /// Completes a change of a group's replicas.
    #[prost(message, tag = "21")]
    FinishReplicaChange(FinishReplicaChange),
    /// Drains a node, or undoes that.
    #[prost(message, tag = "22")]
    Drain(Drain),
    /// Begins or advances a recovery from a lost quorum.
    #[prost(message, tag = "40")]
    Recover(super::recovery::Recover),
    /// Removes a node from the registry.
    #[prost(message, tag = "25")]
    RemoveNode(RemoveNode),
    /// Creates the groups that the scheduler has planned.
    #[prost(message, tag = "30")]
    AutoJoin(AutoJoin),
    /// Raises the cluster version.
    #[prost(message, tag = "16")]
    Finalize(Finalize),
}

/// Creates the cluster.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Bootstrap {
    /// The cluster id, as 32 hex digits.
    #[prost(string, tag = "1")]
    pub cluster: String,
    /// The number of shards, from 1 to 16384. It can never change.
    #[prost(uint32, tag = "2")]
    pub shards: u32,
    /// The controller's initial replicas.
    #[prost(message, repeated, tag = "3")]
    pub controllers: Vec<super::Replica>,
    /// The bootstrap id, which distinguishes clusters that share a cluster id.
    #[prost(fixed64, tag = "4")]
    pub id: u64,
    /// The initial cluster version, from 1.
    #[prost(uint32, tag = "5")]
    pub cluster_version: u32,
}

/// A [`Join`] that the scheduler has planned for the cluster setting `groups-per-node`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct AutoJoin {
    /// The registry revision that the plan is based on. The command is refused unless it is still the latest.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The groups to create. Required.
    #[prost(message, optional, tag = "2")]
    pub join: Option<Join>,
}

/// Sets the controller's time back to the leader's clock if it has jumped ahead. Idempotent. The
/// response's `count` is the size of the jump in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ResetClock {
    /// The requester's Unix time in milliseconds. The command is refused unless it confirms the leader's.
    #[prost(uint64, tag = "1")]
    pub clock_ms: u64,
}
