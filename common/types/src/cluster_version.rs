//! The cluster version, which lets two releases run together.
//!
//! It is a field of every [config](crate::ShardConfig), so the replicas of a group switch at the same log
//! index. `flotilla ctl finalize` raises it. Until then, a new build must behave like its predecessor.
//! Every release applies the entries of all earlier versions, so that any stored data opens, but it runs only
//! beside nodes of its predecessor. `CONTRIBUTING.md` has the rules.

use crate::EngineError;

/// The version of a replica that has no config yet, and therefore no data. Every release supports it.
pub const NONE: u32 = 0;

/// The cluster version of the first release.
pub const FIRST: u32 = 1;

/// The cluster version of release 0.2.0.
pub const SECOND: u32 = 2;

/// The cluster version of release 0.3.0.
pub const THIRD: u32 = 3;

/// The cluster versions of this build. The lowest never changes.
pub const SUPPORTED: SupportedVersions = SupportedVersions { min: FIRST, max: THIRD };

/// Returns whether a change of the cluster version is that of `finalize`, and not a first config.
pub fn is_finalization(before: u32, after: u32) -> bool {
    before != NONE && after > before
}

/// The cluster versions at which a build can be a member of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SupportedVersions {
    /// The lowest version, inclusive.
    pub min: u32,
    /// The highest version, inclusive.
    pub max: u32,
}

impl SupportedVersions {
    /// Returns the highest version of the previous release, which is the oldest that can run beside this one.
    pub const fn previous(self) -> u32 {
        self.max.saturating_sub(1)
    }

    /// Checks that the cluster version `found` is in this range.
    ///
    /// # Errors
    /// Returns [`Unsupported`] if it is not.
    pub fn check(self, found: u32) -> Result<(), Unsupported> {
        if found < self.min {
            return Err(Unsupported::TooOld { found, min: self.min });
        }
        if found > self.max {
            return Err(Unsupported::TooNew { found, max: self.max });
        }
        Ok(())
    }

    /// Like [`Self::check`], but for the state of a replica, whose version may be [`NONE`].
    ///
    /// # Errors
    /// Returns [`Unsupported`] if this build cannot apply entries to that state.
    pub fn check_state(self, found: u32) -> Result<(), Unsupported> {
        if found == NONE { Ok(()) } else { self.check(found) }
    }
}

/// Why this build cannot use a cluster or its data, although nothing is corrupt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unsupported {
    /// The cluster has been finalized for a later release.
    #[error("the cluster version is {found}, but this build supports at most {max}: upgrade this node")]
    TooNew {
        /// The cluster version.
        found: u32,
        /// The build's highest version.
        max: u32,
    },
    /// The operator has skipped a release, or has not finalized it.
    #[error(
        "the cluster version is {found}, but this build needs at least {min}: install each earlier release \
         in turn, and run `flotilla ctl finalize` after each"
    )]
    TooOld {
        /// The cluster version.
        found: u32,
        /// The build's lowest version.
        min: u32,
    },
    /// A later release has encoded a message of the named type.
    #[error("{0} has fields that this build does not know: upgrade this node")]
    UnknownFields(&'static str),
}

impl From<Unsupported> for EngineError {
    fn from(error: Unsupported) -> Self {
        Self::new("the data is from another release", error)
    }
}
