//! The guards of a migration that can be taken out, one or two at a time, to see that the model notices. Those of the record
//! are taken out around the real machine: it is shown a record, or a command, that its guard lets pass.

/// A mistake that an implementation could make.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MigrationMutation {
    /// An error, a cancellation or a step overwrites a terminal state.
    TerminalOverwritten,
    /// A write is checked against the freeze where it enters, not where it is applied.
    FreezeCheckedAtAdmission,
    /// A step of the record does not compare the state it starts from.
    StateNotCompared,
    /// A thaw leaves no mark, so that a late Freeze of the same job sticks.
    ThawNotRecorded,
    /// A thaw ends whatever freeze there is.
    ThawEndsAll,
    /// The epoch of an owner's command is not compared.
    EpochNotCompared,
    /// A node pins a group as it is, whether or not its freeze still stands.
    CheckpointUnchecked,
    /// A group's file is made from the group as it is then, not as it was pinned.
    DumpReadsLiveState,
    /// The dump begins before every group has acknowledged its freeze.
    BarrierNotAwaited,
    /// The upload begins, and the migration is done, before the freeze was proven.
    FreezeNotVerified,
    /// A job that fails leaves no thaws behind.
    ErrorForgetsThaw,
    /// A cancelled job leaves no thaws behind.
    CancelForgetsThaw,
    /// A thaw is ticked off when it is sent, not when the group has answered.
    ThawCompletedWithoutAck,
    /// A manifest stays when the objects that it names are deleted.
    ManifestNotDeleted,
    /// Only a living job can be claimed, so nobody goes on with a dead owner's compensations.
    TerminalJobNotClaimed,
    /// A migration begins while another one is not over.
    ConcurrentJobs,
}
