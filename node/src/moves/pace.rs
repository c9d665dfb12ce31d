//! How fast moves go: slots, bytes a second, and who comes first.
//!
//! The cluster's settings count at once, also for a piece that waits; what they leave open is the node's own setting. While clients are
//! at work, on this node or at the old owner, a move takes small pieces and rests after each for as long as it took, up to a bound: clients come first,
//! and a large piece in the log is a pause for whoever stands behind it.
//!
//! A shard keeps its slot from piece to piece: were all copied in turn, each would gather changes for as long as all take. It loses it
//! when a piece fails, so no two groups that wait for each other's shards wait for ever.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::{TransferCursor, TransferPhase};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Key;
use crate::balance::Loads;
use crate::topology::Topology;

/// How large a piece of rows is at most while clients are at work: enough to travel as a table. Smaller ones go through the log, the write
/// buffers and merges of every replica, which clients feel more than one table.
const BUSY_ROWS_BYTES: usize = 1024 * 1024;
/// The same for sessions and changes, which are applied one by one.
const BUSY_CHUNK_BYTES: usize = 256 * 1024;
/// The same for a copy that does not keep up. Each piece queues behind the writers, at both owners: small ones would be mostly waiting.
const BEHIND_CHUNK_BYTES: usize = 1024 * 1024;
/// How large one is after one that was slow: it must come before the old owner is given up as silent.
const CAREFUL_CHUNK_BYTES: usize = 1024 * 1024;
/// What took no longer, from the question to the commit, may be followed by one that is so many times as large.
const QUICK: Duration = Duration::from_millis(250);
const GROWTH: usize = 4;
/// The longest rest after one piece: a move must go on, however slow everything is.
const REST_MAX: Duration = Duration::from_millis(100);
/// How long a slot is kept for the next piece, which follows when the last one is committed at the latest. After that others may have it:
/// nobody may lead the move here any more.
const KEEP: Duration = Duration::from_secs(1);
/// Whoever waits for the speed limit looks at it again after so long.
const STEP: Duration = Duration::from_millis(50);
/// So late a timer may be, and the next piece goes on from when it should have fired.
const SLACK: Duration = Duration::from_millis(5);

/// What a shard needs to be copied.
pub type Slot = OwnedSemaphorePermit;

/// The node's limits on moves; cheap to clone.
#[derive(Clone)]
pub struct Pace(Arc<Inner>);

struct Inner {
    topology: Topology,
    loads: Loads,
    own: Limits,
    slots: Arc<Semaphore>,
    /// How many slots there are now, held ones included.
    slots_now: Mutex<usize>,
    /// Slots of shards that are between two pieces, since when.
    kept: Mutex<BTreeMap<Key, (Slot, Instant)>>,
    /// Held by the piece that the speed limit lets through now; the others wait in order.
    flowing: Semaphore,
    /// When the last one was through.
    free_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, Debug)]
struct Limits {
    moves: usize,
    bytes_per_second: u64,
}

impl Pace {
    /// The node's own limits, where the cluster's settings say nothing.
    pub fn new(topology: Topology, loads: Loads, moves: usize, bytes_per_second: u64) -> Self {
        Self(Arc::new(Inner {
            topology,
            loads,
            own: Limits { moves, bytes_per_second },
            slots: Arc::new(Semaphore::new(moves)),
            slots_now: Mutex::new(moves),
            kept: Mutex::default(),
            flowing: Semaphore::new(1),
            free_at: Mutex::new(None),
        }))
    }

    fn limits(&self) -> Limits {
        let settings = self.0.topology.now().directory.settings.unwrap_or_default();
        let own = self.0.own;
        let moves = settings.moves_max.and_then(|moves| usize::try_from(moves).ok()).unwrap_or(own.moves);
        Limits {
            moves: moves.max(1),
            bytes_per_second: settings.move_bytes_per_second.unwrap_or(own.bytes_per_second),
        }
    }

    /// Waits for a slot, in order of asking.
    pub async fn slot(&self) -> Option<Slot> {
        let mut turn = pin!(self.0.slots.clone().acquire_owned());
        loop {
            self.resize(self.limits().moves);
            self.0.kept.lock().retain(|_, (_, since)| since.elapsed() < KEEP);
            if let Ok(slot) = timeout(KEEP, turn.as_mut()).await {
                return slot.ok();
            }
        }
    }

