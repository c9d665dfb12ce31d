//! Mutations of the cloud migration. Each removes one guard, and a test checks that a property then fails.
//! Where guards overlap, a test combines several mutations.

/// A deliberate bug in the cloud migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum MigrationMutation {
    /// A failure, a cancellation or a transition to `done` overwrites a terminal state.
    TerminalOverwritten,
    /// The freeze is checked when a write is admitted instead of when it is applied.
    FreezeCheckedAtAdmission,
    /// A state transition does not check the job's current state.
    StateNotCompared,
    /// A group does not remember thaws, so a delayed `Freeze` freezes it again.
    ThawNotRecorded,
    /// A thaw also ends the freezes of other jobs.
    ThawEndsAll,
    /// The epoch of a job owner's command is not checked.
    EpochNotCompared,
    /// A worker checkpoints a group without checking that the freeze is intact.
    CheckpointUnchecked,
    /// A worker dumps the group's current state instead of the checkpoint.
    DumpReadsLiveState,
    /// The dump begins before every group has acknowledged its freeze.
    BarrierNotAwaited,
    /// The job uploads and finishes without verifying the freeze.
    FreezeNotVerified,
    /// A failed job schedules no thaws.
    ErrorForgetsThaw,
    /// A cancelled job schedules no thaws.
    CancelForgetsThaw,
    /// A thaw is marked complete when it is sent instead of when the group acknowledges it.
    ThawCompletedWithoutAck,
    /// Cleanup deletes the dump's objects but not its manifest.
    ManifestNotDeleted,
    /// A job in a terminal state cannot be claimed, so a crashed owner's compensations never run.
    TerminalJobNotClaimed,
    /// A job can be created while another is active.
    ConcurrentJobs,
}
