//! The `ResetClock` command, which undoes the effects of a clock jump on one shard.
//!
//! If a quorum's clocks are a day ahead for a moment, the shard's replicated time and its session floor jump
//! by a day and stay there. No key expires for a day, and write ids from correct clocks are refused. Neither
//! value can simply be set back: expired keys would return, and forgotten retries would be applied again.
//!
//! # Time
//!
//! The replicated time is not set back. The reset adds the size of the jump to [`ShardClock::offset_ms`], and
//! the time continues from its current value as `leader's clock + offset`. No row changes, so an expired key
//! stays expired, and a key that got its TTL during or after the clock jump keeps what remains of it. For a
//! key that got its TTL earlier, the clock jump counts as time that has passed. That also holds if the
//! key was given a Unix expiry time, which then moves earlier. Only stored expiry times are in this shifted
//! time. Operations, write ids, replies, the status and dumps use Unix time.
//!
//! # Sessions
//!
//! A write id may be taken for a new write only if the shard cannot have forgotten a write with its
//! timestamp. The shard therefore keeps a few ranges that contain the timestamps of all its writes
//! ([`ShardClock::used`]). A jump of the clocks leaves a gap between two of them, and the corrected clocks
//! are in that gap. The reset lowers the floor to the present, and the used timestamps that it passes on the
//! way down remain expired ([`ShardClock::expired`]):
//!
//! ```text
//!                         now                        old floor
//!   used      =========    |                 ===========|======
//!   expired   before: .....|............................|
//!             after:  .....|                 ...........|
//! ```
//!
//! Every timestamp of an applied write that was expired thus stays expired. A jump that lasts for less than
//! the retry window leaves no expired range, because the floor has not reached the writes of the clock jump.
//! After a longer one, the shard refuses timestamps from correct clocks once more when they pass through the
//! expired range, and its replies name a timestamp that it accepts.

use flotilla_types::clock::{ResetRefusal, check_reset, clock_jump_ms};
use flotilla_types::{IndexedWriteBatch, ShardId};

use crate::api::{Code, Reply, ResetClock, ShardClock, TimeRange};
use crate::state::ShardState;
use crate::state_machine::ShardKv;

/// The maximum number of ranges in a list. Joining two ranges is always safe: it can only cause refusals.
const RANGES_MAX: usize = 8;
/// Ranges that are at most this far apart are joined.
const GAP_MS_MIN: u64 = 60_000;
/// How long before an expired range the shard starts to suggest timestamps above it. Clients' clocks may be
/// slightly ahead of the shard's.
const LOOKAHEAD_MS: u64 = 10_000;

impl ShardKv {
    /// Returns the serving shards whose time has jumped ahead of the clock `now_ms`, and by how much.
    pub fn shards_ahead_of(&self, now_ms: u64) -> Vec<(ShardId, u64)> {
        let serving = self.shards.iter().filter(|(_, state)| state.is_serving());
        serving
            .filter_map(|(shard, state)| Some((shard, clock_jump_ms(state.unix_time_ms(), now_ms)?)))
            .collect()
    }

    pub(crate) fn reset_clock(&mut self, rows: &mut IndexedWriteBatch<'_>, reset: ResetClock) -> Reply {
        let ResetClock { now_ms, clock_ms, .. } = reset;
        let shard = ShardId(reset.shard);
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return refusal;
        }
        if let Err(refusal) = check_reset(now_ms, clock_ms) {
            let code = if refusal == ResetRefusal::Untrusted { Code::NotReady } else { Code::Invalid };
            return self.with_gid(Reply::refused(code, refusal.to_string()));
        }
        let time_ms = self.state(shard).unix_time_ms();
        if clock_jump_ms(time_ms.max(self.state(shard).floor_ms), now_ms).is_some() {
            let mut batch = self.shard_batch(rows, shard);
            // The Unix expiry time of every key changes, without an event.
            batch.stop_archiving();
            let mut state = batch.state;
            state.clock.offset_ms += time_ms.saturating_sub(now_ms);
            state.lower_floor(now_ms);
            self.store_shard(rows, shard, state);
        }
        Reply { time_ms, ..self.served_reply(shard, Reply::ok()) }
    }
}

impl ShardState {
    /// Converts a leader's timestamp or an expiry time to replicated time. 0, which means "none", stays 0.
    pub(crate) fn to_replicated_ms(&self, now_ms: u64) -> u64 {
        if now_ms == 0 { 0 } else { now_ms.saturating_add(self.clock.offset_ms) }
    }

    /// Returns the replicated time as Unix time.
    pub(crate) fn unix_time_ms(&self) -> u64 {
        self.time_ms.saturating_sub(self.clock.offset_ms)
    }

