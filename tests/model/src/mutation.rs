//! Mutations of the move protocol. Each removes one guard, and a test checks that a property then fails.

/// A mistake that an implementation could make.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MoveMutation {
    /// InsertShards does not compare the config number.
    InsertIgnoresConfig,
    /// InsertShards does not ask whether the shard is Pulling.
    InsertIgnoresPhase,
    /// InsertShards does not compare the cursor.
    InsertIgnoresCursor,
    /// GetShardsData is answered whatever config it names.
    GetIgnoresConfig,
    /// Seal is obeyed whatever config it names.
    SealIgnoresConfig,
    /// Seal is obeyed during the base copy.
    SealInBasePhase,
    /// DeleteShards is obeyed whatever config it names.
    DeleteIgnoresConfig,
    /// The acknowledgement settles whatever is owed.
    AckIgnoresConfig,
    /// A sealed shard still takes writes.
    WritesAfterSeal,
    /// A seal that is asked for again is not answered again.
    SealNotIdempotent,
    /// Session rows stay behind.
    SessionsNotCopied,
    /// The write counter stays behind.
    CounterNotCopied,
    /// Replicated time stays behind.
    TimeNotCopied,
    /// The session floor stays behind.
    FloorNotCopied,
    /// A key deleted while its shard is copied leaves no tombstone.
    NoTombstones,
    /// Change rows begin only when the base copy has ended.
    ChangeLogStartsLate,
    /// A key that changes again keeps its first change row.
    ChangeLogKeepsFirstEntry,
    /// `next` is set past the last change row really included.
    CursorSkipsChanges,
    /// Change rows are numbered by the write counter, and those of one write are split between chunks.
    WriteSplitAcrossChunks,
    /// A failed compare leaves no change row for its session.
    FailedCompareNotLogged,
    /// Change rows are numbered by the write counter, which a failed compare does not raise.
    ChangeLogUsesWriteCounter,
    /// Session rows at or below the floor are still obeyed while they are there.
    ExpiredSessionsUsed,
    /// The last delta is read before the seal is applied.
    LastChunkBeforeSeal,
    /// A DeleteShardsData that is already done is refused.
    DeleteNotIdempotent,
    /// A group adopts the newest config at once.
    SkipConfigs,
    /// An unsealed BePulling answers with the new config's number.
    SourceRepliesWithNewConfig,
    /// The rows of a deleted incarnation stay visible.
    OldRowsVisible,
    /// A shard is handed on only when its previous owner has deleted.
    NextMoveWaitsForGc,
    /// DeleteShards is obeyed by an unsealed source.
    DeleteUnsealed,
    /// A sealed source aborts.
    AbortSealed,
    /// An *aborted* makes the asker drop whatever it pulls.
    DropIgnoresConfig,
    /// What was copied before an abort stays visible.
    DropKeepsRows,
    /// A group that dropped a move gives the shard away all the same when its time ends.
    DroppedShardHandedOff,
    /// A debt is pursued only while its shard is still at the config of the move.
    PendingGcEndsWithConfig,
    /// The old owner forgets to whom it handed the shard.
    NoNextOwnerHint,
}

impl MoveMutation {
    /// Whether a change row's number is the write counter after the write.
    pub fn uses_write_counter(self) -> bool {
        matches!(self, Self::ChangeLogUsesWriteCounter | Self::WriteSplitAcrossChunks)
    }

    /// Whether messages of moves already over can still do harm, so that the network must remember them.
    /// (With the guards in place they are refused for ever, and forgetting them changes nothing.)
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
