//! The clock that timestamps a history.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

/// A clock that counts nanoseconds since the start of a run. Clones share the same clock.
///
/// Timestamps are strictly increasing, even when time does not advance, as between two timers in the
/// simulator. An operation that returned before another was called therefore always has the smaller
/// timestamp.
#[derive(Clone, Debug)]
pub struct Stopwatch {
    started: Instant,
    last: Arc<AtomicU64>,
}

impl Stopwatch {
    /// Starts a clock at 0.
    pub fn start() -> Self {
        Self { started: Instant::now(), last: Arc::default() }
    }

    /// Returns a timestamp that is greater than all earlier ones.
    pub fn now_ns(&self) -> u64 {
        let elapsed = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let next = |last: u64| Some(elapsed.max(last.saturating_add(1)));
        let last = self.last.fetch_update(Ordering::SeqCst, Ordering::SeqCst, next);
        let last = last.unwrap_or_else(|last| last);
        elapsed.max(last.saturating_add(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_strictly_increasing() {
        let stopwatch = Stopwatch::start();
        let mut before = stopwatch.now_ns();
        for _ in 0..10_000 {
            let now = stopwatch.clone().now_ns();
            assert!(before < now);
            before = now;
        }
        // If the last timestamp is ahead of the clock, later timestamps continue from it.
        stopwatch.last.store(u64::MAX / 2, Ordering::SeqCst);
        assert_eq!(stopwatch.now_ns(), u64::MAX / 2 + 1);
    }
}
