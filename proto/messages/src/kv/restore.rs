//! The commands that restore a dump into an empty group: open, import batches of rows, then publish or
//! abandon.

pub use super::generated::follow_restore::Step as FollowStep;
pub use super::generated::{
    AbandonRestore, FollowRestore, OpenRestore, PublishRestore, RestoreRows, StagedBatch,
};

/// Returns the id that the [`RestoreRows`] of a base carry. It differs for each base of a restore, so that a
/// delayed batch of an earlier base is refused.
pub fn base_id(restore: u64, reload_config: u64) -> u64 {
    restore.wrapping_add(reload_config)
}

/// The state of a restore in one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreState {
    /// The restore is neither open nor published in this group.
    Unknown,
    /// The restore is open. The fields describe the queried file and shard.
    Open {
        /// The number of batches imported, or `u64::MAX` once the file is complete.
        batches: u64,
        /// Whether the last batch has been imported.
        complete: bool,
    },
    /// The restore is published.
    Published,
}
