//! Statistics of the moves into groups that this node leads: speed, retries, the last error and the cutover
//! pause.
//!
//! They are for operators only. They are not replicated, a restart loses them, and a new leader counts from
//! where it resumed the move.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::{Chunk, MoveProgress, ShardPhase, TransferPhase};
use flotilla_types::{ConfigNum, GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of tracked moves in progress. The oldest is evicted first.
const REMEMBERED_MAX: usize = 1024;
/// How many moves that ended are remembered.
const ENDED_MAX: usize = 64;
/// The time constant of the moving average of the speed.
const SPEED_WINDOW: Duration = Duration::from_secs(3);

const ROWS: &str = "rows";
const SESSIONS: &str = "sessions";
const DELTA: &str = "delta";
const SEALING: &str = "sealing";
/// The shard has arrived, and its old owner could not be made to delete it so far.
pub const DELETING: &str = "deleting";
/// The steps of a move in progress, in their order.
pub const STEPS: [&str; 5] = [ROWS, SESSIONS, DELTA, SEALING, DELETING];

/// Identifies a move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MoveKey {
    /// The new owner.
    pub gid: GroupId,
    /// Its configuration.
    pub config: ConfigNum,
    /// The shard.
    pub shard: ShardId,
}

struct Entry {
    progress: MoveProgress,
    started: Instant,
    /// When the last chunk arrived.
    reckoned: Option<Instant>,
    speed: Option<f64>,
    sealing: Option<Instant>,
    /// The last chunk is here, and about to be committed.
    complete: bool,
    /// Attempts that came to nothing since the last chunk arrived.
    failures: u32,
}

impl Entry {
    fn new(key: MoveKey, now_ms: u64) -> Self {
        let (shard, config) = (key.shard.get(), key.config.get());
        let progress = MoveProgress { shard, config, started_ms: now_ms, ..MoveProgress::default() };
        Self {
            progress,
            started: Instant::now(),
            reckoned: None,
            speed: None,
            sealing: None,
            complete: false,
            failures: 0,
        }
    }

    fn phase(&self) -> ShardPhase {
        if self.progress.step == DELETING { ShardPhase::Gcing } else { ShardPhase::Pulling }
    }

    fn shown(&self) -> MoveProgress {
        // A move that fails has no speed, whatever it had.
        let bytes_per_second = if self.failures > 0 { 0 } else { self.progress.bytes_per_second };
        let remaining = self.progress.bytes_remaining;
        let eta_ms = remaining.saturating_mul(1000).checked_div(bytes_per_second).unwrap_or(0);
        let took_ms = millis(self.started.elapsed());
        MoveProgress { bytes_per_second, eta_ms, took_ms, ..self.progress.clone() }
    }

    // An average in which what is older than the window counts for little. The first chunk only starts the
    // clock.
    fn reckon(&mut self, bytes: usize) {
        let Some(before) = self.reckoned.replace(Instant::now()) else { return };
        let took = before.elapsed().max(Duration::from_micros(100));
        let now = bytes as f64 / took.as_secs_f64();
        let weight = 1.0 - (-took.as_secs_f64() / SPEED_WINDOW.as_secs_f64()).exp();
        self.speed = Some(self.speed.map_or(now, |speed| speed + (now - speed) * weight));
        self.progress.bytes_per_second = self.speed.unwrap_or(0.0) as u64;
    }
}

/// The statistics of this node's current and recent moves. Cheap to clone.
#[derive(Clone, Default)]
pub struct MoveTracker {
    entries: Arc<Mutex<BTreeMap<MoveKey, Entry>>>,
    ended: Arc<Mutex<VecDeque<(MoveKey, MoveProgress)>>>,
}

impl MoveTracker {
    /// A chunk is asked for. `seal`: the old owner is being asked to stop serving, the pause begins.
    pub fn asking(&self, key: MoveKey, from: GroupId, seal: bool, now_ms: u64) {
        let mut entries = self.entries.lock();
        let entry = entry(&mut entries, key, now_ms);
        entry.progress.from = from.get();
        if seal {
            entry.sealing.get_or_insert_with(Instant::now);
            SEALING.clone_into(&mut entry.progress.step);
        }
    }

