//! The commands in a shard group's Raft log.

use flotilla_types::ShardConfig;

use super::feed::RenewFeeds;
use super::freeze::{ExpireFreeze, Freeze, RenewFreeze, SetFence, Thaw};
use super::restore::{AbandonRestore, FollowRestore, OpenRestore, PublishRestore, RestoreRows};
use super::txn::{Commit, Decision, Finish, Inquire, Prepare, PrepareVotes, Verdict};
use super::{Chunk, Op, Reply, TransferCursor, WriteId};

/// One replicated command.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Command {
    /// The command. A missing kind is refused with `Invalid`.
    #[prost(
        oneof = "Kind",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 20, 21, 22, 23, 24, 25, \
                26, 27, 28, 30, 40, 60"
    )]
    pub kind: Option<Kind>,
}

/// The kinds of [`Command`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Kind {
    /// A client's write.
    #[prost(message, tag = "1")]
    Write(Write),
    /// Applies the next config.
    #[prost(message, tag = "2")]
    Reconfigure(ShardConfig),
    /// Installs a chunk at the target of a move.
    #[prost(message, tag = "3")]
    InsertShards(Chunk),
    /// Stops the source of a move from serving the shard.
    #[prost(message, tag = "4")]
    Seal(Seal),
    /// Deletes a shard at the source, after the target has installed all of it.
    #[prost(message, tag = "5")]
    DeleteShards(MoveId),
    /// Records that the source group has deleted the shard.
    #[prost(message, tag = "6")]
    AckSourceGc(MoveId),
    /// Advances a shard's replicated time, so that a read can observe a key's expiry.
    #[prost(message, tag = "7")]
    Tick(Tick),
    /// Deletes a batch of expired keys to reclaim space. Reads already ignore expired keys.
    #[prost(message, tag = "8")]
    Expire(Tick),
    /// Records that the controller has received this group's report of a settled config.
    #[prost(message, tag = "9")]
    SettledReported(SettledReported),
    /// Makes the group read-only.
    #[prost(message, tag = "10")]
    Freeze(Freeze),
    /// Ends a freeze.
    #[prost(message, tag = "11")]
    Thaw(Thaw),
    /// Renews the lease of a freeze.
    #[prost(message, tag = "12")]
    RenewFreeze(RenewFreeze),
    /// Ends a freeze whose lease has expired.
    #[prost(message, tag = "13")]
    ExpireFreeze(ExpireFreeze),
    /// Sets or lifts the fence of a cutover to another cluster.
    #[prost(message, tag = "60")]
    SetFence(SetFence),
    /// Starts restoring a dump into the group.
    #[prost(message, tag = "14")]
    OpenRestore(OpenRestore),
    /// Imports a batch of rows from the dump.
    #[prost(message, tag = "15")]
    RestoreRows(RestoreRows),
    /// Completes the restore. The group starts serving the imported rows.
    #[prost(message, tag = "16")]
    PublishRestore(PublishRestore),
    /// Aborts the restore. The group discards the imported rows and is empty again.
    #[prost(message, tag = "17")]
    AbandonRestore(AbandonRestore),
    /// Stages or applies increments of a continuous backup.
    #[prost(message, tag = "40")]
    FollowRestore(FollowRestore),
    /// Undoes the effects of a clock jump on a shard.
    #[prost(message, tag = "18")]
    ResetClock(super::ResetClock),
    /// Discards the partial copy at the target, after the source has rolled the move back.
    #[prost(message, tag = "20")]
    AbandonMove(MoveId),
    /// Locks a participant's keys for a transaction, and votes.
    #[prost(message, tag = "21")]
    Prepare(Prepare),
    /// Commits or aborts a participant's intents, and deletes a primary's decisions.
    #[prost(message, tag = "22")]
    Finish(Finish),
    /// Asks the primary for the verdict on an intent, and aborts its attempt if it has not committed.
    #[prost(message, tag = "23")]
    Inquire(Inquire),
    /// Starts the change feeds of shards, or extends their lifetime.
    #[prost(message, tag = "24")]
    RenewFeeds(RenewFeeds),
    /// Starts, advances or ends the archiving of changes for a continuous backup.
    #[prost(message, tag = "27")]
    Archive(super::Archive),
    /// Keeps keys from expiring, or ends that.
    #[prost(message, tag = "25")]
    HoldExpiry(super::HoldExpiry),
    /// Briefly keeps all keys of some shards from expiring.
    #[prost(message, tag = "28")]
    GracePeriod(super::GracePeriod),
    /// Takes a step of a recovery from a lost quorum.
    #[prost(message, tag = "30")]
    Recovery(super::recovery::RecoveryStep),
    /// Makes shards keep separate key set versions for some prefixes.
    #[prost(message, tag = "26")]
    TrackPrefixes(super::TrackPrefixes),
}

