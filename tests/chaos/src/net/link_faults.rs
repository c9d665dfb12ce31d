//! The current fault of each directed link. Fault injectors set it and the proxies apply it.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_test_support::link::{Link, LinkFault};
use parking_lot::Mutex;

/// All directed links, keyed by `(from, to)`. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    links: Arc<Mutex<BTreeMap<(u64, u64), Arc<Link>>>>,
}

impl Links {
    /// Returns the link, creating it in the healthy state on first use.
    pub fn link(&self, from: u64, to: u64) -> Arc<Link> {
        self.links.lock().entry((from, to)).or_default().clone()
    }

    /// Applies `fault` to all `links`.
    pub fn set(&self, links: &[(u64, u64)], fault: &LinkFault) {
        for (from, to) in links {
            self.link(*from, *to).set_fault(fault.clone());
        }
    }

    /// Returns the total number of chunks and connections affected on `links` since the run began.
    pub fn hits(&self, links: &[(u64, u64)]) -> u64 {
        links.iter().map(|(from, to)| self.link(*from, *to).hits()).sum()
    }
}