    /// Records that a chunk of `bytes` bytes has arrived.
    pub fn received(&self, key: MoveKey, chunk: &Chunk, bytes: usize) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&key) else { return };
        entry.progress.bytes += bytes as u64;
        entry.progress.bytes_remaining = chunk.remaining_bytes;
        entry.reckon(bytes);
        entry.progress.last_error.clear();
        entry.failures = 0;
        entry.complete = chunk.last.is_some();
        // The old owner may have found that too much remains.
        entry.sealing = entry.sealing.filter(|_| chunk.is_sealed());
        if entry.sealing.is_none() {
            step(chunk).clone_into(&mut entry.progress.step);
        }
    }

    /// What was received is committed; after the last chunk the pause is over, and so is the move for the
    /// shard's clients.
    pub fn committed(&self, key: MoveKey) {
        let complete = self.entries.lock().get(&key).is_some_and(|entry| entry.complete);
        if complete {
            self.end(key, "arrived");
        }
    }

    /// It is over: remembered with the others that are.
    pub fn end(&self, key: MoveKey, how: &str) {
        let Some(entry) = self.entries.lock().remove(&key) else { return };
        let pause_ms = entry.sealing.map_or(0, |sealing| millis(sealing.elapsed()).max(1));
        let ended = MoveProgress {
            pause_ms,
            step: how.to_owned(),
            ended: true,
            bytes_remaining: 0,
            eta_ms: 0,
            bytes_per_second: average(entry.progress.bytes, entry.started.elapsed()),
            ..entry.shown()
        };
        let mut history = self.ended.lock();
        history.push_back((key, ended));
        if history.len() > ENDED_MAX {
            history.pop_front();
        }
    }

    /// An attempt came to nothing.
    pub fn failed(&self, key: MoveKey, error: &str, now_ms: u64) {
        let mut entries = self.entries.lock();
        let entry = entry(&mut entries, key, now_ms);
        entry.progress.retries = entry.progress.retries.saturating_add(1);
        entry.failures = entry.failures.saturating_add(1);
        error.clone_into(&mut entry.progress.last_error);
    }

    /// The shard has arrived, and an attempt to make its old owner delete it came to nothing. That is shown
    /// until [`MoveTracker::deleted`].
    pub fn not_deleted(&self, key: MoveKey, from: GroupId, error: &str, now_ms: u64) {
        self.failed(key, error, now_ms);
        if let Some(entry) = self.entries.lock().get_mut(&key) {
            (entry.progress.from, entry.progress.step) = (from.get(), DELETING.to_owned());
        }
    }

    /// The old owner has deleted the shard.
    pub fn deleted(&self, key: MoveKey) {
        self.entries.lock().remove(&key);
    }

    /// How many attempts in a row came to nothing, until now; 0 also if it is over.
    pub fn failures(&self, key: MoveKey) -> u32 {
        self.entries.lock().get(&key).map_or(0, |entry| entry.failures)
    }

    /// The group is not led from here: another node finishes what this one drove.
    pub fn forget(&self, gid: GroupId) {
        self.entries.lock().retain(|key, _| key.gid != gid);
    }

    /// The moves into one group, those that ended first. `phase` says where a move stands by the group's
    /// state: a last chunk is applied a moment before [`MoveTracker::committed`] hears of it.
    pub fn of(&self, gid: GroupId, phase: impl Fn(ShardId, ConfigNum) -> ShardPhase) -> Vec<MoveProgress> {
        let entries = self.entries.lock();
        let first = MoveKey { gid, config: ConfigNum(0), shard: ShardId(0) };
        let own = entries.range(first..).take_while(|(key, _)| key.gid == gid);
        let own = own.filter(|(key, entry)| phase(key.shard, key.config) == entry.phase());
        let ended = self.ended.lock();
        let history = ended.iter().filter(|(key, _)| key.gid == gid).map(|(_, progress)| progress.clone());
        history.chain(own.map(|(_, entry)| entry.shown())).collect()
    }
}

