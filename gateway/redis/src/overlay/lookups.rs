//! [`Lookups`]: the counts that `INFO` reports as `keyspace_hits` and `keyspace_misses`.

use bytes::Bytes;

use super::{Overlay, Write};

/// How often commands have read a key that existed, and one that did not.
#[derive(Clone, Copy, Default)]
pub(crate) struct Lookups {
    pub hits: usize,
    pub misses: usize,
}

impl Lookups {
    pub fn add(&mut self, other: Self) {
        self.hits += other.hits;
        self.misses += other.misses;
    }
}

impl Overlay {
    /// Returns the lookups of a command that will read `names`. It observes nothing, because the command
    /// does.
    pub(super) fn lookups_of<'k>(&self, names: impl Iterator<Item = &'k Bytes>) -> Lookups {
        let mut lookups = Lookups::default();
        for key in names.map(|name| self.stored_key(name)) {
            let exists = match self.writes.get(&key) {
                Some(write) => !matches!(write, Write::Delete | Write::PutAndDelete),
                None => self.loaded.get(&key).is_some_and(|loaded| loaded.metadata.is_some()),
            };
            lookups.hits += usize::from(exists);
            lookups.misses += usize::from(!exists);
        }
        lookups
    }
}
