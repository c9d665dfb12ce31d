//! Records latencies, errors and the gaps between acknowledgements.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// The upper bound of the histograms. Longer latencies are clamped to it.
const LATENCY_MICROS_MAX: u64 = 120_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;
/// The number of histograms over which clients are spread to reduce lock contention.
const STRIPES: usize = 8;
/// The length to which the first error message is truncated.
const ERROR_CHARS_MAX: usize = 300;

/// Returns an empty histogram for latencies in microseconds.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, SIGNIFICANT_DIGITS).expect("these bounds are valid")
}

/// Collects the results of concurrent clients. Timestamps are nanoseconds since an epoch that the caller
/// chooses.
#[derive(Debug)]
pub struct LatencyRecorder {
    stripes: Vec<Mutex<Histogram<u64>>>,
    errors: AtomicU64,
    first_error: Mutex<Option<String>>,
    /// The time of the latest acknowledgement.
    last_ack_ns: AtomicU64,
    longest_gap: AtomicU64,
}

impl LatencyRecorder {
    /// Creates an empty recorder. The first gap is measured from `start`.
    pub fn new(start: u64) -> Self {
        Self {
            stripes: (0..STRIPES).map(|_| Mutex::new(histogram())).collect(),
            errors: AtomicU64::new(0),
            first_error: Mutex::new(None),
            last_ack_ns: AtomicU64::new(start),
            longest_gap: AtomicU64::new(0),
        }
    }

    /// Records an operation that was acknowledged at `now`, `latency` after it was due.
    pub fn record_success(&self, client: usize, latency: Duration, now: u64) {
        self.stripes[client % STRIPES].lock().saturating_record(micros(latency));
        self.record_gap_until(now);
    }

    /// Records the time that an unfinished operation has waited so far as its latency.
    pub fn record_incomplete(&self, latency: Duration) {
        self.stripes[0].lock().saturating_record(micros(latency));
    }

    /// Counts a failed operation, and keeps `message` if it is the first.
    pub fn record_failure(&self, message: &str) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        let mut first = self.first_error.lock();
        if first.is_none() {
            *first = Some(message.chars().take(ERROR_CHARS_MAX).collect());
        }
    }

    /// Records the gap from the latest acknowledgement to `now`, and starts the next gap at `now`.
    pub fn record_gap_until(&self, now: u64) {
        let last = self.last_ack_ns.fetch_max(now, Ordering::Relaxed);
        let gap = now.saturating_sub(last);
        if gap > self.longest_gap.load(Ordering::Relaxed) {
            self.longest_gap.fetch_max(gap, Ordering::Relaxed);
        }
    }

    /// Moves the latencies recorded since the previous call to `into`.
    pub fn drain_into(&self, into: &mut Histogram<u64>) {
        for stripe in &self.stripes {
            let mut stripe = stripe.lock();
            into.add(&*stripe).expect("the histograms have the same bounds");
            stripe.reset();
        }
    }

    /// Returns the number of latencies that have not been drained.
    pub fn count(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().len()).sum()
    }

    /// Returns the number of failed operations.
    pub fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }

    /// Returns the error message of the first failed operation.
    pub fn first_error(&self) -> Option<String> {
        self.first_error.lock().clone()
    }

    /// Returns the longest interval without an acknowledgement.
    pub fn longest_gap(&self) -> Duration {
        Duration::from_nanos(self.longest_gap.load(Ordering::Relaxed))
    }
}

fn micros(latency: Duration) -> u64 {
    // Round up, because the lowest value that the histogram tracks is 1.
    u64::try_from(latency.as_nanos().div_ceil(1000)).unwrap_or(LATENCY_MICROS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_drained_exactly_once() {
        let recorder = LatencyRecorder::new(0);
        let mut total = histogram();
        for client in 0..100 {
            recorder.record_success(client, Duration::from_micros(100), 1_000_000);
        }
        recorder.record_success(0, Duration::from_millis(50), 9_000_000);
        recorder.drain_into(&mut total);
        recorder.drain_into(&mut total);
        assert_eq!(total.len(), 101);
        assert_eq!(total.value_at_quantile(0.5), 100);
        assert!((49_900..=50_100).contains(&total.max()));
        assert_eq!(recorder.longest_gap(), Duration::from_millis(8));
    }

    #[test]
    fn first_error_is_kept() {
        let recorder = LatencyRecorder::new(0);
        recorder.record_failure("no leader");
        recorder.record_failure("timeout");
        assert_eq!((recorder.errors(), recorder.first_error()), (2, Some("no leader".to_owned())));
    }
}