    /// Returns the time that clients should put into write ids: the shard's Unix time, or the end of the
    /// expired range that this time is in.
    pub(crate) fn id_time_ms(&self) -> u64 {
        self.clock.expired.iter().fold(self.unix_time_ms(), |time_ms, range| {
            let is_reached = range.first_ms <= time_ms.saturating_add(LOOKAHEAD_MS);
            if is_reached { time_ms.max(range.last_ms.saturating_add(1)) } else { time_ms }
        })
    }

    /// Returns an `issued_at_ms` that the shard accepts now. Clients with fast clocks can raise the floor
    /// above the shard's time.
    pub(crate) fn accepted_id_time_ms(&self) -> u64 {
        self.id_time_ms().max(self.floor_ms.saturating_add(1))
    }

    /// Returns whether the shard may have forgotten a write that was issued at `issued_at_ms`.
    pub(crate) fn is_expired_id(&self, issued_at_ms: u64) -> bool {
        issued_at_ms <= self.floor_ms
            || self.clock.expired.iter().any(|range| (range.first_ms..=range.last_ms).contains(&issued_at_ms))
    }

    /// Records that the shard has applied a write that was issued at `issued_at_ms`.
    pub(crate) fn record_id_time(&mut self, issued_at_ms: u64) {
        match self.clock.used.last_mut() {
            // Nearly every write takes this branch, which does not allocate.
            Some(last)
                if (last.first_ms..=last.last_ms.saturating_add(GAP_MS_MIN)).contains(&issued_at_ms) =>
            {
                last.last_ms = last.last_ms.max(issued_at_ms);
            }
            _ => add_ranges(&mut self.clock.used, [(issued_at_ms, issued_at_ms).into()]),
        }
    }

    /// Lowers the session floor to `floor_ms`. The used timestamps between the two floors remain expired.
    pub(crate) fn lower_floor(&mut self, floor_ms: u64) {
        let ShardClock { resets, used, expired, .. } = &mut self.clock;
        *resets = resets.wrapping_add(1);
        if floor_ms >= self.floor_ms {
            return;
        }
        expired.retain(|range| range.last_ms > floor_ms);
        let passed = used.iter().map(|range| TimeRange {
            first_ms: range.first_ms.max(floor_ms + 1),
            last_ms: range.last_ms.min(self.floor_ms),
        });
        add_ranges(expired, passed);
        self.floor_ms = floor_ms;
    }

    /// Forgets the time and the session floor of an empty shard, so that only those of a dump will count.
    pub(crate) fn forget_clock(&mut self) {
        self.time_ms = 0;
        self.floor_ms = 0;
        self.holds.clear();
        self.reset_deadline_bounds(None);
        self.clock = ShardClock { resets: self.clock.resets.wrapping_add(1), ..ShardClock::default() };
    }

    /// Adds the write id timestamps of a dumped shard. Dumps are in Unix time, so this also removes the
    /// offset, which only a shard without restored rows can have.
    pub(crate) fn restore_clock(&mut self, dumped: &ShardClock) {
        self.end_all_holds();
        if self.clock.offset_ms != 0 {
            self.time_ms = self.unix_time_ms();
            self.clock.offset_ms = 0;
            self.reset_deadline_bounds(None);
            self.clock.resets = self.clock.resets.wrapping_add(1);
        }
        add_ranges(&mut self.clock.used, dumped.used.iter().copied());
        add_ranges(&mut self.clock.expired, dumped.expired.iter().copied());
    }
}

/// Adds `more` to `ranges`, and keeps them ascending, disjoint and at most [`RANGES_MAX`].
fn add_ranges(ranges: &mut Vec<TimeRange>, more: impl IntoIterator<Item = TimeRange>) {
    ranges.extend(more.into_iter().filter(|range| range.first_ms <= range.last_ms));
    ranges.sort_unstable_by_key(|range| range.first_ms);
    ranges.dedup_by(|next, kept| {
        let is_near = next.first_ms <= kept.last_ms.saturating_add(GAP_MS_MIN);
        if is_near {
            kept.last_ms = kept.last_ms.max(next.last_ms);
        }
        is_near
    });
    while ranges.len() > RANGES_MAX {
        // If a gap is a jump of the clocks, the true time leaves it when the wrong clocks have advanced by
        // its length. Drop the gap for which that happens first.
        let useful_until_ms = |index: &usize| {
            let start_ms = ranges[index - 1].last_ms;
            let end_ms = ranges[*index].first_ms;
            end_ms.saturating_add(end_ms - start_ms)
        };
        let index = (1..ranges.len()).min_by_key(useful_until_ms).expect("there are several ranges");
        ranges[index - 1].last_ms = ranges.remove(index).last_ms;
    }
}
