//! Counts the operations of each shard, and what they cost.
//!
//! The costs follow the throughput of CPU-bound clusters in `wiki/Performance.md`, with values of 256 bytes:
//!
//! | measured | in gets | cost in reads |
//! |---|---|---|
//! | a put | 3.1 to 4.3 | 4 for a write |
//! | a transaction of two puts in two groups | 18 | 9 for such a write |
//! | a scan of 100 rows in 64 shards | 23 | 1 per page, 1/8 per shard and per row, and 1 per 8 KiB |
//!
//! The bytes of any operation count as they do in a scan: each 8 KiB of its key and value add its cost again.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use flotilla_proto::kv_v1::{BusyKey, Op, Txn};
use flotilla_types::limits::SHARDS_MAX;
use flotilla_types::{ShardId, shard_of_key};

use super::busy_keys::KeySample;

/// The cost of reading a small key. The unit of all costs is that of reading one byte.
pub const READ_COST: u64 = 8 * 1024;

/// How an operation uses a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// One step of an iterator: a row of a scan, an event of a watch, or the seek in a shard.
    Row,
    /// A get or a comparison.
    Read,
    /// A write that takes one log entry, even if its condition fails.
    Write,
    /// A write of a transaction across groups.
    CrossGroupWrite,
}

impl Access {
    fn cost(self, bytes: usize) -> u64 {
        let bytes = bytes as u64;
        match self {
            Self::Row => READ_COST / 8 + bytes,
            Self::Read => READ_COST + bytes,
            Self::Write => 4 * (READ_COST + bytes),
            Self::CrossGroupWrite => 9 * (READ_COST + bytes),
        }
    }
}

/// The work that a node has done for a shard since it started. The numbers wrap around.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// The operations on keys, including the rows of scans and the events of watches.
    pub ops: u64,
    /// The requests that may write. A transaction is one, as it is for the write throttle of a move.
    pub writes: u64,
    /// The cost of all work. See [`READ_COST`].
    pub cost: u64,
}

impl Totals {
    /// Returns the work that was done after `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            ops: self.ops.wrapping_sub(earlier.ops),
            writes: self.writes.wrapping_sub(earlier.writes),
            cost: self.cost.wrapping_sub(earlier.cost),
        }
    }
}

/// The [`Totals`] of all shards. Counting an operation takes two or three relaxed atomic additions.
pub struct Counters {
    shards: Vec<ShardCounters>,
    /// The length of the prefix of `shards` that is in use. Most clusters have far fewer than `SHARDS_MAX`.
    used: AtomicUsize,
    pub(super) busy_keys: KeySample,
}

#[derive(Default)]
struct ShardCounters {
    ops: AtomicU64,
    writes: AtomicU64,
    cost: AtomicU64,
}

impl Default for Counters {
    fn default() -> Self {
        let shards = (0..SHARDS_MAX).map(|_| ShardCounters::default()).collect();
        Self { shards, used: AtomicUsize::new(0), busy_keys: KeySample::default() }
    }
}

impl Counters {
    /// Counts a request that has one operation, which reads or writes `value_bytes`.
    pub(crate) fn record_op(&self, shard: ShardId, key: &[u8], access: Access, value_bytes: usize) {
        self.record_key(shard, key, access, value_bytes);
        if access == Access::Write {
            self.record_write_request(shard);
        }
    }

    /// Counts the part of a transaction that one group executes, in a cluster of `shards` shards. `write` is
    /// the kind of its writes.
    ///
    /// Everything in it has a cost, but only its longer branch counts as operations. The values that it
    /// returns are left to [`Self::record_result`].
    pub(crate) fn record_txn(&self, part: &Txn, shards: u32, write: Access) {
        for compare in &part.compares {
            self.record_work(shard_of_key(&compare.key, shards), Access::Read, compare.key.len());
        }
        let is_then_longer = part.then_ops.len() >= part.else_ops.len();
        let mut written = BTreeSet::new();
        for succeeded in [true, false] {
            for op in part.branch(succeeded) {
                let Some(key) = op.key() else { continue };
                let shard = shard_of_key(key, shards);
                let access = if op.is_read_only() { Access::Read } else { write };
                if succeeded == is_then_longer {
                    self.record_key(shard, key, access, value_bytes(op));
                } else {
                    self.record_work(shard, access, key.len() + value_bytes(op));
                }
                if access == write && written.insert(shard) {
                    self.record_write_request(shard);
                }
            }
        }
    }

    /// Adds the size of what a transaction has read in a shard.
    pub(crate) fn record_result(&self, shard: ShardId, bytes: usize) {
        self.add_cost(shard, bytes as u64);
    }

    /// Counts a page of a scan or a response of a watch, without its rows. It has examined `shards`.
    pub(crate) fn record_page(&self, shards: impl Iterator<Item = ShardId> + Clone) {
        let cost = Access::Row.cost(0) + READ_COST / shards.clone().count().max(1) as u64;
        shards.for_each(|shard| self.add_cost(shard, cost));
    }

    /// Counts work that is not an operation of a client.
    pub(crate) fn record_work(&self, shard: ShardId, access: Access, bytes: usize) {
        self.add_cost(shard, access.cost(bytes));
    }

    fn record_key(&self, shard: ShardId, key: &[u8], access: Access, value_bytes: usize) {
        self.record_work(shard, access, key.len() + value_bytes);
        if let Some(counters) = self.shards.get(shard.get() as usize) {
            self.busy_keys.offer(shard, key, counters.ops.fetch_add(1, Ordering::Relaxed));
        }
    }

    fn record_write_request(&self, shard: ShardId) {
        if let Some(counters) = self.shards.get(shard.get() as usize) {
            counters.writes.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn add_cost(&self, shard: ShardId, cost: u64) {
        let index = shard.get() as usize;
        let Some(counters) = self.shards.get(index) else { return };
        counters.cost.fetch_add(cost, Ordering::Relaxed);
        // Every operation passes here, so avoid the atomic write when possible.
        if self.used() <= index {
            self.used.fetch_max(index + 1, Ordering::Relaxed);
        }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns the work that this node has done for a shard.
    pub fn totals(&self, shard: ShardId) -> Totals {
        self.shards.get(shard.get() as usize).map_or_else(Totals::default, |counters| Totals {
            ops: counters.ops.load(Ordering::Relaxed),
            writes: counters.writes.load(Ordering::Relaxed),
            cost: counters.cost.load(Ordering::Relaxed),
        })
    }

    /// Returns the cost of all shards together. It wraps around.
    pub(crate) fn total_cost(&self) -> u64 {
        let costs = self.shards[..self.used()].iter().map(|counters| counters.cost.load(Ordering::Relaxed));
        costs.fold(0, u64::wrapping_add)
    }

    /// Returns the keys that stand out in their shards, by shard and with the busiest first.
    pub fn busy_keys(&self) -> Vec<BusyKey> {
        self.busy_keys.busiest()
    }
}

/// Returns the size of the values in an operation.
pub(crate) fn value_bytes(op: &Op) -> usize {
    op.kind.iter().flat_map(|kind| kind.values()).map(<[u8]>::len).sum()
}
