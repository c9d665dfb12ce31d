//! The limits that a node's replicas share, so that its memory and its Raft log do not grow with their
//! number.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Semaphore, SemaphorePermit};

/// The entries that no snapshot covers may take this many snapshot intervals in all replicas together.
const SNAPSHOT_INTERVALS_MAX: u64 = 16;
/// The number of large or expensive batches that a node applies at a time. Each takes a thread, and holds its
/// entries and all values that it changes in memory.
const LARGE_APPLIES_MAX: usize = 4;

/// The usage of all replicas of a node.
pub(crate) struct ReplicaBudgets {
    replicas: AtomicU64,
    /// The bytes that all replicas have appended since their last snapshots.
    appended_bytes: AtomicU64,
    large_applies: Semaphore,
    proposal_bytes: OnceLock<Arc<Semaphore>>,
}

impl Default for ReplicaBudgets {
    fn default() -> Self {
        let large_applies = Semaphore::new(LARGE_APPLIES_MAX);
        Self { replicas: 0.into(), appended_bytes: 0.into(), large_applies, proposal_bytes: OnceLock::new() }
    }
}

impl ReplicaBudgets {
    /// Returns the limit on the queued proposals of all groups, with a permit for each byte. It is twice the
    /// limit of the first group that asks, so that one stalled group cannot use it up.
    pub fn proposal_bytes(&self, group_bytes_max: usize) -> Arc<Semaphore> {
        let bytes = group_bytes_max.saturating_mul(2).min(Semaphore::MAX_PERMITS);
        self.proposal_bytes.get_or_init(|| Arc::new(Semaphore::new(bytes))).clone()
    }

    /// Adds a replica, until the result is dropped.
    pub fn add_replica(self: &Arc<Self>) -> ReplicaShare {
        self.replicas.fetch_add(1, Ordering::Relaxed);
        ReplicaShare { node: self.clone(), appended_bytes: 0.into() }
    }
}

/// One replica's part of the [`ReplicaBudgets`].
pub(crate) struct ReplicaShare {
    node: Arc<ReplicaBudgets>,
    appended_bytes: AtomicU64,
}

impl ReplicaShare {
    /// Returns the bytes that the replica has appended since its last snapshot.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Acquire)
    }

    pub fn add_appended_bytes(&self, bytes: u64) {
        // The node's total comes first, so that a concurrent reset cannot take it below zero.
        self.node.appended_bytes.fetch_add(bytes, Ordering::AcqRel);
        self.appended_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    /// Resets [`Self::appended_bytes`], and returns its previous value.
    pub fn take_appended_bytes(&self) -> u64 {
        let bytes = self.appended_bytes.swap(0, Ordering::AcqRel);
        self.node.appended_bytes.fetch_sub(bytes, Ordering::AcqRel);
        bytes
    }

    /// Returns whether the node's log is over its limit and this replica has more than an equal share of that
    /// limit. It must then take a snapshot before it has appended `snapshot_interval_bytes`.
    ///
    /// Idle replicas may hold the limit by themselves, so the total stays below twice the limit.
    pub fn exceeds_log_share(&self, snapshot_interval_bytes: u64) -> bool {
        let limit = snapshot_interval_bytes.saturating_mul(SNAPSHOT_INTERVALS_MAX);
        self.node.appended_bytes.load(Ordering::Acquire) > limit
            && self.appended_bytes() > limit / self.node.replicas.load(Ordering::Relaxed)
    }

    /// Waits for a permit to apply a large or expensive batch.
    pub async fn large_apply_permit(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.node.large_applies.acquire().await.ok()
    }
}

impl Drop for ReplicaShare {
    fn drop(&mut self) {
        self.take_appended_bytes();
        self.node.replicas.fetch_sub(1, Ordering::Relaxed);
    }
}