    /// A piece is done, and the shard's next one follows: it keeps its slot, unless there are to be fewer.
    pub fn keep(&self, key: Key, slot: Slot) {
        let wanted = self.limits().moves;
        let mut now = self.0.slots_now.lock();
        if *now > wanted {
            *now -= 1;
            slot.forget();
        } else {
            self.0.kept.lock().insert(key, (slot, Instant::now()));
        }
    }

    /// The slot that the shard has kept. Dropped, it goes to whoever waits.
    pub fn kept(&self, key: Key) -> Option<Slot> {
        self.0.kept.lock().remove(&key).map(|(slot, _)| slot)
    }

    fn resize(&self, wanted: usize) {
        let mut now = self.0.slots_now.lock();
        if wanted > *now {
            self.0.slots.add_permits(wanted - *now);
            *now = wanted;
        } else if wanted < *now {
            // Those that are held go after their piece.
            *now -= self.0.slots.forget_permits(*now - wanted);
        }
    }

    /// Waits until `bytes` more may have flowed, by the limit as it is at each moment. Dropped, it costs the others nothing more.
    pub async fn flow(&self, bytes: usize) {
        let Ok(_turn) = self.0.flowing.acquire().await else { return };
        let before = self.0.free_at.lock().filter(|free_at| free_at.elapsed() < SLACK);
        let mut free_at = before.unwrap_or_else(Instant::now);
        let mut left = bytes as f64;
        // Less than a byte is what rounding leaves.
        while left >= 1.0 {
            let bytes_per_second = self.limits().bytes_per_second as f64;
            if bytes_per_second < 1.0 {
                return;
            }
            let step = STEP.min(Duration::from_secs_f64(left / bytes_per_second));
            if step.is_zero() {
                break;
            }
            left -= step.as_secs_f64() * bytes_per_second;
            free_at += step;
            sleep_until(free_at).await;
        }
        *self.0.free_at.lock() = Some(free_at);
    }

    /// How many operations have arrived on this node: clients are at work while it grows.
    pub fn ops(&self) -> u64 {
        self.0.loads.total()
    }

    /// About how large the next piece may be, after one of so many bytes that took so long.
    pub fn chunk_bytes(
        &self,
        cursor: &TransferCursor,
        busy: bool,
        last: Option<(usize, Duration)>,
        usual: usize,
    ) -> usize {
        usual.min(match last {
            _ if busy && cursor.phase() == TransferPhase::Rows => BUSY_ROWS_BYTES,
            // A round has failed to shrink, or the shard is sealed.
            _ if busy && cursor.rounds > 1 => self.behind_chunk_bytes(),
            _ if busy => BUSY_CHUNK_BYTES,
            Some((bytes, took)) if took <= QUICK => bytes.saturating_mul(GROWTH),
            _ => CAREFUL_CHUNK_BYTES,
        })
    }

    // Under a speed limit each move is to ask twice a second: the old owner slows its writers only while it is asked.
    fn behind_chunk_bytes(&self) -> usize {
        let Limits { moves, bytes_per_second } = self.limits();
        let allowed = usize::try_from(bytes_per_second).ok().filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
        (allowed / moves / 2).clamp(BUSY_CHUNK_BYTES, BEHIND_CHUNK_BYTES)
    }