/// A move's entry; a new one, if need be, in place of the oldest.
fn entry(entries: &mut BTreeMap<MoveKey, Entry>, key: MoveKey, now_ms: u64) -> &mut Entry {
    if entries.len() >= REMEMBERED_MAX
        && !entries.contains_key(&key)
        && let Some(oldest) = entries.keys().min_by_key(|key| key.config).copied()
    {
        entries.remove(&oldest);
    }
    entries.entry(key).or_insert_with(|| Entry::new(key, now_ms))
}

fn step(chunk: &Chunk) -> &'static str {
    match chunk.next.as_ref().map(|next| next.phase()) {
        Some(TransferPhase::Rows) => ROWS,
        Some(TransferPhase::Sessions) => SESSIONS,
        Some(TransferPhase::Delta) | None => DELTA,
    }
}

fn average(bytes: u64, took: Duration) -> u64 {
    (bytes as f64 / took.as_secs_f64().max(0.001)) as u64
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: MoveKey = MoveKey { gid: GroupId(2), config: ConfigNum(5), shard: ShardId(7) };

    fn chunk(remaining_bytes: u64, last: bool) -> Chunk {
        let last = last.then_some(flotilla_proto::kv_v1::Last::default());
        Chunk {
            remaining_bytes,
            last,
            next: Some(flotilla_proto::kv_v1::TransferCursor::default()),
            ..Chunk::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_is_followed_from_its_first_chunk_into_history() {
        let moves = MoveTracker::default();
        moves.asking(KEY, GroupId(1), false, 42);
        for remaining in [900_000, 800_000] {
            tokio::time::advance(Duration::from_millis(100)).await;
            moves.received(KEY, &chunk(remaining, false), 100_000);
            moves.committed(KEY);
        }
        let now = moves.of(GroupId(2), |_, _| ShardPhase::Pulling).remove(0);
        assert_eq!((now.bytes, now.bytes_remaining, now.bytes_per_second), (200_000, 800_000, 1_000_000));
        assert_eq!((now.eta_ms, now.took_ms, now.from, now.started_ms), (800, 200, 1, 42));
        moves.failed(KEY, "no answer", 0);
        let now = moves.of(GroupId(2), |_, _| ShardPhase::Pulling).remove(0);
        assert_eq!((now.step.as_str(), now.retries, now.ended), ("rows", 1, false));
        assert_eq!((now.bytes_per_second, now.eta_ms), (0, 0), "a failing move has no estimate");
        moves.asking(KEY, GroupId(1), true, 0);
        tokio::time::advance(Duration::from_millis(7)).await;
        moves.received(KEY, &chunk(0, true), 100);
        tokio::time::advance(Duration::from_millis(3)).await;
        assert_eq!(
            moves.of(GroupId(2), |_, _| ShardPhase::Gcing),
            [],
            "status is read between apply and the reply"
        );
        moves.committed(KEY);
        let ended = moves.of(GroupId(2), |_, _| ShardPhase::Gcing).remove(0);
        assert_eq!((ended.pause_ms, ended.step.as_str(), ended.ended), (10, "arrived", true));
        assert_eq!((ended.took_ms, ended.last_error.as_str()), (210, ""));
        assert_eq!(moves.of(GroupId(3), |_, _| ShardPhase::Pulling), []);
    }

    #[test]
    fn history_is_bounded_and_what_others_finished_is_forgotten() {
        let moves = MoveTracker::default();
        for config in 0..200 {
            let key = MoveKey { config: ConfigNum(config), ..KEY };
            moves.asking(key, GroupId(1), false, 0);
            moves.end(key, "taken back");
        }
        moves.asking(KEY, GroupId(1), false, 0);
        assert_eq!(moves.of(GroupId(2), |_, _| ShardPhase::Pulling).len(), ENDED_MAX + 1);
        moves.forget(GroupId(2));
        assert_eq!(moves.of(GroupId(2), |_, _| ShardPhase::Pulling).len(), ENDED_MAX, "forgotten for good");
        (0..2000)
            .for_each(|config| moves.failed(MoveKey { config: ConfigNum(config), ..KEY }, "no answer", 0));
        assert_eq!(moves.of(GroupId(2), |_, _| ShardPhase::Pulling).len(), ENDED_MAX + REMEMBERED_MAX);
    }
}
