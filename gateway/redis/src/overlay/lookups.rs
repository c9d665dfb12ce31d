//! [`Lookups`]: the counts that `INFO` reports as `keyspace_hits` and `keyspace_misses`.

use super::{Overlay, Write};
use crate::batch::AtomicBatch;
use crate::command::Request;
use crate::value::Value;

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

    /// Adds the lookups of a batch that has taken effect with `replies`. Its earlier runs do not count.
    pub fn add_batch(&mut self, batch: &AtomicBatch, replies: &[Value]) {
        if let Some(on_overlay) = batch.effects.lock().lookups.take() {
            return self.add(on_overlay);
        }
        // The only direct commands that read a key reply with its value.
        for (_, reply) in batch.actions.iter().zip(replies).filter(|(it, _)| it.request.is_get()) {
            self.hits += usize::from(matches!(reply, Value::Bulk(_)));
            self.misses += usize::from(matches!(reply, Value::Null));
        }
    }
}

impl Overlay {
    /// Returns the lookups of a command that is about to run. It observes nothing, because the command does.
    pub(super) fn lookups_of(&self, request: &Request) -> Lookups {
        let mut lookups = Lookups::default();
        for key in request.read_keys().map(|name| self.stored_key(name)) {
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
