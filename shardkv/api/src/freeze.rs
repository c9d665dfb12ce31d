//! The commands with which a cloud migration makes a group read-only, and the group's proof that it was.
//!
//! A group holds a set of freezes and is read-only while the set is not empty. The controller issues freeze
//! ids in increasing order and never reuses them. Each freeze has a lease, so a group becomes writable again
//! on its own if the migration's owner dies.

/// The longest lease of a freeze.
pub const FREEZE_LEASE_MS_MAX: u64 = 60_000;

/// Makes a group read-only for a cloud migration. Idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Freeze {
    /// The freeze id. It must be greater than every id that this group has thawed.
    #[prost(uint64, tag = "1")]
    pub freeze: u64,
    /// The id of the cloud migration.
    #[prost(uint64, tag = "2")]
    pub migration: u64,
    /// The config at which all groups freeze. The group refuses the freeze unless this is its current config
    /// and it has settled it.
    #[prost(uint64, tag = "3")]
    pub config: u64,
    /// How long the freeze lasts without a renewal, in milliseconds on the clock of the group's leader. From
    /// 1 to 60,000.
    #[prost(uint64, tag = "4")]
    pub lease_ms: u64,
    /// The Unix time in milliseconds, which the group's leader fills in. Keys expire up to this time, and
    /// then not again until the thaw.
    #[prost(uint64, tag = "5")]
    pub now_ms: u64,
    /// Whether the freeze is meant to be short, so that writes should wait for the thaw.
    #[prost(bool, tag = "6")]
    pub writes_wait: bool,
}

/// Ends a freeze. Idempotent. Afterwards the group refuses this and every lower freeze id, so that a delayed
/// `Freeze` cannot make it read-only again.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Thaw {
    /// The freeze id.
    #[prost(uint64, tag = "1")]
    pub freeze: u64,
}

/// Restarts the lease of a freeze. Refused with `OutDated` if the freeze is not active.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct RenewFreeze {
    /// The freeze id.
    #[prost(uint64, tag = "1")]
    pub freeze: u64,
}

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
}

/// A group's evidence of an active freeze.
///
/// Two proofs of the same freeze with equal `thaws` and `writes` show that nothing was written between them.
/// A cloud migration takes the first when the group acknowledges the freeze, and the second after all groups
/// have. Together they show that all groups were read-only at the same instant.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct FreezeProof {
    /// The freeze id.
    #[prost(uint64, tag = "1")]
    pub freeze: u64,
    /// The id of the cloud migration.
    #[prost(uint64, tag = "2")]
    pub migration: u64,
    /// The config at which the group froze.
    #[prost(uint64, tag = "3")]
    pub config: u64,
    /// The number of freezes that have ever ended in this group.
    #[prost(uint64, tag = "4")]
    pub thaws: u64,
    /// The sum of the write counters of the group's shards.
    #[prost(uint64, tag = "5")]
    pub writes: u64,
    /// The number of times that the lease has been renewed.
    #[prost(uint64, tag = "6")]
    pub renewals: u64,
    /// The leader's Unix time in milliseconds when the freeze began.
    #[prost(uint64, tag = "7")]
    pub at_ms: u64,
    /// How long the freeze lasts without a renewal, in milliseconds.
    #[prost(uint64, tag = "8")]
    pub lease_ms: u64,
}

impl FreezeProof {
    /// Returns whether the group stayed frozen, with no writes, between `earlier` and this proof.
    pub fn is_continuation_of(&self, earlier: &Self) -> bool {
        (self.freeze, self.migration, self.config) == (earlier.freeze, earlier.migration, earlier.config)
            && (self.thaws, self.writes) == (earlier.thaws, earlier.writes)
    }
}
