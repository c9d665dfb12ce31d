//! What a call waits for before it is made: a place among the calls to the same group and, for a write, one among the writes to it.
//! Each group has its own, so that one that does not answer keeps nothing from the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// The shares of all groups.
pub(crate) struct Limits {
    lanes: usize,
    max_in_flight: usize,
    by_group: Mutex<BTreeMap<u64, Arc<GroupLimits>>>,
}

/// One group's share.
pub(crate) struct GroupLimits {
    /// How many more lanes may be in use.
    pub lanes: Semaphore,
    pub calls: Semaphore,
}

impl Limits {
    /// So much for each group.
    pub fn new(lanes: usize, max_in_flight: usize) -> Self {
        Self { lanes, max_in_flight, by_group: Mutex::default() }
    }

    /// A group's share.
    pub fn for_group(&self, gid: u64) -> Arc<GroupLimits> {
        let create = || {
            let (lanes, calls) = (Semaphore::new(self.lanes), Semaphore::new(self.max_in_flight));
            Arc::new(GroupLimits { lanes, calls })
        };
        self.by_group.lock().entry(gid).or_insert_with(create).clone()
    }
}
