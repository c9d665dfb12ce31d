//! How links are.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

/// How one directed link is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum LinkFault {
    /// Bytes pass at once.
    #[default]
    Healthy,
    /// Each piece waits so long, and never overtakes the one before it on the same connection; connections overtake each other.
    Delayed(Range<Duration>),
    /// Bytes wait until the mood changes. New connections are taken and stay silent.
    Stalled,
    /// Connections are reset, new ones too.
    Reset,
    /// The far end has gone, and this one is not told: what is sent vanishes.
    HalfOpen,
}

/// One directed link.
#[derive(Debug)]
pub(crate) struct Link {
    fault: watch::Sender<LinkFault>,
    /// How many pieces or connections a mood other than clear has touched.
    hits: AtomicU64,
}

impl Link {
    /// A view of its mood.
    pub fn fault(&self) -> watch::Receiver<LinkFault> {
        self.fault.subscribe()
    }

    /// Notes that the mood acted on something.
    pub fn record_hit(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }
}

/// All directed links: from whom to whom. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    links: Arc<Mutex<BTreeMap<(u64, u64), Arc<Link>>>>,
}

impl Links {
    /// The link from one to the other.
    pub fn link(&self, from: u64, to: u64) -> Arc<Link> {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        let new =
            || Arc::new(Link { fault: watch::Sender::new(LinkFault::Healthy), hits: AtomicU64::new(0) });
        links.entry((from, to)).or_insert_with(new).clone()
    }

    /// Puts these links into a mood.
    pub fn set(&self, links: &[(u64, u64)], fault: &LinkFault) {
        for (from, to) in links {
            self.link(*from, *to).fault.send_replace(fault.clone());
        }
    }

    /// How much these links' moods have acted on, since the run began.
    pub fn hits(&self, links: &[(u64, u64)]) -> u64 {
        links.iter().map(|(from, to)| self.link(*from, *to).hits.load(Ordering::Relaxed)).sum()
    }
}
