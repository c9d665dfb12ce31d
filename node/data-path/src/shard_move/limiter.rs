//! The limits on moves into this node: concurrent moves, bytes per second, and the size of a chunk.
//!
//! The first two are cluster settings. A change takes effect at once, also for a waiting chunk.
//!
//! The concurrency limit is a semaphore whose permits are called *move slots*; they are unrelated to the
//! slots that keys hash to. A move holds one from its first chunk until the seal. If moves took turns chunk
//! by chunk instead, each would accumulate changes for as long as all of them take. A move loses its slot
//! when a chunk fails, so two groups that wait for each other's shards cannot deadlock.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_node_base::controller::topology::Topology;
use flotilla_proto::kv_v1::{TransferCursor, TransferPhase};
use flotilla_resources::RateLimiter;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::MoveKey;
use super::duty_cycle::ClientTraffic;

/// The size of a chunk of data rows in the base phase while there is client traffic. Writes to the target
/// group queue behind each chunk in the Raft log, so this trades their tail latency against the speed of the
/// move.
const BUSY_BASE_CHUNK_BYTES: usize = 2 * 1024 * 1024;
/// The size of a chunk of session rows, or of the delta phase, while there is client traffic. Such chunks are
/// applied row by row instead of being ingested as an SST.
const BUSY_DELTA_CHUNK_BYTES: usize = 256 * 1024;
/// Replaces [`BUSY_DELTA_CHUNK_BYTES`] once a round of the delta phase was no smaller than the previous one.
/// Small chunks would spend most of their time queueing.
const CATCH_UP_CHUNK_BYTES: usize = 1024 * 1024;
/// How long a move keeps its slot between two chunks. After that, the move's leader has probably changed.
const IDLE_SLOT_TIMEOUT: Duration = Duration::from_secs(1);
/// A chunk is charged to the rate limit in slices, this many per second. The rate limiter does not refund a
/// cancelled wait, so this bounds what a cancelled move costs the others.
const SLICES_PER_SECOND: u64 = 20;

/// The permission to copy one shard.
pub type MoveSlot = OwnedSemaphorePermit;

/// Limits on the moves into one node.
#[derive(Clone, Copy, Debug)]
pub struct MoveLimits {
    /// The maximum number of concurrent moves.
    pub moves_max: usize,
    /// The maximum rate of all moves together; 0 means no limit.
    pub bytes_per_second: u64,
    /// The maximum size of a chunk, which a move uses while there is no client traffic.
    pub chunk_bytes: usize,
}

/// Enforces [`MoveLimits`]. Cheap to clone.
#[derive(Clone)]
pub struct MoveLimiter(Arc<Inner>);

struct Inner {
    topology: Topology,
    node_limits: MoveLimits,
    slots: Arc<Semaphore>,
    /// The current number of slots, including those in use.
    slot_count: Mutex<usize>,
    /// The slots of moves that are between two chunks, and since when.
    kept: Mutex<BTreeMap<MoveKey, (MoveSlot, Instant)>>,
    rate: RateLimiter,
}

impl MoveLimiter {
    /// Creates a limiter that applies `node_limits` where the cluster settings in `topology` do not override
    /// them.
    pub fn new(topology: Topology, node_limits: MoveLimits) -> Self {
        Self(Arc::new(Inner {
            topology,
            node_limits,
            slots: Arc::new(Semaphore::new(node_limits.moves_max)),
            slot_count: Mutex::new(node_limits.moves_max),
            kept: Mutex::default(),
            rate: RateLimiter::new(node_limits.bytes_per_second),
        }))
    }

    fn limits(&self) -> MoveLimits {
        let settings = self.0.topology.current().registry.settings.unwrap_or_default();
        let node_limits = self.0.node_limits;
        let moves_max = settings.moves_max.and_then(|moves| usize::try_from(moves).ok());
        MoveLimits {
            moves_max: moves_max.unwrap_or(node_limits.moves_max).max(1),
            bytes_per_second: settings.move_bytes_per_second.unwrap_or(node_limits.bytes_per_second),
            ..node_limits
        }
    }

    /// Waits for a slot. Callers are served in order of arrival.
    pub(super) async fn acquire_slot(&self) -> Option<MoveSlot> {
        let mut acquire = pin!(self.0.slots.clone().acquire_owned());
        loop {
            self.resize(self.limits().moves_max);
            self.0.kept.lock().retain(|_, (_, since)| since.elapsed() < IDLE_SLOT_TIMEOUT);
            if let Ok(slot) = timeout(IDLE_SLOT_TIMEOUT, acquire.as_mut()).await {
                return slot.ok();
            }
        }
    }

