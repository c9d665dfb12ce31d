//! The current fault of each directed link. Fault injectors set it and the proxies apply it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

/// The fault applied to one directed link.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum LinkFault {
    /// Data is forwarded immediately.
    #[default]
    Healthy,
    /// Each chunk of data (one read from the socket) is delayed by a random duration in this range. Order is
    /// preserved within a connection but not across connections.
    Delayed(Range<Duration>),
    /// Data is held until the fault changes. New connections are accepted but not forwarded.
    Stalled,
    /// Existing and new connections are reset.
    Reset,
    /// Data is silently discarded, as if the peer had disappeared without closing the connection.
    HalfOpen,
}

/// One directed link.
#[derive(Debug)]
pub(crate) struct Link {
    fault: watch::Sender<LinkFault>,
    /// The number of chunks and connections that faults have affected.
    hits: AtomicU64,
}

impl Link {
    /// Subscribes to the link's fault.
    pub fn fault(&self) -> watch::Receiver<LinkFault> {
        self.fault.subscribe()
    }

    /// Records that the fault affected a chunk or a connection.
    pub fn record_hit(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }
}

/// All directed links, keyed by `(from, to)`. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    links: Arc<Mutex<BTreeMap<(u64, u64), Arc<Link>>>>,
}

impl Links {
    /// Returns the link, creating it in the healthy state on first use.
    pub fn link(&self, from: u64, to: u64) -> Arc<Link> {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let new =
            || Arc::new(Link { fault: watch::Sender::new(LinkFault::Healthy), hits: AtomicU64::new(0) });
        links.entry((from, to)).or_insert_with(new).clone()
    }

    /// Applies `fault` to all `links`.
    pub fn set(&self, links: &[(u64, u64)], fault: &LinkFault) {
        for (from, to) in links {
            self.link(*from, *to).fault.send_replace(fault.clone());
        }
    }

    /// Returns the total number of chunks and connections affected on `links` since the run began.
    pub fn hits(&self, links: &[(u64, u64)]) -> u64 {
        links.iter().map(|(from, to)| self.link(*from, *to).hits.load(Ordering::Relaxed)).sum()
    }
}