/// A client's write.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Write {
    /// The shard of the operation's primary key. A transaction is refused with `OutDated` if another of its
    /// shards has no vote in `commit` and is not served by this group.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The id that deduplicates retries. Required.
    #[prost(message, optional, tag = "2")]
    pub id: Option<WriteId>,
    /// The operation. Required.
    #[prost(message, optional, tag = "3")]
    pub op: Option<Op>,
    /// The leader's Unix time in milliseconds when it proposed the write, or 0 if it does not trust its
    /// clock.
    #[prost(uint64, tag = "4")]
    pub now_ms: u64,
    /// The key that deduplicates repeats of the write under other ids.
    #[prost(message, optional, tag = "5")]
    pub idempotency_key: Option<super::IdempotencyKey>,
    /// For a transaction across groups, the attempt that this write commits. `op` is the whole transaction.
    #[prost(message, optional, boxed, tag = "6")]
    pub commit: Option<Box<Commit>>,
    /// The account of the user whose share the session and the idempotency record take, or 0.
    #[prost(fixed64, tag = "7")]
    pub account: u64,
}

/// Identifies a shard move.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct MoveId {
    /// The shard that moves.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The config that assigned the shard to the target.
    #[prost(uint64, tag = "2")]
    pub config: u64,
}

/// Stops the source of a move from serving the shard, so that the target can fetch the last changes.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Seal {
    /// The shard that moves.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The config that assigned the shard to the target.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// The target's cursor. The seal is refused with `NotReady` unless the cursor is in the delta phase.
    #[prost(message, optional, tag = "3")]
    pub cursor: Option<TransferCursor>,
    /// The leader's Unix time in milliseconds, or 0 if it does not trust its clock.
    #[prost(uint64, tag = "4")]
    pub now_ms: u64,
}

/// Advances a shard's replicated time to the leader's clock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Tick {
    /// The shard whose time advances.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The leader's Unix time in milliseconds.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
}

/// Records the last settled config that this group has reported to the controller.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct SettledReported {
    /// The reported config.
    #[prost(uint64, tag = "1")]
    pub settled: u64,
}

/// The result of applying a [`Command`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Response {
    /// For a write, the reply to the client. For a step of a move, `Ok` (also if the step was already done),
    /// `NotReady` or `OutDated`.
    #[prost(message, optional, tag = "1")]
    pub reply: Option<Reply>,
    /// The result of a step of a two-phase commit. Absent if the step was refused.
    #[prost(oneof = "TxnResult", tags = "2, 3, 4")]
    pub txn: Option<TxnResult>,
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        Self { reply: Some(reply), txn: None }
    }
}

/// What a step of a two-phase commit returns beside its reply.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum TxnResult {
    /// The result of `Prepare`.
    #[prost(message, tag = "2")]
    Votes(PrepareVotes),
    /// The result of a write whose own attempt committed. If a write with `commit` has no such result, its
    /// attempt did not commit, even if the reply is the stored outcome of an earlier attempt.
    #[prost(message, tag = "3")]
    Committed(Box<Decision>),
    /// The result of `Inquire`.
    #[prost(enumeration = "Verdict", tag = "4")]
    Verdict(i32),
}