    /// Keeps `slot` for the move's next chunk, unless the limit has been lowered below the number of
    /// slots.
    pub(super) fn keep_slot(&self, key: MoveKey, slot: MoveSlot) {
        let target = self.limits().moves_max;
        let mut count = self.0.slot_count.lock();
        if *count > target {
            *count -= 1;
            slot.forget();
        } else {
            self.0.kept.lock().insert(key, (slot, Instant::now()));
        }
    }

    /// Takes the slot that was kept for the move. Dropping the slot frees it.
    pub(super) fn take_slot(&self, key: MoveKey) -> Option<MoveSlot> {
        self.0.kept.lock().remove(&key).map(|(slot, _)| slot)
    }

    /// Returns the number of moves that hold a slot.
    pub(super) fn slots_in_use(&self) -> usize {
        self.0.slot_count.lock().saturating_sub(self.0.slots.available_permits())
    }

    fn resize(&self, target: usize) {
        let mut count = self.0.slot_count.lock();
        if target > *count {
            self.0.slots.add_permits(target - *count);
            *count = target;
        } else if target < *count {
            // Slots that are in use are removed by `keep_slot`.
            *count -= self.0.slots.forget_permits(*count - target);
        }
    }

    /// Waits until `bytes` more bytes fit the rate limit.
    pub(super) async fn acquire_bytes(&self, bytes: u64) {
        let mut topology = self.0.topology.watch();
        let mut remaining = bytes;
        while remaining > 0 {
            let rate = self.limits().bytes_per_second;
            self.0.rate.set_rate(rate);
            if rate == 0 {
                return;
            }
            let slice = remaining.min(rate.div_ceil(SLICES_PER_SECOND));
            let rate_changed = topology.wait_for(|cached| {
                let configured = cached.registry.settings.and_then(|settings| settings.move_bytes_per_second);
                configured.unwrap_or(self.0.node_limits.bytes_per_second) != rate
            });
            tokio::select! {
                biased;
                () = self.0.rate.acquire(slice) => remaining -= slice,
                true = async { rate_changed.await.is_ok() } => {}
            }
        }
    }

