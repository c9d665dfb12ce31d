//! A node's memory budget.
//!
//! The [`MemoryBudget`] divides the memory limit into named [`Share`]s, each of which has a *pool*: a
//! [`Resource`] of bytes. The shares leave at least an eighth of the limit for what they do not count: the
//! program, the replicas' own state, compactions, and temporary copies of large values.
//!
//! That rest has no fixed size, so the node also measures its memory and reports the [`Pressure`], like
//! Envoy's overload manager. Under pressure, every pool but `Applies` admits only a quarter of its capacity.
//!
//! The shares cannot deadlock. A request waits for them in the order `Connections`, `GatewayWrites`,
//! `GatewayReads`, `Applies`, and all of these waits but the last have a timeout. The other pools refuse a
//! request instead of making it wait. An empty pool admits a request of any size, unless the pressure is
//! critical. Only background work waits for `Backups`, and holds no other share meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use flotilla_types::shares::ResourceKind;

use crate::resource::Resource;

const MIB: usize = 1024 * 1024;
/// The lowest memory limit that a node can keep to.
pub const LIMIT_BYTES_MIN: usize = 256 * MIB;
/// The memory limit that is assumed if none is set or detected, as in the simulator.
pub const LIMIT_BYTES_DEFAULT: usize = 4096 * MIB;
/// The places of [`Share::Scripts`].
const SCRIPT_PLACES: usize = 16;

/// A named part of the memory limit. The storage layer measures and enforces the first five itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Share {
    /// RocksDB's block cache.
    BlockCache,
    /// The memtables and write caches of all replicas.
    WriteBuffer,
    /// The memtables of the Raft log.
    LogBuffer,
    /// The Raft log's write queue.
    LogQueue,
    /// The newest log entries of all replicas.
    EntryCache,
    /// The proposals of all groups, until they are applied.
    Proposals,
    /// The large batches that are being applied.
    Applies,
    /// The requests that clients are sending, and the replies that they have not received.
    Connections,
    /// The large writes that the gateway is passing to leaders.
    GatewayWrites,
    /// The replies that the node's replicas are passing to its gateway.
    GatewayReads,
    /// The Lua VMs, and the Redis commands on many elements and etcd ranges, which wait with a timeout.
    Scripts,
    /// The cached pages of Redis collections.
    PageCache,
    /// The increments of a continuous backup, and the dump files that a restore is reading.
    Backups,
    /// The transactions that the node coordinates.
    Transactions,
    /// The requests that wait for the locks of transactions.
    LockWaits,
    /// The writes that wait for the end of a freeze or of a key reservation, and the reserved keys.
    ThawWaits,
    /// The open polls of watchers, without their replies.
    Polls,
}

impl Share {
    /// All shares, in the order of their declaration.
    pub const ALL: [Self; 17] = [
        Self::BlockCache,
        Self::WriteBuffer,
        Self::LogBuffer,
        Self::LogQueue,
        Self::EntryCache,
        Self::Proposals,
        Self::Applies,
        Self::Connections,
        Self::GatewayWrites,
        Self::GatewayReads,
        Self::Scripts,
        Self::PageCache,
        Self::Backups,
        Self::Transactions,
        Self::LockWaits,
        Self::ThawWaits,
        Self::Polls,
    ];

    /// Returns the name in metrics and settings.
    pub fn name(self) -> &'static str {
        self.name_and_bytes(0).0
    }

    /// Returns the name under which the pool counts what users hold, if it does.
    fn kind(self) -> Option<ResourceKind> {
        match self {
            Self::Proposals => Some(ResourceKind::WriteBytes),
            Self::Connections => Some(ResourceKind::ConnectionBytes),
            Self::Transactions => Some(ResourceKind::TransactionBytes),
            Self::LockWaits => Some(ResourceKind::LockWaiterBytes),
            Self::ThawWaits => Some(ResourceKind::ThawWaiterBytes),
            Self::Scripts => Some(ResourceKind::RangeBytes),
            Self::Polls => Some(ResourceKind::PollBytes),
            _ => None,
        }
    }

    /// Returns the [places](crate::resource) that users share if they wait for the pool.
    fn places(self) -> usize {
        if self == Self::Scripts { SCRIPT_PLACES } else { 1 }
    }

    fn name_and_bytes(self, limit: usize) -> (&'static str, usize) {
        match self {
            Self::BlockCache => ("block-cache", (limit.saturating_sub(1024 * MIB) / 4).max(limit / 64 * 3)),
            Self::WriteBuffer => ("write-buffer", (limit / 8).min(512 * MIB)),
            Self::LogBuffer => ("log-buffer", (limit / 16).min(192 * MIB)),
            Self::LogQueue => ("log-queue", (limit / 32).min(256 * MIB)),
            Self::EntryCache => ("entry-cache", (limit / 32).min(1024 * MIB)),
            Self::Proposals => ("proposals", (limit / 16).min(128 * MIB)),
            Self::Applies => ("applies", (limit / 16).min(64 * MIB)),
            Self::Connections => ("connections", (limit / 8).min(128 * MIB)),
            Self::GatewayWrites => ("gateway-writes", (limit / 32).min(256 * MIB)),
            Self::GatewayReads => ("gateway-reads", (limit / 64).min(128 * MIB)),
            Self::Scripts => ("scripts", (limit / 8).min(512 * MIB)),
            Self::PageCache => ("page-cache", (limit / 64).min(256 * MIB)),
            Self::Backups => ("backups", (limit / 16).min(256 * MIB)),
            Self::Transactions => ("transactions", (limit / 64).min(64 * MIB)),
            Self::LockWaits => ("lock-waits", (limit / 64).min(64 * MIB)),
            Self::ThawWaits => ("thaw-waits", (limit / 64).min(64 * MIB)),
            Self::Polls => ("polls", (limit / 32).min(256 * MIB)),
        }
    }
}

