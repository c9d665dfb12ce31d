//! Statistics of the moves into groups that this node leads: speed, retries, the last error and the handoff
//! pause.
//!
//! They feed status, metrics and the preflight checks of a cloud migration, and never affect the move. They
//! are not replicated, a restart loses them, and a new leader counts from where it resumed the move.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_proto::kv_v1::{Chunk, MoveProgress, ShardPhase, TransferPhase};
use flotilla_resources::histogram::Histogram;
use flotilla_types::{ConfigNum, GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of tracked moves in progress. The oldest is evicted first.
const TRACKED_MOVES_MAX: usize = 1024;
/// The number of finished moves that are kept.
const HISTORY_MAX: usize = 64;
/// The time constant of the moving average of the speed.
const SPEED_WINDOW: Duration = Duration::from_secs(3);
/// A move whose latest failure is older is not retrying, but waiting for its turn.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// The number of consecutive failures at which a move is logged as failing. With the backoff that takes
/// several seconds, which is longer than an election in the source group.
const FAILURES_LOGGED: u32 = 15;

const STEP_ROWS: &str = "rows";
const STEP_SESSIONS: &str = "sessions";
const STEP_DELTA: &str = "delta";
const STEP_SEALING: &str = "sealing";
/// The shard has arrived, but the attempts to delete it at the source have failed so far.
pub const STEP_DELETING: &str = "deleting";
/// The final step of a move that succeeded.
const STEP_ARRIVED: &str = "arrived";

/// Identifies a move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MoveKey {
    /// The target group.
    pub gid: GroupId,
    /// The config that started the move.
    pub config: ConfigNum,
    /// The moving shard.
    pub shard: ShardId,
}

struct MoveEntry {
    progress: MoveProgress,
    started: Instant,
    /// When the last chunk arrived.
    last_chunk_at: Option<Instant>,
    speed: Option<f64>,
    seal_requested_at: Option<Instant>,
    /// Whether the final chunk has been received.
    complete: bool,
    /// The number of failed attempts since the last chunk arrived.
    failures: u32,
    /// The times of the first and the latest failure in a row.
    failed_at: Option<(Instant, Instant)>,
}

impl MoveEntry {
    fn new(key: MoveKey, now_ms: u64) -> Self {
        let shard = key.shard.get();
        let config = key.config.get();
        let progress = MoveProgress { shard, config, started_ms: now_ms, ..MoveProgress::default() };
        Self {
            progress,
            started: Instant::now(),
            last_chunk_at: None,
            speed: None,
            seal_requested_at: None,
            complete: false,
            failures: 0,
            failed_at: None,
        }
    }

    fn recent_failures(&self) -> Option<(Instant, Instant)> {
        self.failed_at.filter(|(_, latest)| latest.elapsed() <= FAILURE_AGE_MAX)
    }

    fn phase(&self) -> ShardPhase {
        if self.progress.step == STEP_DELETING { ShardPhase::Gcing } else { ShardPhase::Pulling }
    }

    fn to_progress(&self) -> MoveProgress {
        // A failing move reports no speed and no estimate.
        let bytes_per_second = if self.failures > 0 { 0 } else { self.progress.bytes_per_second };
        let remaining = self.progress.bytes_remaining;
        let eta_ms = remaining.saturating_mul(1000).checked_div(bytes_per_second).unwrap_or(0);
        let elapsed_ms = millis(self.started.elapsed());
        let failing_ms = self.recent_failures().map_or(0, |(first, latest)| millis(latest - first));
        MoveProgress { bytes_per_second, eta_ms, elapsed_ms, failing_ms, ..self.progress.clone() }
    }

    // Updates the exponentially weighted moving average. The first chunk only starts the clock.
    fn update_speed(&mut self, bytes: usize) {
        let Some(before) = self.last_chunk_at.replace(Instant::now()) else { return };
        let elapsed = before.elapsed().max(Duration::from_micros(100));
        let sample = bytes as f64 / elapsed.as_secs_f64();
        let weight = 1.0 - (-elapsed.as_secs_f64() / SPEED_WINDOW.as_secs_f64()).exp();
        self.speed = Some(self.speed.map_or(sample, |speed| speed + (sample - speed) * weight));
        self.progress.bytes_per_second = self.speed.unwrap_or(0.0) as u64;
    }
}

