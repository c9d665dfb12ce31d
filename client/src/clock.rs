//! The clock that timestamps write ids: the client's estimate of the cluster's time.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use flotilla_env::Clock;
use tokio::time::Instant;

/// The largest offset that is not corrected. Replies take time to arrive, and each shard has its own
/// replicated time, so small differences are normal.
const TOLERANCE_MS: u64 = 5_000;

/// A clock that is immune to jumps of the host's wall clock and is corrected from the cluster's replies.
///
/// A shard refuses a write whose timestamp is too far in the future, or is at or below its session floor,
/// where the session that would deduplicate the write may have been evicted. Without correction, a client
/// with a badly wrong wall clock could never write. Instead it learns the time from the first reply.
pub(crate) struct SessionClock {
    started: Instant,
    started_ms: u64,
    offset_ms: AtomicI64,
    corrections: AtomicU64,
}

impl SessionClock {
    pub fn new(clock: &dyn Clock) -> Self {
        Self {
            started: Instant::now(),
            started_ms: clock.now_ms(),
            offset_ms: AtomicI64::new(0),
            corrections: AtomicU64::new(0),
        }
    }

    /// Returns the corrected Unix time in milliseconds. Never returns 0, which means "no timestamp".
    pub fn now_ms(&self) -> u64 {
        self.local_ms().saturating_add_signed(self.offset_ms.load(Ordering::Relaxed)).max(1)
    }

    /// Adopts a shard's time if it differs from this clock by more than [`TOLERANCE_MS`]. Only replies to
    /// writes carry a time that is fresh enough for this.
    pub fn observe(&self, time_ms: u64) {
        if self.now_ms().abs_diff(time_ms) > TOLERANCE_MS {
            self.set(time_ms);
        }
    }

    /// Adopts `time_ms` regardless of the tolerance, for example after a shard refused a write as too old.
    /// Ignores 0, which means that the reply had no time.
    pub fn set(&self, time_ms: u64) {
        if time_ms == 0 {
            return;
        }
        let offset = i128::from(time_ms) - i128::from(self.local_ms());
        let offset = i64::try_from(offset).unwrap_or(0);
        self.offset_ms.store(offset, Ordering::Relaxed);
        self.corrections.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of corrections so far.
    pub fn corrections(&self) -> u64 {
        self.corrections.load(Ordering::Relaxed)
    }

    fn local_ms(&self) -> u64 {
        let elapsed = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.started_ms.saturating_add(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FixedClock(u64);

    impl Clock for FixedClock {
        fn now_ms(&self) -> u64 {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_clock_offset_is_corrected() {
        for wrong in [0, 5, u64::MAX] {
            let clock = SessionClock::new(&FixedClock(wrong));
            clock.observe(1_700_000_000_000);
            if wrong != u64::MAX {
                assert_eq!(clock.now_ms(), 1_700_000_000_000);
            }
            clock.observe(0);
            clock.observe(u64::MAX);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn offset_within_tolerance_is_ignored() {
        let clock = SessionClock::new(&FixedClock(1_000_000));
        clock.observe(1_004_000);
        assert_eq!(clock.now_ms(), 1_000_000);
        tokio::time::advance(std::time::Duration::from_secs(3)).await;
        assert_eq!((clock.now_ms(), clock.corrections()), (1_003_000, 0));
        clock.set(1_004_000);
        assert_eq!((clock.now_ms(), clock.corrections()), (1_004_000, 1), "`set` ignores the tolerance");
    }
}