/// How close the measured memory of the process is to its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pressure {
    /// The shares apply in full.
    Normal,
    /// The pools admit a quarter of their capacity.
    High,
    /// The node also admits nothing large, and closes the client connections that hold the most memory.
    Critical,
}

impl Pressure {
    /// Returns the pressure of a process that uses `used_bytes` of `limit_bytes`.
    pub fn of(used_bytes: usize, limit_bytes: usize) -> Self {
        // A compaction of the largest values takes about 64 MiB without warning, and writing one takes 48.
        match limit_bytes.saturating_sub(used_bytes) {
            free if free < (limit_bytes / 16).max(72 * MIB) => Self::Critical,
            free if free < (limit_bytes / 8).max(128 * MIB) => Self::High,
            _ => Self::Normal,
        }
    }

    pub(crate) fn load(stored: &AtomicU8) -> Self {
        match stored.load(Ordering::Relaxed) {
            0 => Self::Normal,
            1 => Self::High,
            _ => Self::Critical,
        }
    }
}

/// The pools of one node. Cheap to clone.
#[derive(Clone)]
pub struct MemoryBudget {
    limit_bytes: usize,
    pools: Arc<[Resource; Share::ALL.len()]>,
    pressure: Arc<AtomicU8>,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(LIMIT_BYTES_DEFAULT)
    }
}

impl MemoryBudget {
    /// Divides `limit_bytes` into shares.
    pub fn new(limit_bytes: usize) -> Self {
        Self::divide(limit_bytes, None, Arc::default())
    }

    /// Returns a budget with new pools for `limit_bytes`, which follows the pressure of this one.
    /// `block_cache_bytes` replaces the size of that share.
    pub fn resized(&self, limit_bytes: usize, block_cache_bytes: Option<usize>) -> Self {
        Self::divide(limit_bytes, block_cache_bytes, self.pressure.clone())
    }

    fn divide(limit_bytes: usize, block_cache_bytes: Option<usize>, pressure: Arc<AtomicU8>) -> Self {
        let pools = Share::ALL.map(|share| {
            let chosen = block_cache_bytes.filter(|_| share == Share::BlockCache);
            let capacity = chosen.unwrap_or(share.name_and_bytes(limit_bytes).1);
            // Applying entries frees memory, and a replica whose disk hangs keeps its permit.
            let pressure = if share == Share::Applies { None } else { Some(pressure.clone()) };
            Resource::pool(share.kind(), capacity, share.places(), pressure)
        });
        Self { limit_bytes, pools: Arc::new(pools), pressure }
    }

    /// Returns the memory limit.
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Returns the pool of `share`.
    pub fn pool(&self, share: Share) -> &Resource {
        &self.pools[share as usize]
    }

    /// Returns the size of `share`.
    pub fn bytes(&self, share: Share) -> usize {
        self.pool(share).capacity()
    }

    /// Returns the pressure that was last set.
    pub fn pressure(&self) -> Pressure {
        Pressure::load(&self.pressure)
    }

    /// Records the result of a measurement.
    pub fn set_pressure(&self, pressure: Pressure) {
        self.pressure.store(pressure as u8, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_types::shares::UNMETERED;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn shares_leave_an_eighth_of_every_supported_limit_free() {
        assert!(Share::ALL.into_iter().enumerate().all(|(index, share)| share as usize == index));
        for limit in (LIMIT_BYTES_MIN..=1024 * 1024 * MIB).step_by(8 * MIB) {
            let total: usize = Share::ALL.iter().map(|share| share.name_and_bytes(limit).1).sum();
            assert!((limit / 4..=limit - limit / 8).contains(&total), "{total} of {limit}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_request_waits_for_the_end_of_critical_pressure() {
        let budget = MemoryBudget::default();
        budget.set_pressure(Pressure::Critical);
        assert!(budget.pool(Share::Proposals).try_acquire(UNMETERED, 1000).is_ok());
        assert!(budget.pool(Share::Applies).try_acquire(UNMETERED, 8 * MIB).is_ok());
        let mut large = Box::pin(budget.pool(Share::GatewayWrites).acquire(UNMETERED, 8 * MIB));
        assert!(large.as_mut().now_or_never().is_none());
        budget.set_pressure(Pressure::High);
        assert!(tokio::time::timeout(Duration::from_secs(1), large).await.is_ok());
    }

    #[test]
    fn pressure_shrinks_the_pools_while_it_lasts() {
        let process = MemoryBudget::default();
        let node = process.resized(LIMIT_BYTES_MIN, None);
        let pool = node.pool(Share::Proposals);
        let _quarter = pool.try_acquire(UNMETERED, pool.capacity() / 4);
        for (used_mib, pressure) in [(150, Pressure::High), (200, Pressure::Critical), (90, Pressure::Normal)]
        {
            process.set_pressure(Pressure::of(used_mib * MIB, LIMIT_BYTES_MIN));
            assert_eq!(node.pressure(), pressure);
            assert_eq!(pool.try_acquire(UNMETERED, 1).is_ok(), pressure == Pressure::Normal);
        }
    }
}
