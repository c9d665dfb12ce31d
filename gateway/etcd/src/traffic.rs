//! What one node has served of each keyspace: how much, and up to which revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_etcd_messages::keyspace::{Keyspace, Traffic};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

/// The most keyspaces that have counters. Beyond it, those that are not in use start again at 0.
const KEYSPACES_MAX: usize = 16 * 1024;
/// The most pages of one keyspace's ranges that a node requests at a time. Leaders read pages in the order of
/// arrival, so this bounds how long one tenant can delay another's.
const PAGES_MAX: usize = 16;

/// The fields of a [`Traffic`], the pages in flight, and the latest state that was served.
pub(crate) struct Counters {
    pub reads: AtomicU64,
    pub writes: AtomicU64,
    pub events: AtomicU64,
    pub watchers: AtomicU64,
    pub pages: Semaphore,
    pub latest: Mutex<Progress>,
}

/// How far a keyspace has come. The default is that of one that has not been served yet.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    id: u64,
    /// The latest revision and the compacted one.
    revisions: (i64, i64),
}

impl Progress {
    /// Returns whether a response with `keyspace` could take a client back in time.
    pub fn is_after(self, keyspace: &Keyspace) -> bool {
        self.id != 0 && (self.id != keyspace.id || self.revisions > (keyspace.revision, keyspace.compacted))
    }

    pub fn advance_to(&mut self, keyspace: &Keyspace) {
        let revisions = (keyspace.revision, keyspace.compacted);
        if self.id != keyspace.id || self.revisions < revisions {
            *self = Self { id: keyspace.id, revisions };
        }
    }
}

impl Default for Counters {
    fn default() -> Self {
        let [reads, writes, events, watchers] = Default::default();
        Self { reads, writes, events, watchers, pages: Semaphore::new(PAGES_MAX), latest: Mutex::default() }
    }
}

/// The counters of each keyspace, by name.
#[derive(Default)]
pub(crate) struct TrafficTable(RwLock<BTreeMap<Arc<str>, Arc<Counters>>>);

impl TrafficTable {
    pub fn counters(&self, name: &Arc<str>) -> Arc<Counters> {
        if let Some(counters) = self.0.read().get(name) {
            return counters.clone();
        }
        let mut table = self.0.write();
        if table.len() >= KEYSPACES_MAX {
            table.retain(|_, counters| Arc::strong_count(counters) > 1);
        }
        if table.len() >= KEYSPACES_MAX {
            return Arc::default();
        }
        table.entry(name.clone()).or_default().clone()
    }

    /// Drops the counters of a keyspace that does not exist.
    pub fn remove(&self, name: &str) {
        self.0.write().remove(name);
    }

    pub fn snapshot(&self) -> Vec<Traffic> {
        let traffic = |(name, counters): (&Arc<str>, &Arc<Counters>)| Traffic {
            name: name.to_string(),
            reads: counters.reads.load(Ordering::Relaxed),
            writes: counters.writes.load(Ordering::Relaxed),
            events: counters.events.load(Ordering::Relaxed),
            watchers: counters.watchers.load(Ordering::Relaxed),
        };
        self.0.read().iter().map(traffic).collect()
    }
}
