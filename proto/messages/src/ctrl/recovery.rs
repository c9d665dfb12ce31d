//! The record of a recovery from a lost quorum, and the commands that advance it.

use super::Registry;
pub use super::generated::recover::Step;
pub use super::generated::recovered_group::RecoveryAction;
pub use super::generated::recovery::RecoveryPhase;
pub use super::generated::{
    Advance, Assign, Begin, Recover, RecoveredGroup, Recovery, RefillSource, ShardLosses,
};

impl ShardLosses {
    /// Returns the shards without a complete copy, in ascending order.
    pub fn incomplete(&self) -> Vec<u32> {
        let mut shards = [&self.partial[..], &self.missing].concat();
        shards.sort_unstable();
        shards
    }

    /// Returns all listed shards, in ascending order.
    pub fn all(&self) -> Vec<u32> {
        let mut shards = [&self.stale[..], &self.partial, &self.missing].concat();
        shards.sort_unstable();
        shards
    }
}

impl Recovery {
    /// Returns the recovery's entry for one incarnation of a group.
    pub fn group(&self, gid: u64, incarnation: u64) -> Option<&RecoveredGroup> {
        self.groups.iter().find(|group| (group.gid, group.incarnation) == (gid, incarnation))
    }

    /// Returns the shards that are refilled from the backup, in ascending order.
    pub fn refilled_shards(&self) -> Vec<u32> {
        let losses = self.losses.as_ref().filter(|_| self.refill.is_some());
        losses.map(ShardLosses::incomplete).unwrap_or_default()
    }
}

impl Registry {
    /// Returns the recovery that is in progress, if any.
    pub fn active_recovery(&self) -> Option<&Recovery> {
        self.recoveries.last().filter(|recovery| recovery.phase() < RecoveryPhase::Done)
    }

    /// Returns the recovery in progress if some shard may still be unavailable. Configs cannot change then.
    pub fn blocking_recovery(&self) -> Option<&Recovery> {
        self.active_recovery().filter(|recovery| recovery.phase() < RecoveryPhase::Replicating)
    }
}
