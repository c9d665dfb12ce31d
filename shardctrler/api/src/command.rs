//! The commands in the controller's Raft log.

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
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 18, 20, 21, 22, 25, 30, 40"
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
    /// Acquires or renews a lock.
    #[prost(message, tag = "9")]
    Lock(Lock),
    /// Releases a lock.
    #[prost(message, tag = "10")]
    Unlock(Unlock),
    /// Changes a cloud migration or a restore.
    #[prost(message, tag = "11")]
    Migration(flotilla_cloud_migration_api::Command),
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
    /// Undoes the effects of a clock excursion on the controller.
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
}

/// Removes a node that hosts no replicas from the registry, and fences its disk. Idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct RemoveNode {
    /// The node to remove.
    #[prost(uint64, tag = "1")]
    pub node: u64,
}

/// Adds a node to the registry, or updates its record. Idempotent.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Register {
    /// The node's cluster id, as 32 hex digits. Another cluster's id is refused with `WrongCluster`.
    #[prost(string, tag = "1")]
    pub cluster: String,
    /// The node id, from 1.
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The node's disk id. If it has changed, the node has lost its Raft state, so each of its replicas is
    /// replaced by a new member.
    #[prost(fixed64, tag = "3")]
    pub disk: u64,
    /// The address at which clients reach the node, as `host:port`.
    #[prost(string, tag = "4")]
    pub address: String,
    /// The address at which other nodes reach the node, as `host:port`.
    #[prost(string, tag = "6")]
    pub peer_address: String,
    /// The address at which Redis clients reach the node, as `host:port`. Empty if it has no Redis listener.
    #[prost(string, tag = "7")]
    pub redis_address: String,
    /// The node's failure domain, of up to 64 bytes. May be empty.
    #[prost(string, tag = "5")]
    pub zone: String,
}

/// Creates groups and rebalances the shards over all `Live` groups (joined and not leaving), in one new
/// config.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Join {
    /// The groups to create. Must not be empty.
    #[prost(message, repeated, tag = "1")]
    pub groups: Vec<NewGroup>,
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

/// A group to create.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct NewGroup {
    /// The gid, from 1. It must be unused, or belong to a group that has been torn down.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The nodes that host the replicas: 1 to 9 distinct nodes that are registered and not drained.
    #[prost(uint64, repeated, tag = "2")]
    pub nodes: Vec<u64>,
}

/// Removes groups and assigns their shards to the remaining groups, in one new config.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Leave {
    /// The groups to remove. At least one `Live` group (joined and not leaving) must remain.
    #[prost(uint64, repeated, tag = "1")]
    pub gids: Vec<u64>,
}

/// Assigns one shard to a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Move {
    /// The shard to move.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The target group, which must be `Live`. Naming the shard's current owner succeeds and changes nothing.
    #[prost(uint64, tag = "2")]
    pub gid: u64,
}

/// Rolls back a shard move, with a new config that assigns the shard to its source again. If the source has
/// already sealed the shard (stopped serving it), the move completes and the shard then moves back.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct CancelMove {
    /// The shard that is moving.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
}

/// Assigns several shards atomically, in one new config.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct MoveMany {
    /// The config that the moves were planned for. The request is refused unless this is still the latest
    /// config.
    #[prost(uint64, tag = "1")]
    pub base: u64,
    /// The moves. Each shard may appear only once.
    #[prost(message, repeated, tag = "2")]
    pub moves: Vec<Move>,
}

/// Changes a cluster setting.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Configure {
    /// The setting's name: a field of `ClusterSettings` with hyphens for underscores, such as `moves-max`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A decimal number, or `default` to unset the setting.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// A group's report of its progress. Idempotent: the recorded progress never decreases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Report {
    /// The reporting group.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The group's incarnation. A report from any but the latest incarnation is ignored.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Whether the group has elected a leader. From then on, a replica with an empty disk must not bootstrap
    /// the group.
    #[prost(bool, tag = "3")]
    pub initialised: bool,
    /// The latest settled config: all of the group's moves up to it have finished, including the deletions at
    /// their sources.
    #[prost(uint64, tag = "4")]
    pub settled: u64,
    /// The reporting member. If it is one of a set of initial members that has since been replaced,
    /// `initialised` is ignored.
    #[prost(uint64, tag = "5")]
    pub member: u64,
}

/// Acquires a named lock, or renews it if the holder is the same. A renewal keeps the fencing token and never
/// shortens the lease. If another holder has the lock, the request fails at once with `Refused`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Lock {
    /// The lock's name, of 1 to 256 bytes.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The holder's name, of 1 to 256 bytes. It must be unique among the clients that compete for the lock.
    #[prost(string, tag = "2")]
    pub holder: String,
    /// The lease duration in milliseconds, from 1 ms to 1 hour, counted from the controller leader's clock.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    /// Set this when retrying a request that got no response. The controller then caches a refusal under the
    /// request id, so that a delayed first attempt cannot acquire the lock later.
    #[prost(bool, tag = "4")]
    pub maybe_duplicate: bool,
}

/// Sets the controller's time back to the leader's clock if it is an excursion ahead. Idempotent. The
/// response's `count` is the excursion in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ResetClock {
    /// The requester's Unix time in milliseconds. The command is refused unless it confirms the leader's.
    #[prost(uint64, tag = "1")]
    pub clock_ms: u64,
}

/// Releases a lock.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Unlock {
    /// The lock's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The fencing token from acquiring the lock. Any other token is refused.
    #[prost(uint64, tag = "2")]
    pub token: u64,
}

/// Adds a replica to a group, removes one, or does both to move a replica. A group has one replica change in
/// progress at a time. Requesting the opposite of that change rolls it back.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeReplicas {
    /// The group. 0 is the controller.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The expected incarnation of the group, or 0 for the current one.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The node that gets a new replica, or 0 for none.
    #[prost(uint64, tag = "3")]
    pub add: u64,
    /// The node whose replica is removed, or 0 for none.
    #[prost(uint64, tag = "4")]
    pub remove: u64,
    /// The reason for the replica change. Clients leave it at its default, `Requested`.
    #[prost(enumeration = "super::ChangeCause", tag = "5")]
    pub cause: i32,
}

/// A group leader's report of its committed Raft membership, which has no learners. It completes the replica
/// change if the voters match the registry, and is ignored otherwise.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FinishReplicaChange {
    /// The reporting group.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The group's incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The registry revision that the leader knew before it read its membership. The report is ignored if
    /// this is older than the replica change.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// The member ids of the voters.
    #[prost(uint64, repeated, tag = "4")]
    pub members: Vec<u64>,
}

/// Marks a node as drained, so that the scheduler moves its replicas and leaders to other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Drain {
    /// The node to drain.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Whether to clear the mark instead, so that the node may host replicas again.
    #[prost(bool, tag = "2")]
    pub undo: bool,
}
