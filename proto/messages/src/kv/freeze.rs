//! The commands with which a cloud migration makes a group read-only, and the group's proof that it was.
//!
//! A group holds a set of freezes and is read-only while the set is not empty. The controller issues freeze
//! ids in increasing order and never reuses them. Each freeze has a lease, so a group becomes writable again
//! on its own if the migration's owner dies.

pub use super::generated::{Freeze, FreezeProof, RenewFreeze, SetFence, Thaw};

/// The longest lease of a freeze.
pub const FREEZE_LEASE_MS_MAX: u64 = 60_000;

/// Ends a freeze whose lease has expired on the leader's clock, unless it has been renewed in the meantime.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ExpireFreeze {
    /// The freeze id.
    #[prost(uint64, tag = "1")]
    pub freeze: u64,
    /// The freeze's renewal count when the leader started its timer. If the count has changed, the command
    /// does nothing.
    #[prost(uint64, tag = "2")]
    pub renewals: u64,
    /// As in [`Thaw`].
    #[prost(uint64, tag = "3")]
    pub now_ms: u64,
}
