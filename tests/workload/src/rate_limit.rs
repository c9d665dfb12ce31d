//! The rate limit shared by a workload's workers.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::options::WorkloadOptions;

/// Enforces the configured rate, or a temporary throttle if that is lower. Each worker gets an equal share.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    workers: u32,
    rate: Option<u32>,
    throttle: watch::Sender<Option<(Instant, u32)>>,
}

impl RateLimiter {
    pub fn new(options: &WorkloadOptions) -> Self {
        let workers = u32::try_from(options.clients).unwrap_or(u32::MAX);
        Self { workers, rate: options.rate, throttle: watch::Sender::new(None) }
    }

    /// Limits all workers together to `rate` operations per second, starting at `from`. Replaces
    /// any earlier throttle.
    pub fn throttle_from(&self, from: Instant, rate: u32) {
        self.throttle.send_replace(Some((from, rate)));
    }

    /// Waits until a worker whose last operation began at `started` may begin the next one. The interval is
    /// the longer of `think_time` and the rate limit's, and is recomputed when the throttle changes.
    pub async fn wait(&self, started: Instant, think_time: Duration) {
        let mut throttle = self.throttle.subscribe();
        loop {
            tokio::select! {
                biased;
                () = sleep_until(started + think_time.max(self.interval(started))) => return,
                _ = throttle.changed() => {}
            }
        }
    }

    /// Returns the minimum interval between an operation that a worker starts at `now` and its next one.
    fn interval(&self, now: Instant) -> Duration {
        let throttle = self.throttle.borrow().filter(|(from, _)| now >= *from).map(|(_, rate)| rate);
        let rate = self.rate.into_iter().chain(throttle).min();
        rate.map_or(Duration::ZERO, |rate| Duration::from_secs(1) * self.workers / rate.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_rate_applies_only_while_throttled() {
        let now = Instant::now();
        let later = now + Duration::from_secs(3);
        let intervals_ms = |rate| {
            let rate_limiter =
                RateLimiter::new(&WorkloadOptions { clients: 10, rate, ..WorkloadOptions::default() });
            rate_limiter.throttle_from(later, 20);
            let [before, throttle] = [now, later].map(|at| rate_limiter.interval(at).as_millis());
            rate_limiter.throttle_from(later + Duration::from_secs(1), 20);
            [before, throttle, rate_limiter.interval(later).as_millis()]
        };
        assert_eq!(intervals_ms(None), [0, 500, 0]);
        assert_eq!(intervals_ms(Some(1000)), [10, 500, 10]);
        assert_eq!(intervals_ms(Some(10)), [1000, 1000, 1000]);
    }

    #[tokio::test(start_paused = true)]
    async fn unthrottle_wakes_waiting_worker() {
        let ms = Duration::from_millis;
        let waited_ms = async |think_time, unthrottle_after| {
            let rate_limiter =
                RateLimiter::new(&WorkloadOptions { clients: 10, ..WorkloadOptions::default() });
            let started = Instant::now();
            rate_limiter.throttle_from(started, 20);
            let waiting = async {
                rate_limiter.wait(started, think_time).await;
                started.elapsed().as_millis()
            };
            let unthrottling = async {
                sleep_until(started + unthrottle_after).await;
                rate_limiter.throttle_from(started + ms(10_000), 20);
            };
            tokio::join!(waiting, unthrottling).0
        };
        assert_eq!(waited_ms(ms(0), ms(900)).await, 500);
        assert_eq!(waited_ms(ms(0), ms(30)).await, 30);
        assert_eq!(waited_ms(ms(70), ms(30)).await, 70, "the think time still applies");
    }
}
