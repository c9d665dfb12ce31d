//! Counts what one node serves of each keyspace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_etcd_messages::keyspace::Traffic;
use parking_lot::RwLock;
use tokio::sync::Semaphore;

/// The most keyspaces that have counters. Beyond it, those that are not in use start again at 0.
const KEYSPACES_MAX: usize = 16 * 1024;
/// The most pages of one keyspace's ranges that a node requests at a time. Leaders read pages in the order of
/// arrival, so this bounds how long one tenant can delay another's.
const PAGES_MAX: usize = 16;

/// The fields of a [`Traffic`], and the pages in flight.
pub(crate) struct Counters {
    pub reads: AtomicU64,
    pub writes: AtomicU64,
    pub events: AtomicU64,
    pub watchers: AtomicU64,
    pub pages: Semaphore,
}

impl Default for Counters {
    fn default() -> Self {
        let [reads, writes, events, watchers] = Default::default();
        Self { reads, writes, events, watchers, pages: Semaphore::new(PAGES_MAX) }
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
