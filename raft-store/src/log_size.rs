//! Limits the size of a node's Raft log, so that it does not grow with the number of replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The entries that no snapshot covers may take this many snapshot intervals in all replicas together.
const SNAPSHOT_INTERVALS_MAX: u64 = 16;

/// The usage of all replicas of a node.
#[derive(Default)]
pub(crate) struct LogSize {
    replicas: AtomicU64,
    /// The bytes that all replicas have appended since their last snapshots.
    appended_bytes: AtomicU64,
}

impl LogSize {
    /// Adds a replica, until the result is dropped.
    pub fn add_replica(self: &Arc<Self>) -> ReplicaShare {
        self.replicas.fetch_add(1, Ordering::Relaxed);
        ReplicaShare { node: self.clone(), appended_bytes: 0.into() }
    }
}

/// One replica's part of the [`LogSize`].
pub(crate) struct ReplicaShare {
    node: Arc<LogSize>,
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
}

impl Drop for ReplicaShare {
    fn drop(&mut self) {
        self.take_appended_bytes();
        self.node.replicas.fetch_sub(1, Ordering::Relaxed);
    }
}
