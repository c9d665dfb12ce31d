//! Stops the replicated time for a freeze or a fence, and resumes it with a grace period.
//! An outage, in which nothing advances the time, ends with one too.
//!
//! A grace period is a [hold](super::holds) on all keys of a shard, which has at most one. Every request with
//! a timestamp before its end counts as its holder. New TTLs count from the shard's time.
//!
//! | Begins after                                                             | Lasts                   |
//! |--------------------------------------------------------------------------|-------------------------|
//! | a thaw                                                                   | 250 ms to 1 s           |
//! | a fence, in the cluster that serves next                                 | 5 s                     |
//! | `GracePeriod`, after an outage                                           | 2 to 5 s                |
//! | `GracePeriod`, if a continuous backup delays a renewal that is urgent    | as long as it requests  |

use flotilla_types::state_machine::Outage;
use flotilla_types::{EngineError, IndexedWriteBatch, ShardId};

use crate::api::{GracePeriod, Hold, Reply, Txn};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::DataRow;

/// The bounds of the grace period after a thaw. It grows with the freeze, as the delay between a client's
/// retries does.
const THAW_GRACE_MS_MIN: u64 = 250;
const THAW_GRACE_MS_MAX: u64 = 1000;
/// The time that clients get after a fence to find the cluster that serves, and to renew their keys.
const FENCE_GRACE_MS: u64 = 5000;
/// The shortest grace period after an outage. It covers a renewal interval of a second and a client's
/// backoff, and grows with the outage up to [`FENCE_GRACE_MS`].
const OUTAGE_GRACE_MS_MIN: u64 = 2000;
/// For how long a fence, outages, or freezes in quick succession may keep a key alive after its deadline.
const OVERDUE_MS_MAX: u64 = 60_000;

impl ShardKv {
    /// Advances the shards that have TTL keys to the leader's clock and ends their holds on single keys, so
    /// that keys which expired before a freeze are not dumped. Time then stays constant until the thaw.
    pub(crate) fn stop_time(&mut self, rows: &mut IndexedWriteBatch<'_>, now_ms: u64) {
        for shard in self.expiring.iter().copied().collect::<Vec<_>>() {
            let mut state = self.state(shard).clone();
            state.time_ms = state.time_at(now_ms);
            state.end_holds_for_freeze();
            self.store_shard(rows, shard, state);
        }
    }

    /// Applies the deferred keep-alives and begins a grace period, after a freeze that began at the leader's
    /// time `frozen_at_ms`. It does nothing while another freeze or the fence is active.
    pub(crate) fn resume_after_thaw(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        frozen_at_ms: u64,
        now_ms: u64,
    ) -> Result<(), EngineError> {
        self.apply_deferred_keep_alives(rows)?;
        let frozen_ms = now_ms.saturating_sub(frozen_at_ms);
        let grace_ms = frozen_ms.saturating_add(THAW_GRACE_MS_MIN).min(THAW_GRACE_MS_MAX);
        self.begin_grace_period(rows, now_ms, grace_ms, u64::MAX);
        Ok(())
    }

    /// Begins the grace period with which the keys of a fenced cluster are served again.
    pub(crate) fn resume_after_fence(&mut self, rows: &mut IndexedWriteBatch<'_>, now_ms: u64) {
        self.begin_grace_period(rows, now_ms, FENCE_GRACE_MS, OVERDUE_MS_MAX);
    }

    /// Returns the command that begins the grace period after `outage`, unless no key would expire in it.
    pub(crate) fn grace_period_after(&self, outage: Outage) -> Option<GracePeriod> {
        let grace_ms = outage.duration_ms.saturating_add(OUTAGE_GRACE_MS_MIN).min(FENCE_GRACE_MS);
        let until_ms = outage.ended_ms.saturating_add(grace_ms);
        // The command first advances the time to its timestamp, so that lies as far back as the bound allows.
        let from_ms = outage.now_ms.saturating_sub(OVERDUE_MS_MAX).max(1);
        let needs_grace = |shard: &&ShardId| {
            let state = self.state(**shard);
            let may_extend = |hold: &Hold| hold.time_ms >= state.to_replicated_ms(from_ms);
            self.may_expire_by(**shard, until_ms) && state.grace_hold().is_none_or(may_extend)
        };
        let shards: Vec<u32> = self.expiring.iter().filter(needs_grace).map(|shard| shard.get()).collect();
        let is_needed = outage.now_ms < until_ms && !shards.is_empty();
        is_needed.then(|| GracePeriod { shards, now_ms: from_ms, grace_ms: until_ms - from_ms })
    }

