//! A latency histogram for hot paths.
//!
//! An observation is two relaxed atomic additions. The histogram of `prometheus-client` takes a mutex
//! instead, and cannot be read back, so a node uses that library only to encode these.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The inclusive upper bounds of the buckets. One more bucket holds all longer durations.
pub const BOUNDS: [Duration; 18] = [
    Duration::from_micros(25),
    Duration::from_micros(50),
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2500),
    Duration::from_secs(5),
    Duration::from_secs(10),
];

/// The number of buckets.
pub const BUCKETS: usize = BOUNDS.len() + 1;

/// Counts durations in the buckets that [`BOUNDS`] defines.
#[derive(Debug, Default)]
pub struct Histogram {
    /// Nanoseconds would overflow within a year on a node that has a thousand requests in flight.
    sum_micros: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
}

impl Histogram {
    /// Counts one duration.
    pub fn observe(&self, duration: Duration) {
        self.buckets[BOUNDS.partition_point(|bound| *bound < duration)].fetch_add(1, Ordering::Relaxed);
        let rounded = duration.saturating_add(Duration::from_nanos(500));
        self.sum_micros.fetch_add(u64::try_from(rounded.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the current counts. A concurrent observation may be in the buckets and not yet in the sum.
    pub fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            buckets: self.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed)),
            sum: Duration::from_micros(self.sum_micros.load(Ordering::Relaxed)),
        }
    }
}

/// The contents of a [`Histogram`] at one time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HistogramSnapshot {
    /// The number of durations in each bucket, without those in the lower buckets.
    pub buckets: [u64; BUCKETS],
    /// The sum of all durations.
    pub sum: Duration,
}

impl HistogramSnapshot {
    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Adds the durations of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(own, other)| *own += other);
        self.sum += other.sum;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_falls_into_the_first_bucket_whose_bound_it_does_not_exceed() {
        let histogram = Histogram::default();
        histogram.observe(Duration::ZERO);
        for bound in BOUNDS {
            histogram.observe(bound);
            histogram.observe(bound + Duration::from_nanos(1));
        }
        let mut expected =
            HistogramSnapshot { buckets: [2; BUCKETS], sum: 2 * BOUNDS.iter().sum::<Duration>() };
        expected.buckets[BUCKETS - 1] = 1;
        assert_eq!(histogram.snapshot(), expected);
    }
}
