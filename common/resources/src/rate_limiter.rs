//! A limit on bytes per second, shared by the tasks that hold a clone of it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The most idle time that is credited to later calls. It makes up for late wake-ups, which would otherwise
/// lower the rate.
const BURST: Duration = Duration::from_millis(90);

/// A limit on bytes per second, on tokio's clock. Clones share the budget, and callers are served in order of
/// arrival.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    shared: Arc<LimiterInner>,
    max_wait: Option<Duration>,
}

#[derive(Debug)]
struct LimiterInner {
    state: Mutex<LimiterState>,
    rate_changed: Notify,
}

#[derive(Debug)]
struct LimiterState {
    /// 0 means no limit.
    bytes_per_second: u64,
    /// When all bytes reserved so far are due. `None` before the first reservation at the current rate.
    reserved_until: Option<Instant>,
}

impl RateLimiter {
    /// Returns a limiter that admits `bytes_per_second`; 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        let state = Mutex::new(LimiterState { bytes_per_second, reserved_until: None });
        Self { shared: Arc::new(LimiterInner { state, rate_changed: Notify::new() }), max_wait: None }
    }

    /// Caps each wait at `max_wait`, even if the rate is then exceeded. Use it for a stream whose receiver
    /// times out when no data arrives.
    pub fn with_max_wait(self, max_wait: Duration) -> Self {
        Self { max_wait: Some(max_wait), ..self }
    }

    /// Changes the rate, also for callers that are already waiting; 0 means no limit.
    pub fn set_rate(&self, bytes_per_second: u64) {
        let mut state = self.shared.state.lock();
        if state.bytes_per_second != bytes_per_second {
            *state = LimiterState { bytes_per_second, reserved_until: None };
            self.shared.rate_changed.notify_waiters();
        }
    }

    /// Waits until `bytes` more bytes fit the rate.
    pub async fn acquire(&self, bytes: u64) {
        loop {
            // Created before the reservation, so that no change of the rate is missed.
            let rate_changed = self.shared.rate_changed.notified();
            let Some(due) = self.reserve(bytes) else { return };
            tokio::select! {
                biased;
                () = sleep_until(due) => return,
                () = rate_changed => {}
            }
        }
    }

    /// Returns a chunk size that spreads the rate evenly: 1/16 s worth of bytes, but at least 1 KiB and at
    /// most `max_bytes`.
    pub fn chunk_bytes(&self, max_bytes: usize) -> usize {
        match self.shared.state.lock().bytes_per_second {
            0 => max_bytes,
            rate => usize::try_from(rate / 16).unwrap_or(max_bytes).max(1024).min(max_bytes),
        }
    }

    /// Reserves time for `bytes` and returns when it ends, or `None` if there is no limit.
    fn reserve(&self, bytes: u64) -> Option<Instant> {
        let mut state = self.shared.state.lock();
        if state.bytes_per_second == 0 {
            return None;
        }
        let now = Instant::now();
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let start = state.reserved_until.map_or(now, |until| until.max(earliest));
        let due = start + Duration::from_secs_f64(bytes as f64 / state.bytes_per_second as f64);
        let due = self.max_wait.map_or(due, |max_wait| due.min(now + max_wait));
        state.reserved_until = Some(due);
        Some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clones_share_rate_and_idle_time_does_not_accumulate() {
        let limiter = RateLimiter::new(1_000_000);
        let started = Instant::now();
        let mut tasks = tokio::task::JoinSet::new();
        for limiter in vec![limiter.clone(); 4] {
            tasks.spawn(async move {
                for _ in 0..100 {
                    limiter.acquire(10_000).await;
                }
            });
        }
        tasks.join_all().await;
        let seconds = started.elapsed().as_secs_f64();
        assert!((3.9..4.1).contains(&seconds), "4 MB at 1 MB/s took {seconds} s");

        tokio::time::sleep(Duration::from_secs(60)).await;
        let started = Instant::now();
        limiter.acquire(1_000_000).await;
        assert!(started.elapsed() >= Duration::from_millis(900), "idle time must not accumulate as credit");
    }

    #[tokio::test(start_paused = true)]
    async fn rate_change_applies_to_waiting_caller() {
        for (new_rate, expected_seconds) in [(0, 1), (500, 3)] {
            let limiter = RateLimiter::new(1);
            let started = Instant::now();
            let raise = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                limiter.set_rate(new_rate);
            };
            tokio::join!(limiter.acquire(1000), raise);
            assert_eq!(started.elapsed().as_secs(), expected_seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_wait_exceeds_the_cap() {
        let limiter = RateLimiter::new(1).with_max_wait(Duration::from_secs(3));
        let started = Instant::now();
        tokio::join!(limiter.acquire(1 << 20), limiter.acquire(1 << 20));
        assert_eq!(started.elapsed().as_secs(), 3);
    }
}
