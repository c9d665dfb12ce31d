//! Mutations of the transaction protocol. Each removes one guard, and a test checks that a property then
//! fails.

/// A deliberate bug in the transaction protocol.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum TxnMutation {
    /// `Inquire` answers `Abort` without raising the epoch.
    InquireKeepsEpoch,
    /// The commit does not check its attempt's epoch.
    CommitIgnoresEpoch,
    /// The commit of a transaction that writes nothing does not check its attempt's epoch.
    ReadOnlyCommitIgnoresEpoch,
    /// The coordinator aborts after a proposal of the commit whose outcome is unknown.
    AbortAfterUnknownCommit,
    /// `Finish` ends any intent of its attempt, whatever its prepare number.
    FinishIgnoresNumber,
    /// `Inquire` answers with the decision's verdict even if the decision does not list the intent.
    InquireIgnoresNumber,
    /// The coordinator deletes the decision once the first participant has finished.
    ForgetBeforeAllFinish,
    /// The commit does not look up its session.
    CommitIgnoresSession,
    /// An attempt that gets the stored reply of an earlier one commits its own intents.
    StoredReplyCommitsIntents,
    /// The coordinator reports a failed comparison from the votes if `else_ops` is empty, without a commit.
    FailedCompareSkipsSession,
    /// A sealed copy of a shard applies `Finish`.
    SealedShardAnswersFinish,
    /// A copy that is being pulled answers `Finish` with success.
    PullingShardAnswersFinish,
    /// A sealed copy of the primary answers `Inquire`.
    SealedShardAnswersInquire,
    /// A copy of the primary that is being pulled answers `Inquire`.
    PullingShardAnswersInquire,
    /// The final chunk does not carry the intents.
    IntentsNotMoved,
    /// The final chunk does not carry the decisions.
    DecisionsNotMoved,
    /// The final chunk does not carry the last prepare number.
    PrepareNumberNotMoved,
    /// The final chunk does not carry the epoch.
    EpochNotMoved,
    /// The source keeps a shard's intents in memory, and finds them there when the shard returns.
    SourceKeepsIntents,
    /// A commit writes to an inline shard that its group no longer serves.
    CommitAcceptsMovedShard,
    /// A commit also writes to a shard that has voted and has then moved into its group.
    CommitAppliesVotedShard,
    /// A commit checks the locks of the primary, but not of the other inline shards.
    CommitChecksPrimaryLocks,
    /// A commit evaluates all inline shards at the primary's time.
    InlineShardAtPrimaryTime,
    /// `Prepare` checks only that the group serves its first shard.
    PrepareAcceptsMovedShard,
    /// `Prepare` checks only the locks of its first shard.
    PrepareChecksFirstShardLocks,
    /// A group confirms a `Finish` although it no longer serves one of its shards.
    FinishConfirmsMovedShard,
    /// A read of one group uses its copy of a shard that it no longer serves.
    GroupReadAcceptsMovedShard,
    /// A read of one group checks only the locks of its highest shard.
    GroupReadChecksPrimaryLocks,
    /// `Prepare` votes with the next versions, but does not advance the write counter past them.
    PrepareReservesNoVersions,
    /// A get that passes a lock reports a miss at the write counter, which includes the reserved versions.
    MissIncludesReservedVersions,
    /// `Prepare` ignores the locks of other intents.
    PrepareIgnoresLocks,
    /// A write or a commit ignores locks.
    WritesIgnoreLocks,
    /// An intent does not lock the keys that it only reads.
    NoSharedLocks,
    /// Gets and scans ignore locks.
    ReadsIgnoreLocks,
    /// Gets and scans ignore the locks on keys that have no row.
    ReadsIgnoreLocksWithoutRows,
    /// A read that has waited once judges expiry by the shard's time instead of the later intent's.
    LaterIntentReadAtShardTime,
    /// A scan that has waited for its first key also ignores later intents on other keys.
    ScanIgnoresAllLaterIntents,
    /// A key with a TTL that is only read gets a shared lock.
    ExpiringKeysShared,
    /// `Expire` removes locked rows.
    ExpireIgnoresLocks,
    /// `Finish` runs the branch at the shard's time instead of the intent's.
    FinishAtShardTime,
    /// A frozen group gives its freeze proof although it has an intent.
    ProofIgnoresIntents,
    /// A frozen group applies `Prepare`.
    FreezeAllowsPrepare,
    /// A frozen group applies a commit.
    FreezeAllowsCommit,
    /// A frozen group refuses `Inquire`.
    FreezeRefusesInquire,
    /// A frozen group refuses `Finish`.
    FreezeRefusesFinish,
    /// The leader of a frozen group does not resolve its intents and decisions.
    FreezeStopsRecovery,
    /// A read returns after its first round.
    ReadSkipsValidation,
    /// The first round of a read ignores locks.
    FirstRoundIgnoresLocks,
    /// The second round of a read ignores locks.
    SecondRoundIgnoresLocks,
    /// The second round checks only that a missing key is missing again.
    ValidationUsesAbsent,
    /// `AbsentSince` ignores an expired row that has not been removed.
    AbsentSinceIgnoresExpiredRow,
    /// A delete does not raise the shard's greatest removed version.
    DeleteKeepsRemoved,
    /// `Expire` does not raise the greatest removed version.
    ExpireKeepsRemoved,
    /// The final chunk does not carry the greatest removed version.
    RemovedNotMoved,
    /// An attempt that prepares in parallel waits for locks without limit.
    ParallelAttemptWaits,
    /// The second of two ordered attempts prepares its participants in descending order.
    SecondAttemptDescends,
    /// An ordered attempt waits for the primary's group last, instead of at its place among the groups.
    PrimaryGroupGoesLast,
    /// The coordinator's ticket waits only for earlier tickets, and not for the intents in its group.
    TicketIgnoresIntents,
    /// The coordinator gives its ticket up before it prepares the higher groups.
    TicketEndsBeforeCommit,
    /// An ordered attempt waits for locks without limit, although a move can change the order.
    OrderedAttemptWaits,
    /// A repeated `Prepare` queues behind the requests that wait for its own intent.
    RepeatedPrepareQueues,
    /// The primary's leader puts an inquiry off while any attempt of the same request is running.
    RunningPerRequest,
}
