//! Remembers which keys had large values, so that their next get goes to the large client at once.
//!
//! A leader refuses a large value to the small client only after it has read that value. A wrong guess costs
//! that read, or a turn among the connection's large requests.

use std::hash::{DefaultHasher, Hasher};
use std::sync::atomic::{AtomicU32, Ordering};

const SLOTS: usize = 4096;

/// A direct-mapped cache of the keys' hashes. An empty slot holds 0.
pub(crate) struct LargeKeys(Box<[AtomicU32]>);

/// The slot of one key.
pub(crate) struct SizeHint<'a> {
    slot: &'a AtomicU32,
    tag: u32,
}

impl Default for LargeKeys {
    fn default() -> Self {
        Self(std::iter::repeat_with(AtomicU32::default).take(SLOTS).collect())
    }
}

impl LargeKeys {
    pub fn hint(&self, key: &[u8]) -> SizeHint<'_> {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        let hash = hasher.finish();
        SizeHint { slot: &self.0[hash as usize % SLOTS], tag: (hash >> 32) as u32 | 1 }
    }
}

impl SizeHint<'_> {
    pub fn is_large(&self) -> bool {
        self.slot.load(Ordering::Relaxed) == self.tag
    }

    /// Records the size of the value that a get has found.
    pub fn record(&self, is_large: bool) {
        if is_large != self.is_large() {
            self.slot.store(if is_large { self.tag } else { 0 }, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_large_until_its_own_value_is_small() {
        let keys = LargeKeys::default();
        keys.hint(b"video").record(true);
        for other in (0..10 * SLOTS).map(usize::to_be_bytes) {
            assert!(!keys.hint(&other).is_large());
            keys.hint(&other).record(false);
        }
        assert!(keys.hint(b"video").is_large());
        keys.hint(b"video").record(false);
        assert!(!keys.hint(b"video").is_large());
    }
}