    /// Rests so long, up to a bound: clients come first.
    pub async fn rest(&self, wanted: Duration) {
        sleep(wanted.min(REST_MAX)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::pin::Pin;
    use std::sync::Arc;

    use flotilla_proto::ctrl_v1::{ClusterSettings, Directory};
    use flotilla_raft_store::{RocksDisk, RocksOptions};
    use flotilla_types::{ConfigNum, GroupId, ShardId};

    use super::*;

    fn topology(name: &str) -> (PathBuf, Topology) {
        let dir = std::env::temp_dir().join(format!("flotilla-pace-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("temporary directory");
        let disk = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let topology = Topology::open(disk, &dir).expect("opens");
        (dir, topology)
    }

    async fn is_waiting(turn: Pin<&mut impl Future<Output = Option<Slot>>>) -> bool {
        timeout(Duration::from_millis(100), turn).await.is_err()
    }

    #[tokio::test]
    async fn pieces_of_changes_are_small_beside_clients_until_the_copy_falls_behind() {
        let (dir, topology) = topology("sizes");
        let bytes = |rounds, limit, usual| {
            let cursor = TransferCursor { phase: TransferPhase::Delta.into(), rounds, ..Default::default() };
            Pace::new(topology.clone(), Loads::default(), 2, limit).chunk_bytes(&cursor, true, None, usual)
        };
        let sizes = [1, 2, u32::MAX].map(|rounds| bytes(rounds, 0, usize::MAX));
        assert_eq!(sizes, [BUSY_CHUNK_BYTES, BEHIND_CHUNK_BYTES, BEHIND_CHUNK_BYTES]);
        let limited = [1000, 2_000_000, u64::MAX].map(|limit| bytes(2, limit, usize::MAX));
        assert_eq!(limited, [BUSY_CHUNK_BYTES, 500_000, BEHIND_CHUNK_BYTES]);
        assert_eq!(bytes(2, 0, 100), 100, "never more than the node's setting");
        std::fs::remove_dir_all(&dir).expect("own directory");
    }

    #[tokio::test(start_paused = true)]
    async fn a_shard_keeps_its_slot_from_piece_to_piece_until_none_comes() {
        let (dir, topology) = topology("slots");
        let pace = Pace::new(topology.clone(), Loads::default(), 1, 0);
        let key = |shard| Key { gid: GroupId(1), config: ConfigNum(1), shard: ShardId(shard) };
        let slot = pace.slot().await.expect("it is free");
        let mut other = pin!(pace.slot());
        assert!(is_waiting(other.as_mut()).await, "one at a time");
        pace.keep(key(1), slot);
        assert!(is_waiting(other.as_mut()).await, "between two pieces it is not free");
        let slot = pace.kept(key(1)).expect("it was kept");
        assert!(pace.kept(key(1)).is_none() && is_waiting(other.as_mut()).await);
        // The shard is sealed, or a piece failed.
        drop(slot);
        let slot = other.await.expect("its turn");
        // The move of this one is led elsewhere from now on.
        pace.keep(key(2), slot);
        let start = Instant::now();
        let slot = pace.slot().await.expect("nobody took it up");
        assert!(start.elapsed() <= 2 * KEEP, "{:?}", start.elapsed());
        // A node that copies three at a time is told to copy one: two go without waiting for the end of their moves.
        let set = |revision, moves_max| {
            let settings = Some(ClusterSettings { moves_max, ..ClusterSettings::default() });
            topology.learn(None, Some(Directory { revision, settings, ..Directory::default() }));
        };
        set(1, Some(3));
        let all = [slot, pace.slot().await.expect("a second"), pace.slot().await.expect("a third")];
        set(2, Some(1));
        all.into_iter().zip(3..).for_each(|(slot, shard)| pace.keep(key(shard), slot));
        assert_eq!((3..=5).filter(|shard| pace.kept(key(*shard)).is_some()).count(), 1);
        std::fs::remove_dir_all(&dir).expect("own directory");
    }

    #[tokio::test(start_paused = true)]
    async fn settings_take_effect_at_once_and_give_way_to_the_nodes_own() {
        let (dir, topology) = topology("settings");
        let pace = Pace::new(topology.clone(), Loads::default(), 2, 1000);
        let set = |revision, move_bytes_per_second, moves_max| {
            let settings = Some(ClusterSettings { move_bytes_per_second, moves_max, ..Default::default() });
            topology.learn(None, Some(Directory { revision, settings, ..Directory::default() }));
        };
        let timed = async |bytes| {
            let start = Instant::now();
            pace.flow(bytes).await;
            start.elapsed().as_millis()
        };
        assert_eq!(timed(1000).await, 1000, "the node's own");
        set(1, Some(10_000), Some(3));
        assert_eq!(timed(1000).await, 100, "the cluster's");
        let held = [pace.slot().await, pace.slot().await, pace.slot().await];
        set(2, Some(0), Some(1));
        assert_eq!(timed(1 << 40).await, 0, "no limit");
        drop(held);
        set(3, Some(u64::MAX), Some(1));
        assert_eq!(timed(1 << 20).await, 0, "more than can be measured");
        let one = pace.slot().await;
        assert!(one.is_some() && pace.0.slots.available_permits() == 0, "one at a time");
        set(4, None, None);
        assert!(pace.slot().await.is_some(), "the node's own again");
        assert_eq!(timed(500).await, 500);
        // Whoever began under a low limit does not stay under it.
        set(5, Some(1), None);
        let raised = async {
            sleep(Duration::from_secs(1)).await;
            set(6, Some(0), None);
        };
        let start = Instant::now();
        tokio::join!(pace.flow(1 << 30), pace.flow(1 << 30), raised);
        assert!(start.elapsed() <= Duration::from_secs(1) + STEP, "{:?}", start.elapsed());
        std::fs::remove_dir_all(&dir).expect("own directory");
    }
}
