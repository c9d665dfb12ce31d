//! Concurrency limits. Every call needs a call permit, and a write also needs a lane permit. The limits are
//! per group, so that an unresponsive group cannot block calls to other groups. Each user of a gateway has
//! limits of its own, so that none waits behind the calls of another.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_types::shares::{self, Account, UNMETERED};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// The semaphores of all groups, created on first use.
pub(crate) struct Limits {
    lanes: usize,
    max_in_flight: usize,
    by_group: Mutex<BTreeMap<(u64, Account), Arc<GroupLimits>>>,
}

/// The semaphores of one group.
pub(crate) struct GroupLimits {
    pub gid: u64,
    /// Bounds the writes in flight.
    pub lanes: Semaphore,
    /// Bounds the renewals of locks instead, which must not queue behind writes that wait for a thaw.
    pub renewal_lanes: Semaphore,
    pub calls: Semaphore,
}

impl Limits {
    /// Creates limits that allow `lanes` writes and `max_in_flight` calls per group.
    pub fn new(lanes: usize, max_in_flight: usize) -> Self {
        Self { lanes, max_in_flight, by_group: Mutex::default() }
    }

    pub fn for_group(&self, gid: u64, account: Account) -> Arc<GroupLimits> {
        let share =
            |limit: usize| if account == UNMETERED { limit } else { shares::share(limit as u64, 0) as usize };
        let create = || {
            let lanes = Semaphore::new(share(self.lanes));
            let renewal_lanes = Semaphore::new(share(self.lanes));
            let calls = Semaphore::new(share(self.max_in_flight));
            Arc::new(GroupLimits { gid, lanes, renewal_lanes, calls })
        };
        self.by_group.lock().entry((gid, account)).or_insert_with(create).clone()
    }
}