    pub(crate) fn grace_period(&mut self, GracePeriod { shards, now_ms, grace_ms }: GracePeriod) -> Reply {
        for shard in shards.into_iter().filter(|_| now_ms != 0) {
            self.change_served(ShardId(shard), |state| {
                state.time_ms = state.time_at(now_ms);
                state.end_lapsed_holds();
                state.begin_grace_period(now_ms, grace_ms, OVERDUE_MS_MAX);
            });
        }
        Reply::ok()
    }

    /// Holds all keys for `grace_ms` from the leader's time `now_ms`, unless that is 0 or the group is still
    /// frozen. Skips a shard if no key would expire meanwhile, or one may be overdue by `overdue_ms_max`.
    fn begin_grace_period(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        now_ms: u64,
        grace_ms: u64,
        overdue_ms_max: u64,
    ) {
        if now_ms == 0 || self.is_frozen() {
            return;
        }
        for shard in self.expiring.iter().copied().collect::<Vec<_>>() {
            let mut state = self.state(shard).clone();
            state.begin_grace_period(now_ms, grace_ms, overdue_ms_max);
            if state.holds != self.state(shard).holds {
                self.store_shard(rows, shard, state);
            }
        }
    }

    /// Returns whether a hold or a grace period may keep a key of a served shard alive past its expiry time.
    pub fn has_expiry_holds(&self) -> bool {
        self.shards.iter().any(|(shard, state)| !state.holds.is_empty() && self.serves(shard))
    }

    /// Returns whether a key of `shard` may be due by the Unix time `at_ms`. It reads no row.
    pub fn may_expire_by(&self, shard: ShardId, at_ms: u64) -> bool {
        self.serves(shard) && {
            let state = self.state(shard);
            // `next_expiry_ms` omits the keys whose removal a hold delays.
            !state.holds.is_empty() || (1..=state.to_replicated_ms(at_ms)).contains(&state.next_expiry_ms)
        }
    }
}

impl ShardState {
    /// Returns the time of the keys that have no hold of their own. It never decreases.
    pub(crate) fn expiry_time_ms(&self) -> u64 {
        self.grace_hold().map_or(self.time_ms, |hold| hold.time_ms)
    }

    /// Returns the replicated time at which the grace period ends, or 0 if there is none.
    pub(crate) fn grace_until_ms(&self) -> u64 {
        self.grace_hold().map_or(0, |hold| hold.grace_until_ms)
    }

    fn grace_hold(&self) -> Option<&Hold> {
        self.holds.iter().find(|hold| hold.grace_until_ms != 0)
    }

    /// Returns the reply to a get that finds `row` live at `time_ms`. In a grace period, the key's time is
    /// that of the freeze, so the remaining TTL counts from the shard's time instead, and the deadline is no
    /// earlier than the end of the period.
    pub(crate) fn read_row(&self, row: &DataRow, time_ms: u64) -> Reply {
        let mut reply = row.read_at(time_ms, self.clock.offset_ms);
        if self.grace_hold().is_some_and(|grace| row.expires_at_ms > grace.time_ms) {
            let end_ms = row.expires_at_ms.max(self.grace_until_ms());
            reply.ttl_ms = end_ms.saturating_sub(time_ms.max(self.time_ms)).max(1);
            reply.expires_at_ms = end_ms.saturating_sub(self.clock.offset_ms);
        }
        reply
    }

    /// Returns whether the comparisons of `txn` must fail, because it computed its expiry times before a
    /// freeze and has waited too long.
    pub(crate) fn is_txn_too_old(&self, txn: &Txn) -> bool {
        self.grace_until_ms() != 0 && (1..self.unix_time_ms()).contains(&txn.stale_after_ms)
    }

    /// Ends all holds except a running grace period, whose keys still await their renewals.
    fn end_holds_for_freeze(&mut self) {
        let time_ms = self.time_ms;
        self.end_holds(|hold| {
            hold.grace_until_ms.min(hold.time_ms.saturating_add(OVERDUE_MS_MAX)) <= time_ms
        });
    }

    fn begin_grace_period(&mut self, now_ms: u64, grace_ms: u64, overdue_ms_max: u64) {
        let from_ms = self.to_replicated_ms(now_ms);
        let grace_until_ms = from_ms.saturating_add(grace_ms).max(self.grace_until_ms());
        let time_ms = self.expiry_time_ms();
        // Without holds, `next_expiry_ms` covers the keys that `Expire` has skipped.
        let mut state = self.clone();
        state.end_all_holds();
        let deadlines = from_ms.saturating_sub(overdue_ms_max)..grace_until_ms;
        if state.is_serving() && deadlines.contains(&state.next_expiry_ms.max(time_ms)) {
            // Older holds stay, because their keys may be due already. It replaces all others.
            state.holds.extend(self.holds.iter().take_while(|hold| hold.time_ms < time_ms).cloned());
            state.holds.push(Hold { time_ms, grace_until_ms, ..Hold::default() });
            state.schedule_end_of_holds();
            *self = state;
        }
    }
}
