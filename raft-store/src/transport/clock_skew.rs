//! Compares the leader's wall clock with the clocks that other members report in their replies.
//!
//! The timestamp in a command drives expiry irreversibly, because replicated time never goes back. So a
//! leader stamps commands only while a quorum, itself included, agrees on the time within a bound. Replies
//! are recorded against the monotonic clock, so a jump of the leader's own clock shows at once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_types::MemberId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The maximum difference between two clocks that are considered to agree.
const SKEW_MS_MAX: u64 = 10_000;
/// A smaller change of the host's total sleep is an error of measurement.
const SLEEP_MS_MIN: u64 = 1000;
/// Older samples are ignored, because clocks drift.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);

/// The result of comparing the leader's clock with those of the voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SkewStatus {
    /// A quorum, including the leader, agrees with the leader's clock.
    InSync,
    /// A quorum has recent samples, but fewer than a quorum agree.
    Skewed,
    /// Fewer than a quorum have recent samples.
    Unknown,
}

/// The latest clock sample from each other member of a group.
#[derive(Default)]
pub(crate) struct PeerClocks {
    samples: Mutex<BTreeMap<MemberId, ClockSample>>,
    new_sample: Notify,
    /// Whether the last status passed to `should_warn` was `Skewed`.
    is_skewed: AtomicBool,
    /// The leader's wall clock at the last `InSync` result.
    in_sync_at_ms: AtomicU64,
    /// The argument of the last call of `forget_samples_if_slept`.
    suspended_ms: AtomicU64,
}

#[derive(Clone, Copy)]
struct ClockSample {
    clock_ms: u64,
    at: Instant,
}

impl PeerClocks {
    /// Records the wall clock in a member's reply to a request sent at `sent_at`. The sample is dated at the
    /// midpoint of the round trip. A `clock_ms` of 0 means that the reply has no clock reading.
    pub fn record(&self, member: MemberId, clock_ms: u64, sent_at: Instant) {
        if clock_ms == 0 {
            return;
        }
        let at = sent_at + sent_at.elapsed() / 2;
        self.samples.lock().insert(member, ClockSample { clock_ms, at });
        self.new_sample.notify_waiters();
    }

    /// Compares `local_ms`, the wall clock of member `local_id`, with the estimated clocks of `voters`.
    pub fn skew_status(
        &self,
        voters: impl Iterator<Item = MemberId>,
        local_id: MemberId,
        local_ms: u64,
    ) -> SkewStatus {
        let samples = self.samples.lock();
        let mut count = 0;
        let mut known = 0;
        let mut agree = 0;
        for voter in voters {
            count += 1;
            if voter == local_id {
                known += 1;
                agree += 1;
            } else if let Some(estimated_now_ms) = samples.get(&voter).and_then(ClockSample::estimated_now_ms)
            {
                known += 1;
                agree += usize::from(estimated_now_ms.abs_diff(local_ms) <= SKEW_MS_MAX);
            }
        }
        match (agree * 2 > count, known * 2 > count) {
            (true, _) => {
                self.in_sync_at_ms.store(local_ms, Ordering::Relaxed);
                SkewStatus::InSync
            }
            (false, true) => SkewStatus::Skewed,
            (false, false) => SkewStatus::Unknown,
        }
    }

    /// Discards all samples if this host has slept since the last call, because their age omits that time.
    /// Returns whether it has. `suspended_ms` is the host's total sleep.
    pub fn forget_samples_if_slept(&self, suspended_ms: u64) -> bool {
        let has_slept = suspended_ms > self.suspended_ms.swap(suspended_ms, Ordering::Relaxed) + SLEEP_MS_MIN;
        if has_slept {
            self.samples.lock().clear();
        }
        has_slept
    }

    /// Returns the difference between the clock of `member` and `local_ms`, if they are known to disagree.
    pub fn skew_of(&self, member: MemberId, local_ms: u64) -> Option<Duration> {
        let skew_ms = self.samples.lock().get(&member)?.estimated_now_ms()?.abs_diff(local_ms);
        (skew_ms > SKEW_MS_MAX).then(|| Duration::from_millis(skew_ms))
    }

    /// Returns whether the last `InSync` result was for this same millisecond. This is a lock-free fast path,
    /// since commands and reads check the clock dozens of times per millisecond.
    pub fn was_in_sync_at(&self, local_ms: u64) -> bool {
        self.in_sync_at_ms.load(Ordering::Relaxed) == local_ms
    }