/// The totals of all moves that this node has run since it started.
#[derive(Default)]
pub struct MoveTotals {
    pub arrived: AtomicU64,
    pub rolled_back: AtomicU64,
    pub received_bytes: AtomicU64,
    pub retries: AtomicU64,
    /// The handoff pauses of the moves that arrived.
    pub pauses: Histogram,
}

/// The statistics of this node's current and recent moves. Cheap to clone.
#[derive(Clone, Default)]
pub struct MoveTracker {
    entries: Arc<Mutex<BTreeMap<MoveKey, MoveEntry>>>,
    history: Arc<Mutex<VecDeque<(MoveKey, MoveProgress)>>>,
    /// The totals of all moves, for the metrics.
    pub totals: Arc<MoveTotals>,
}

impl MoveTracker {
    /// Records that a chunk is being requested.
    pub fn on_chunk_requested(&self, key: MoveKey, from: GroupId, now_ms: u64) {
        let mut entries = self.entries.lock();
        let entry = get_or_insert_entry(&mut entries, key, now_ms);
        if entry.progress.from == 0 {
            let shard = key.shard.get();
            let from = from.get();
            let gid = key.gid.get();
            tracing::info!(
                event = "shard_move_started",
                shard,
                from,
                gid,
                "shard {shard} is moving from group {from} to group {gid}"
            );
        }
        entry.progress.from = from.get();
    }

    /// Records that the current chunk request also asks for the seal, which starts the handoff pause.
    pub fn on_seal_requested(&self, key: MoveKey) {
        if let Some(entry) = self.entries.lock().get_mut(&key) {
            entry.seal_requested_at.get_or_insert_with(Instant::now);
            STEP_SEALING.clone_into(&mut entry.progress.step);
        }
    }

