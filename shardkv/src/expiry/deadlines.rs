//! Validates that a transaction sees the expiry of all its keys as of one time.
//!
//! Shards, and held or locked keys, have times of their own. Each shard's results therefore come with the
//! [`Deadlines`] between which they are true. If these intervals have no time in common, the transaction has
//! seen a key outlive one that was due no earlier, and is refused without effect.
//!
//! An expired row may be gone. A shard keeps upper bounds on the deadlines of such rows, by the hashes of
//! their keys, so that a key which never existed rarely causes a refusal. They also apply to a live row,
//! which may be the result of an expiry, like a counter that has started again. A [`VersionBound`] exempts
//! the rows that are too old for that.

use flotilla_types::clock::clock_jump_ms;
use flotilla_types::mutants::{self, Mutant};
use xxhash_rust::xxh3::xxh3_64;

use crate::api::txn::Evaluation;
use crate::api::{Code, RefusalCause, Reply, Txn};
use crate::state::{ShardState, VersionBound};
use crate::txn::retry_later;
use crate::values::DataRow;

/// The number of those bounds. It is small because every write copies the shard's state.
const BOUNDS_MAX: usize = 32;
/// How far the older [`VersionBound`] stays behind the shard's time. It is the tolerated clock skew.
const VERSION_BOUND_AGE_MS: u64 = 10_000;

/// The deadlines of some keys, as Unix times in milliseconds. 0 means that there is none.
#[derive(Clone, Copy, Default)]
pub(crate) struct Deadlines {
    /// An upper bound on those that have passed.
    pub(crate) passed_ms: u64,
    /// The earliest one that has not.
    pub(crate) next_ms: u64,
}

impl Deadlines {
    pub(crate) fn of(evaluation: &Evaluation) -> Self {
        Self { passed_ms: evaluation.passed_deadline_ms, next_ms: evaluation.next_deadline_ms }
    }

    pub(crate) fn merge(self, other: Self) -> Self {
        let next_ms = [self.next_ms, other.next_ms].into_iter().filter(|at_ms| *at_ms != 0).min();
        Self { passed_ms: self.passed_ms.max(other.passed_ms), next_ms: next_ms.unwrap_or(0) }
    }

    /// Returns a refusal if the keys of `txn`, which have these deadlines, were not seen at one time.
    pub(crate) fn refusal(self, txn: &Txn, succeeded: bool) -> Option<Reply> {
        let Self { passed_ms, next_ms } = self;
        // One key is enough to explain a failed comparison.
        let depends_on_all_keys = succeeded || !txn.else_ops.is_empty();
        // No retry could outwait a clock jump.
        let is_torn = (1..=passed_ms).contains(&next_ms) && clock_jump_ms(passed_ms, next_ms).is_none();
        (is_torn && depends_on_all_keys && !mutants::is_injected(Mutant::TxnIgnoresDeadlines)).then(|| {
            let message = "keys of the transaction expired while it ran, and nothing was written: retry, and \
                           check the nodes' clocks if it lasts";
            let cause = RefusalCause::ExpiryConflict.into();
            Reply { cause, expires_at_ms: next_ms, ..retry_later(Code::Overloaded, message.to_owned()) }
        })
    }
}

/// Returns whether `reply` refuses a transaction because it has not seen its keys at one time.
pub fn is_expiry_conflict(reply: &Reply) -> bool {
    reply.cause() == RefusalCause::ExpiryConflict
}

impl ShardState {
    /// Returns the deadlines of `key`, whose stored row is `row`, for a request with the timestamp
    /// `now_ms`. The keys of a shard whose clock is wrong are never due, so that they stay readable.
    pub(crate) fn deadlines_of(&self, key: &[u8], row: Option<&DataRow>, now_ms: u64) -> Deadlines {
        let time_ms = self.time_of(key);
        let removed_ms =
            self.bound_index(key).map_or(0, |index| self.removed_deadlines_ms[index]).min(time_ms);
        let (passed_ms, next_ms) = match row {
            None => (removed_ms, 0),
            // Only a live row is written, so any earlier row of the key has expired before this one.
            Some(row) if row.is_expired(time_ms) => (row.expires_at_ms, 0),
            Some(row) => {
                let bound = self.version_bounds.iter().find(|bound| row.version <= bound.version);
                (bound.map_or(removed_ms, |bound| bound.deadline_ms.min(removed_ms)), row.expires_at_ms)
            }
        };
        let has_wrong_clock = now_ms == 0 || clock_jump_ms(self.unix_time_ms(), now_ms).is_some();
        Deadlines {
            passed_ms: passed_ms.saturating_sub(self.clock.offset_ms),
            next_ms: if has_wrong_clock { 0 } else { next_ms.saturating_sub(self.clock.offset_ms) },
        }
    }

    /// Returns an upper bound on the Unix times at which keys of the shard have expired.
    pub(crate) fn passed_deadline_ms(&self) -> u64 {
        let may_store_expired_rows =
            (1..=self.time_ms).contains(&self.next_expiry_ms) || self.txn_rows > 0 || !self.holds.is_empty();
        let removed_ms = self.removed_deadlines_ms.iter().copied().max().unwrap_or(0);
        let passed_ms = if may_store_expired_rows { self.time_ms } else { removed_ms };
        passed_ms.saturating_sub(self.clock.offset_ms)
    }

    /// Records that a row of `key`, which expired at `at_ms`, is no longer stored. All later rows of the key
    /// must have versions above `counter`.
    pub(crate) fn record_expiry(&mut self, key: &[u8], at_ms: u64, counter: u64) {
        let newest = self.version_bounds.last().copied();
        if newest.is_none_or(|bound| at_ms.saturating_sub(bound.deadline_ms) > VERSION_BOUND_AGE_MS) {
            let deadline_ms = self.removed_deadlines_ms.iter().copied().max().unwrap_or(0);
            self.version_bounds =
                newest.into_iter().chain([VersionBound { version: counter, deadline_ms }]).collect();
        }
        // An intent writes versions that it may have reserved before a bound was added.
        for bound in &mut self.version_bounds {
            bound.version = bound.version.min(counter);
        }
        let common_ms = self.removed_deadlines_ms.first().copied().unwrap_or(0);
        self.removed_deadlines_ms.resize(BOUNDS_MAX, common_ms);
        if let Some(index) = self.bound_index(key) {
            self.removed_deadlines_ms[index] = self.removed_deadlines_ms[index].max(at_ms);
        }
    }

    /// Replaces all bounds with `removed_ms`, the latest deadline of any row that is gone, if there is one.
    pub(crate) fn reset_deadline_bounds(&mut self, removed_ms: Option<u64>) {
        self.removed_deadlines_ms = Vec::from_iter(removed_ms);
        self.version_bounds.clear();
    }

    fn bound_index(&self, key: &[u8]) -> Option<usize> {
        let count = self.removed_deadlines_ms.len() as u64;
        (count > 0).then(|| (xxh3_64(key) % count) as usize)
    }
}
