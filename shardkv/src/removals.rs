//! What a shard remembers of removed rows, so that `AbsentSince` notices a key that came and went.
//!
//! There are no tombstones. The shard's state lists the removed rows with the highest versions by the hashes
//! of their keys, and has one upper bound for all others. A comparison therefore fails needlessly only if
//! more than [`REMOVALS_MAX`] other keys were both written and removed since its read.

use flotilla_types::keys::is_hidden;
use xxhash_rust::xxh3::xxh3_64;

use crate::api::Removal;
use crate::state::ShardState;

/// The length of the list. It is short because every write copies the shard's state.
const REMOVALS_MAX: usize = 16;

impl ShardState {
    /// Records that the row of `key` with this version is no longer stored. No comparison asks since
    /// when a hidden key has been absent.
    pub(crate) fn record_removal(&mut self, key: &[u8], version: u64) {
        if !is_hidden(key) {
            self.add_removal(Removal { key_hash: hash(key), version });
        }
    }

    /// Like [`Self::record_removal`], for a key whose hash is known.
    pub(crate) fn add_removal(&mut self, Removal { key_hash, version }: Removal) {
        if version <= self.removed_version_by_hash(key_hash) {
            return;
        }
        self.removals.retain(|removal| removal.key_hash != key_hash);
        let index = self.removals.partition_point(|removal| removal.version < version);
        self.removals.insert(index, Removal { key_hash, version });
        if self.removals.len() > REMOVALS_MAX {
            self.removed = self.removed.max(self.removals.remove(0).version);
        }
    }

    /// Returns an upper bound on the versions of the removed rows of `key`.
    pub(crate) fn removed_version(&self, key: &[u8]) -> u64 {
        self.removed_version_by_hash(hash(key))
    }

    fn removed_version_by_hash(&self, key_hash: u32) -> u64 {
        let listed = self.removals.iter().find(|removal| removal.key_hash == key_hash);
        self.removed.max(listed.map_or(0, |removal| removal.version))
    }

    /// Records that any key may have been created or removed at any version so far.
    pub(crate) fn forget_key_history(&mut self) {
        self.removed = self.counter;
        self.removals.clear();
        self.databases.set_key_set_versions(self.counter);
        self.tracked_prefixes.clear();
    }
}

fn hash(key: &[u8]) -> u32 {
    xxh3_64(key) as u32
}