    /// Records that a chunk of `bytes` bytes has arrived.
    pub fn on_chunk_received(&self, key: MoveKey, chunk: &Chunk, bytes: usize) {
        self.totals.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&key) else { return };
        entry.progress.bytes += bytes as u64;
        entry.progress.bytes_remaining = chunk.remaining_bytes;
        entry.update_speed(bytes);
        entry.progress.last_error.clear();
        entry.failures = 0;
        entry.failed_at = None;
        entry.complete = chunk.last.is_some();
        // The source may have declined to seal because too many changes remain.
        entry.seal_requested_at = entry.seal_requested_at.filter(|_| chunk.is_sealed());
        if entry.seal_requested_at.is_none() {
            step_name(chunk).clone_into(&mut entry.progress.step);
        }
    }

    /// Records that the last received chunk was applied. The final chunk ends the handoff pause and finishes
    /// the move.
    pub fn on_chunk_committed(&self, key: MoveKey) {
        let complete = self.entries.lock().get(&key).is_some_and(|entry| entry.complete);
        if complete {
            self.finish(key, STEP_ARRIVED);
        }
    }

    /// Moves the entry to the history, with `final_step` as its outcome.
    pub fn finish(&self, key: MoveKey, final_step: &str) {
        let Some(entry) = self.entries.lock().remove(&key) else { return };
        let pause_ms = entry.seal_requested_at.map_or(0, |sealing| millis(sealing.elapsed()).max(1));
        if final_step == STEP_ARRIVED {
            self.totals.arrived.fetch_add(1, Ordering::Relaxed);
            self.totals.pauses.observe(Duration::from_millis(pause_ms));
        } else {
            self.totals.rolled_back.fetch_add(1, Ordering::Relaxed);
        }
        let ended = MoveProgress {
            pause_ms,
            step: final_step.to_owned(),
            finished: true,
            failing_ms: 0,
            bytes_remaining: 0,
            eta_ms: 0,
            bytes_per_second: average_speed(entry.progress.bytes, entry.started.elapsed()),
            ..entry.to_progress()
        };
        log_end(key, &ended, entry.complete);
        let mut history = self.history.lock();
        history.push_back((key, ended));
        if history.len() > HISTORY_MAX {
            history.pop_front();
        }
    }

    /// Records a failed attempt.
    pub fn on_failure(&self, key: MoveKey, error: &str, now_ms: u64) {
        let mut entries = self.entries.lock();
        let entry = get_or_insert_entry(&mut entries, key, now_ms);
        self.totals.retries.fetch_add(1, Ordering::Relaxed);
        entry.progress.retries = entry.progress.retries.saturating_add(1);
        entry.failures = entry.failures.saturating_add(1);
        let now = Instant::now();
        entry.failed_at = Some((entry.recent_failures().map_or(now, |(first, _)| first), now));
        error.clone_into(&mut entry.progress.last_error);
        if entry.failures == FAILURES_LOGGED {
            let shard = key.shard.get();
            let gid = key.gid.get();
            tracing::warn!(
                event = "shard_move_failing",
                shard,
                gid,
                "the move of shard {shard} to group {gid} keeps failing, and is retried: {error}"
            );
        }
    }

    /// Records a failed attempt to delete an arrived shard at the source. The move is reported as `deleting`
    /// until [`MoveTracker::on_deleted`].
    pub fn on_delete_failed(&self, key: MoveKey, from: GroupId, error: &str, now_ms: u64) {
        self.on_failure(key, error, now_ms);
        if let Some(entry) = self.entries.lock().get_mut(&key) {
            entry.progress.from = from.get();
            entry.progress.step = STEP_DELETING.to_owned();
        }
    }

    /// Records that the source has deleted the shard.
    pub fn on_deleted(&self, key: MoveKey) {
        self.entries.lock().remove(&key);
    }

    /// Returns the number of failed attempts since the last chunk arrived, or 0 if the move is not in
    /// progress.
    pub fn consecutive_failures(&self, key: MoveKey) -> u32 {
        self.entries.lock().get(&key).map_or(0, |entry| entry.failures)
    }

    /// Drops the moves in progress of a group that this node no longer leads.
    pub fn remove_group(&self, gid: GroupId) {
        self.entries.lock().retain(|key, _| key.gid != gid);
    }

    /// Returns the moves into group `gid`: first the finished ones, then those in progress.
    ///
    /// `phase` returns the shard's phase in the state machine, and entries that disagree with it are omitted.
    /// That happens briefly after a final chunk is applied, before [`MoveTracker::on_chunk_committed`] is
    /// called.
    pub fn moves_into(
        &self,
        gid: GroupId,
        phase: impl Fn(ShardId, ConfigNum) -> ShardPhase,
    ) -> Vec<MoveProgress> {
        let entries = self.entries.lock();
        let first = MoveKey { gid, config: ConfigNum(0), shard: ShardId(0) };
        let active = entries.range(first..).take_while(|(key, _)| key.gid == gid);
        let active = active.filter(|(key, entry)| phase(key.shard, key.config) == entry.phase());
        let ended = self.history.lock();
        let history = ended.iter().filter(|(key, _)| key.gid == gid).map(|(_, progress)| progress.clone());
        history.chain(active.map(|(_, entry)| entry.to_progress())).collect()
    }
}

/// Returns the move's entry, creating it if necessary. At the size limit, evicts the entry with the oldest
/// config.
fn get_or_insert_entry(
    entries: &mut BTreeMap<MoveKey, MoveEntry>,
    key: MoveKey,
    now_ms: u64,
) -> &mut MoveEntry {
    if entries.len() >= TRACKED_MOVES_MAX
        && !entries.contains_key(&key)
        && let Some(oldest) = entries.keys().min_by_key(|key| key.config).copied()
    {
        entries.remove(&oldest);
    }
    entries.entry(key).or_insert_with(|| MoveEntry::new(key, now_ms))
}

fn log_end(key: MoveKey, ended: &MoveProgress, has_arrived: bool) {
    let shard = key.shard.get();
    let gid = key.gid.get();
    let MoveProgress { from, bytes, pause_ms, .. } = ended;
    if has_arrived {
        let size = flotilla_proto::format::bytes(*bytes);
        let seconds = Duration::from_millis(ended.elapsed_ms).as_secs_f64();
        tracing::info!(
            event = "shard_move_finished",
            shard,
            from,
            gid,
            bytes,
            pause_ms,
            "shard {shard} has moved from group {from} to group {gid}: {size} in {seconds:.1} s"
        );
    } else {
        tracing::info!(
            event = "shard_move_cancelled",
            shard,
            gid,
            "the move of shard {shard} to group {gid} was cancelled"
        );
    }
}