    /// Returns `true` only when the status changes to `Skewed`, so that the warning is logged once.
    pub fn should_warn(&self, status: SkewStatus) -> bool {
        let is_skewed = status == SkewStatus::Skewed;
        // Load first, to avoid writing to the shared flag in the common case that nothing changed.
        self.is_skewed.load(Ordering::Relaxed) != is_skewed
            && !self.is_skewed.swap(is_skewed, Ordering::Relaxed)
            && is_skewed
    }

    /// Calls `check` now and after every new sample, until it returns a value.
    pub async fn wait_until<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        loop {
            let mut new_sample = std::pin::pin!(self.new_sample.notified());
            new_sample.as_mut().enable();
            if let Some(value) = check() {
                return value;
            }
            new_sample.await;
        }
    }
}

impl ClockSample {
    /// Extrapolates the member's wall clock to the present. Returns `None` if the sample has expired.
    fn estimated_now_ms(&self) -> Option<u64> {
        let age = self.at.elapsed();
        let age_ms = u64::try_from(age.as_millis()).ok()?;
        (age <= SAMPLE_AGE_MAX).then(|| self.clock_ms.saturating_add(age_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    fn skew_status(clocks: &PeerClocks, voters: u64, local_ms: u64) -> SkewStatus {
        clocks.skew_status((1..=voters).map(MemberId), MemberId(1), local_ms)
    }

    #[tokio::test(start_paused = true)]
    async fn quorum_including_leader_decides_skew() {
        let clocks = PeerClocks::default();
        assert_eq!(skew_status(&clocks, 1, NOW), SkewStatus::InSync, "a single voter is a quorum");
        assert_eq!(skew_status(&clocks, 3, NOW), SkewStatus::Unknown);
        clocks.record(MemberId(2), NOW + 600_000, Instant::now());
        assert_eq!(skew_status(&clocks, 3, NOW), SkewStatus::Skewed, "one against one is not a quorum");
        clocks.record(MemberId(3), NOW + 9_000, Instant::now());
        assert_eq!(skew_status(&clocks, 3, NOW), SkewStatus::InSync, "only member 2 disagrees");
        assert_eq!(skew_status(&clocks, 3, NOW + 600_000), SkewStatus::InSync, "only member 3 disagrees");
        assert_eq!(skew_status(&clocks, 3, NOW - 3_600_000), SkewStatus::Skewed);
        let statuses = [
            SkewStatus::InSync,
            SkewStatus::Skewed,
            SkewStatus::Skewed,
            SkewStatus::InSync,
            SkewStatus::Skewed,
        ];
        assert_eq!(statuses.map(|status| clocks.should_warn(status)), [false, true, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn local_clock_jump_is_detected_and_old_samples_expire() {
        let clocks = PeerClocks::default();
        for member in [2, 3] {
            clocks.record(MemberId(member), NOW, Instant::now());
        }
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(skew_status(&clocks, 3, NOW + 30_000), SkewStatus::InSync);
        assert_eq!(skew_status(&clocks, 3, NOW + 30_000 + 3_600_000), SkewStatus::Skewed);
        tokio::time::advance(Duration::from_secs(31)).await;
        assert_eq!(skew_status(&clocks, 3, NOW + 61_000), SkewStatus::Unknown);
    }

    #[tokio::test(start_paused = true)]
    async fn samples_from_before_a_sleep_are_forgotten_once() {
        let clocks = PeerClocks::default();
        for expected in [SkewStatus::Unknown, SkewStatus::Skewed] {
            clocks.record(MemberId(2), NOW, Instant::now());
            clocks.forget_samples_if_slept(3_600_000);
            assert_eq!(skew_status(&clocks, 2, NOW + 3_600_000), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sample_is_dated_at_half_the_round_trip() {
        let clocks = PeerClocks::default();
        let sent_at = Instant::now();
        tokio::time::advance(Duration::from_secs(30)).await;
        clocks.record(MemberId(2), NOW, sent_at);
        // The sample is dated 15 s ago, so the peer's clock is now estimated at `NOW` + 15 s.
        assert_eq!(skew_status(&clocks, 2, NOW + 15_000), SkewStatus::InSync);
        assert_eq!(skew_status(&clocks, 2, NOW), SkewStatus::Skewed);
    }
}
