//! Mutations of the move protocol. Each removes one guard, and a test checks that a property then fails.

/// A deliberate bug in the move protocol.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MoveMutation {
    /// `InsertShards` does not check the config number.
    InsertIgnoresConfig,
    /// `InsertShards` does not check that the shard is `Pulling`.
    InsertIgnoresPhase,
    /// `InsertShards` does not check the cursor.
    InsertIgnoresCursor,
    /// `GetShardsData` does not check the config number.
    GetIgnoresConfig,
    /// `Seal` does not check the config number.
    SealIgnoresConfig,
    /// The shard can be sealed (no longer served by the source) during the base phase.
    SealInBasePhase,
    /// `DeleteShards` does not check the config number.
    DeleteIgnoresConfig,
    /// One acknowledgement clears the pending source GCs of all configs.
    AckIgnoresConfig,
    /// A sealed shard still accepts writes.
    WritesAfterSeal,
    /// A repeated seal request gets no reply.
    SealNotIdempotent,
    /// Session rows are not transferred.
    SessionsNotCopied,
    /// The write counter is not transferred.
    CounterNotCopied,
    /// Replicated time is not transferred.
    TimeNotCopied,
    /// The session floor is not transferred.
    FloorNotCopied,
    /// Delta chunks omit the tombstones of deleted keys.
    NoTombstones,
    /// The change log starts only after the base phase.
    ChangeLogStartsLate,
    /// A key that changes again keeps the sequence number of its first change.
    ChangeLogKeepsFirstEntry,
    /// A chunk's `next` cursor skips change-log entries that the chunk does not include.
    CursorSkipsChanges,
    /// Change-log entries are numbered by the write counter, and a chunk boundary splits those of one write.
    WriteSplitAcrossChunks,
    /// The session row of a failed compare is not added to the change log.
    FailedCompareNotLogged,
    /// Change-log entries are numbered by the write counter, which a failed compare does not increment.
    ChangeLogUsesWriteCounter,
    /// Session rows at or below the floor are used until they are removed.
    ExpiredSessionsUsed,
    /// The final chunk is read before the seal is applied.
    LastChunkBeforeSeal,
    /// A repeated `DeleteShardsData` is refused instead of acknowledged.
    DeleteNotIdempotent,
    /// A group skips intermediate configs.
    SkipConfigs,
    /// An unsealed source replies to clients with the new config's number.
    SourceRepliesWithNewConfig,
    /// The rows of a deleted shard reappear when the shard returns to the group.
    OldRowsVisible,
    /// A shard's next move waits until the previous source has deleted its copy.
    NextMoveWaitsForGc,
    /// `DeleteShards` does not check that the shard is sealed.
    DeleteUnsealed,
    /// A source can abort a move after the seal.
    AbortSealed,
    /// A late reply that an earlier move was aborted also makes the target drop a later move of the same
    /// shard.
    DropIgnoresConfig,
    /// A target keeps the rows that it copied before an abort.
    DropKeepsRows,
    /// A target that dropped a move still becomes a source at the next change of owner.
    DroppedShardHandedOff,
    /// The target stops retrying a source GC once the shard has advanced to a later config.
    PendingGcEndsWithConfig,
    /// The source does not record the shard's new owner for redirects.
    NoNextOwnerHint,
}

impl MoveMutation {
    /// Returns whether change-log entries are numbered by the write counter.
    pub fn uses_write_counter(self) -> bool {
        matches!(self, Self::ChangeLogUsesWriteCounter | Self::WriteSplitAcrossChunks)
    }

    /// Returns whether the network must retain old pull requests and the source states of finished moves.
    /// Without these mutations the guards always refuse them, so they are dropped to keep the state space
    /// small.
    pub fn needs_stale_messages(self) -> bool {
        matches!(
            self,
            Self::InsertIgnoresConfig
                | Self::InsertIgnoresPhase
                | Self::InsertIgnoresCursor
                | Self::GetIgnoresConfig
        )
    }
}