fn step_name(chunk: &Chunk) -> &'static str {
    match chunk.next.as_ref().map(|next| next.phase()) {
        Some(TransferPhase::Rows) => STEP_ROWS,
        Some(TransferPhase::Sessions) => STEP_SESSIONS,
        Some(TransferPhase::Delta) | None => STEP_DELTA,
    }
}

fn average_speed(bytes: u64, elapsed: Duration) -> u64 {
    (bytes as f64 / elapsed.as_secs_f64().max(0.001)) as u64
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: MoveKey = MoveKey { gid: GroupId(2), config: ConfigNum(5), shard: ShardId(7) };

    /// Returns the moves into the group of [`KEY`], while all of its shards are in `phase`.
    fn reported(moves: &MoveTracker, phase: ShardPhase) -> Vec<MoveProgress> {
        moves.moves_into(KEY.gid, |_, _| phase)
    }

    fn chunk(remaining_bytes: u64) -> Chunk {
        Chunk {
            remaining_bytes,
            next: Some(flotilla_proto::kv_v1::TransferCursor::default()),
            ..Chunk::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn move_is_tracked_from_first_chunk_to_history() {
        let moves = MoveTracker::default();
        moves.on_chunk_requested(KEY, GroupId(1), 42);
        for remaining in [900_000, 800_000] {
            tokio::time::advance(Duration::from_millis(100)).await;
            moves.on_chunk_received(KEY, &chunk(remaining), 100_000);
            moves.on_chunk_committed(KEY);
        }
        let current = reported(&moves, ShardPhase::Pulling).remove(0);
        assert_eq!(
            (current.bytes, current.bytes_remaining, current.bytes_per_second),
            (200_000, 800_000, 1_000_000)
        );
        assert_eq!((current.eta_ms, current.elapsed_ms, current.from, current.started_ms), (800, 200, 1, 42));
        moves.on_failure(KEY, "timed out", 0);
        let current = reported(&moves, ShardPhase::Pulling).remove(0);
        assert_eq!((current.step.as_str(), current.retries, current.finished), ("rows", 1, false));
        assert_eq!((current.bytes_per_second, current.eta_ms), (0, 0), "a failing move has no estimate");
        moves.on_chunk_requested(KEY, GroupId(1), 0);
        moves.on_seal_requested(KEY);
        tokio::time::advance(Duration::from_millis(7)).await;
        moves.on_chunk_received(KEY, &Chunk { last: Some(Box::default()), ..chunk(0) }, 100);
        tokio::time::advance(Duration::from_millis(3)).await;
        assert_eq!(reported(&moves, ShardPhase::Gcing), [], "status is read between apply and the reply");
        moves.on_chunk_committed(KEY);
        let ended = reported(&moves, ShardPhase::Gcing).remove(0);
        assert_eq!((ended.pause_ms, ended.step.as_str(), ended.finished), (10, "arrived", true));
        assert_eq!((ended.elapsed_ms, ended.last_error.as_str()), (210, ""));
        assert_eq!(moves.moves_into(GroupId(3), |_, _| ShardPhase::Pulling), []);
    }

    #[test]
    fn history_is_bounded_and_remove_group_drops_active_moves() {
        let moves = MoveTracker::default();
        for config in 0..200 {
            let key = MoveKey { config: ConfigNum(config), ..KEY };
            moves.on_chunk_requested(key, GroupId(1), 0);
            moves.finish(key, "rolled back");
        }
        moves.on_chunk_requested(KEY, GroupId(1), 0);
        assert_eq!(reported(&moves, ShardPhase::Pulling).len(), HISTORY_MAX + 1);
        moves.remove_group(GroupId(2));
        assert_eq!(reported(&moves, ShardPhase::Pulling).len(), HISTORY_MAX, "only the history remains");
        (0..2000).for_each(|config| {
            moves.on_failure(MoveKey { config: ConfigNum(config), ..KEY }, "timed out", 0)
        });
        assert_eq!(reported(&moves, ShardPhase::Pulling).len(), HISTORY_MAX + TRACKED_MOVES_MAX);
    }
}
