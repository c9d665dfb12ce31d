//! What a shard remembers of removed rows, so that `AbsentSince` notices a key that came and went.
//!
//! There are no tombstones. The shard's state lists the removed rows with the highest versions by the hashes
//! of their keys, and has one upper bound for all others. A comparison therefore fails needlessly only if
//! more than [`REMOVALS_MAX`] other keys were both written and removed since its read, or if one was and the
//! shard has moved, which carries only a bound.

use xxhash_rust::xxh3::xxh3_64;

use crate::state::{Removal, ShardState};

/// The length of the list. It is short because every write copies the shard's state.
const REMOVALS_MAX: usize = 16;

impl ShardState {
    /// Records that the row of `key` with this version is no longer stored.
    pub(crate) fn record_removal(&mut self, key: &[u8], version: u64) {
        if version <= self.removed_version(key) {
            return;
        }
        let key_hash = hash(key);
        self.removals.retain(|removal| removal.key_hash != key_hash);
        let index = self.removals.partition_point(|removal| removal.version < version);
        self.removals.insert(index, Removal { key_hash, version });
        if self.removals.len() > REMOVALS_MAX {
            self.removed = self.removed.max(self.removals.remove(0).version);
        }
    }

    /// Returns an upper bound on the versions of the removed rows of `key`.
    pub(crate) fn removed_version(&self, key: &[u8]) -> u64 {
        let key_hash = hash(key);
        let listed = self.removals.iter().find(|removal| removal.key_hash == key_hash);
        self.removed.max(listed.map_or(0, |removal| removal.version))
    }

    /// Returns an upper bound on the versions of all removed rows.
    pub(crate) fn highest_removed_version(&self) -> u64 {
        self.removed.max(self.removals.last().map_or(0, |removal| removal.version))
    }
}

fn hash(key: &[u8]) -> u32 {
    xxh3_64(key) as u32
}