    /// Returns the size of the chunk to request at `cursor`.
    pub(super) fn chunk_bytes(&self, cursor: &TransferCursor, traffic: ClientTraffic) -> usize {
        let MoveLimits { moves_max, bytes_per_second, chunk_bytes } = self.limits();
        let target = match cursor.phase() {
            _ if traffic == ClientTraffic::Idle => chunk_bytes,
            TransferPhase::Rows => BUSY_BASE_CHUNK_BYTES,
            // A round has failed to shrink, or the shard is sealed.
            _ if cursor.rounds > 1 => CATCH_UP_CHUNK_BYTES,
            _ => BUSY_DELTA_CHUNK_BYTES,
        };
        // Under a rate limit each move should still request two chunks a second, because the source's write
        // throttle expires between rarer requests.
        let rate = usize::try_from(bytes_per_second).ok().filter(|rate| *rate > 0).unwrap_or(usize::MAX);
        target.min((rate / moves_max / 2).max(BUSY_DELTA_CHUNK_BYTES)).min(chunk_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;

    use flotilla_proto::ctrl_v1::{ClusterSettings, Registry};
    use flotilla_raft_store::{RocksDisk, RocksOptions};
    use flotilla_types::{ConfigNum, GroupId, ShardId};

    use super::*;

    fn topology() -> (tempfile::TempDir, Topology) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let topology = Topology::open(disk, dir.path()).expect("open the topology cache");
        (dir, topology)
    }

    async fn is_waiting(acquire: Pin<&mut impl Future<Output = Option<MoveSlot>>>) -> bool {
        timeout(Duration::from_millis(100), acquire).await.is_err()
    }

    fn limiter(topology: &Topology, moves_max: usize, bytes_per_second: u64) -> MoveLimiter {
        MoveLimiter::new(topology.clone(), MoveLimits { moves_max, bytes_per_second, chunk_bytes: 4 << 20 })
    }

    #[tokio::test]
    async fn chunk_size_depends_on_traffic_phase_and_rate_limit() {
        let (_dir, topology) = topology();
        let delta =
            |rounds| TransferCursor { phase: TransferPhase::Delta.into(), rounds, ..Default::default() };
        let base = TransferCursor::default();
        let unlimited = limiter(&topology, 2, 0);
        assert_eq!(unlimited.chunk_bytes(&base, ClientTraffic::Idle), 4 << 20);
        assert_eq!(unlimited.chunk_bytes(&base, ClientTraffic::Busy), BUSY_BASE_CHUNK_BYTES);
        let sizes = [1, 2, u32::MAX].map(|rounds| unlimited.chunk_bytes(&delta(rounds), ClientTraffic::Busy));
        assert_eq!(sizes, [BUSY_DELTA_CHUNK_BYTES, CATCH_UP_CHUNK_BYTES, CATCH_UP_CHUNK_BYTES]);
        let limited = [1000, 2_000_000, u64::MAX]
            .map(|rate| limiter(&topology, 2, rate).chunk_bytes(&delta(2), ClientTraffic::Busy));
        assert_eq!(limited, [BUSY_DELTA_CHUNK_BYTES, 500_000, CATCH_UP_CHUNK_BYTES]);
        let small = MoveLimiter::new(topology, MoveLimits { chunk_bytes: 100, ..unlimited.limits() });
        assert_eq!(
            small.chunk_bytes(&delta(2), ClientTraffic::Busy),
            100,
            "never more than the node's setting"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_wait_does_not_delay_other_moves() {
        let (_dir, topology) = topology();
        let limiter = limiter(&topology, 2, 1000);
        assert!(timeout(Duration::from_secs(1), limiter.acquire_bytes(1 << 20)).await.is_err());
        assert!(timeout(Duration::from_millis(200), limiter.acquire_bytes(100)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn move_keeps_its_slot_between_chunks_until_timeout() {
        let (_dir, topology) = topology();
        let limiter = limiter(&topology, 1, 0);
        let key = |shard| MoveKey { gid: GroupId(1), config: ConfigNum(1), shard: ShardId(shard) };
        let slot = limiter.acquire_slot().await.expect("the slot is free");
        let mut other = pin!(limiter.acquire_slot());
        assert!(is_waiting(other.as_mut()).await, "only one move may run");
        limiter.keep_slot(key(1), slot);
        assert!(is_waiting(other.as_mut()).await, "the move keeps its slot between chunks");
        let slot = limiter.take_slot(key(1)).expect("the slot was kept");
        assert!(limiter.take_slot(key(1)).is_none() && is_waiting(other.as_mut()).await);
        // The shard is sealed, or a chunk failed.
        drop(slot);
        let slot = other.await.expect("the waiting move gets the slot");
        // The group's leader changes, so this slot is never taken.
        limiter.keep_slot(key(2), slot);
        let start = Instant::now();
        let slot = limiter.acquire_slot().await.expect("the idle slot is freed");
        assert!(start.elapsed() <= 2 * IDLE_SLOT_TIMEOUT, "{:?}", start.elapsed());
        // Lowering the limit from three to one removes two slots without waiting for their moves to finish.
        let set = |revision, moves_max| {
            let settings = Some(ClusterSettings { moves_max, ..ClusterSettings::default() });
            topology.update(None, Some(Registry { revision, settings, ..Registry::default() }));
        };
        set(1, Some(3));
        let all = [
            slot,
            limiter.acquire_slot().await.expect("second slot"),
            limiter.acquire_slot().await.expect("third slot"),
        ];
        set(2, Some(1));
        all.into_iter().zip(3..).for_each(|(slot, shard)| limiter.keep_slot(key(shard), slot));
        assert_eq!((3..=5).filter(|shard| limiter.take_slot(key(*shard)).is_some()).count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn cluster_settings_override_the_nodes_limits_at_once() {
        let (_dir, topology) = topology();
        let limiter = limiter(&topology, 2, 1000);
        let set = |revision, move_bytes_per_second, moves_max| {
            let settings = Some(ClusterSettings { move_bytes_per_second, moves_max, ..Default::default() });
            topology.update(None, Some(Registry { revision, settings, ..Registry::default() }));
        };
        let timed = async |bytes| {
            let start = Instant::now();
            limiter.acquire_bytes(bytes).await;
            start.elapsed().as_millis()
        };
        assert_eq!(timed(1000).await, 1000, "the node setting applies");
        set(1, Some(10_000), Some(3));
        assert_eq!(timed(1000).await, 100, "the cluster setting applies");
        let held = [limiter.acquire_slot().await, limiter.acquire_slot().await, limiter.acquire_slot().await];
        set(2, Some(0), Some(1));
        assert_eq!(timed(1 << 40).await, 0, "no limit");
        drop(held);
        set(3, Some(u64::MAX), Some(1));
        assert_eq!(timed(1 << 20).await, 0, "a huge limit");
        let slot = limiter.acquire_slot().await;
        assert!(slot.is_some() && limiter.0.slots.available_permits() == 0, "only one move may run");
        set(4, None, None);
        assert!(limiter.acquire_slot().await.is_some(), "the node setting applies again");
        assert_eq!(timed(500).await, 500);
        // Raising the rate limit also releases callers that are already waiting.
        set(5, Some(1), None);
        let raised = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            set(6, Some(0), None);
        };
        let start = Instant::now();
        tokio::join!(limiter.acquire_bytes(1 << 30), limiter.acquire_bytes(1 << 30), raised);
        assert!(start.elapsed() == Duration::from_secs(1), "{:?}", start.elapsed());
    }
}
