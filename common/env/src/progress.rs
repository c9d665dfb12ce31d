//! Timeouts that measure a lack of progress instead of the total time.
//!
//! A fixed timeout that is short enough to notice a hung server is too short for a large message on a slow
//! link, which would then be sent again forever. It is also too short for the small calls that queue behind
//! that message. These timeouts therefore start again whenever the call's connection reports progress
//! ([`Network::last_progress`](crate::net::Network::last_progress)).

use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;

/// The most time that progress adds to a call. The largest message takes half as long at 1 Mbit/s.
pub const TRANSFER_TIME_MAX: Duration = Duration::from_secs(300);
/// The rate that is assumed for a transfer whose progress cannot be observed, and the longest such transfer.
const UNOBSERVED_BYTES_PER_SECOND: u64 = 64 * 1024;
const UNOBSERVED_TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the time to allow for a transfer of `bytes` whose progress cannot be observed, such as one between
/// two other processes. It is zero for less than 64 KiB.
pub fn allowance(bytes: u64) -> Duration {
    Duration::from_secs(bytes / UNOBSERVED_BYTES_PER_SECOND).min(UNOBSERVED_TIME_MAX)
}

/// Awaits `future`. Returns `None` once `idle` has passed since both the start and `last_progress`.
pub fn timeout<F: Future>(
    idle: Duration,
    last_progress: impl Fn() -> Option<Instant>,
    future: F,
) -> impl Future<Output = Option<F::Output>> {
    let start = Instant::now();
    Deadline { start, at: start + idle, limit: start + idle + TRANSFER_TIME_MAX }.run(last_progress, future)
}

/// A deadline that progress postpones.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    /// When the wait began. Earlier progress does not count.
    pub start: Instant,
    /// When the wait ends if there is no progress.
    pub at: Instant,
    /// When the wait ends in any case.
    pub limit: Instant,
}

impl Deadline {
    /// Returns when the wait ends if there is no progress after `last_progress`.
    pub fn after(self, last_progress: Option<Instant>) -> Instant {
        let transfer_time = last_progress.map(|at| at.saturating_duration_since(self.start));
        self.limit.min(self.at + transfer_time.unwrap_or_default())
    }

    /// Awaits `future`, and returns `None` on timeout. `last_progress` is called only when time has run out.
    pub async fn run<F: Future>(
        self,
        last_progress: impl Fn() -> Option<Instant>,
        future: F,
    ) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut end = self.after(None);
        loop {
            if let Ok(output) = tokio::time::timeout_at(end, future.as_mut()).await {
                return Some(output);
            }
            let postponed = self.after(last_progress());
            if postponed <= end {
                return None;
            }
            end = postponed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_counts_from_the_last_progress_up_to_its_limit() {
        for (progress_seconds, expected_seconds) in [(0, 2), (1, 3), (70, 72), (9999, 302)] {
            let start = Instant::now();
            let last_progress = || Some(Instant::now().min(start + Duration::from_secs(progress_seconds)));
            let result = timeout(Duration::from_secs(2), last_progress, std::future::pending::<()>()).await;
            assert_eq!((result, start.elapsed().as_secs()), (None, expected_seconds));
        }
    }
}
