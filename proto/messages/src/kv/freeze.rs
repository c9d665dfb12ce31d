//! The commands with which a cloud migration makes a group read-only, and the group's proof that it was.
//!
//! A group holds a set of freezes and is read-only while the set is not empty. The controller issues freeze
//! ids in increasing order and never reuses them. Each freeze has a lease, so a group becomes writable again
//! on its own if the migration's owner dies.

pub use super::generated::{ExpireFreeze, Freeze, FreezeProof, RenewFreeze, SetFence, Thaw};

/// The longest lease of a freeze.
pub const FREEZE_LEASE_MS_MAX: u64 = 60_000;
