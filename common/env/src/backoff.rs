//! Exponential backoff with jitter.

use std::time::Duration;

use crate::Random;

/// The delays between the attempts of one operation.
///
/// The upper bound of the delay starts at `first` and doubles with each failure until it reaches `max`. The
/// delay is drawn uniformly from the upper half of that bound, so that callers that failed together do not
/// retry together. This is "equal jitter" in M. Brooker, "Exponential Backoff and Jitter", AWS Architecture
/// Blog, 2015.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Returns a backoff that has seen no failure yet.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, failures: 0 }
    }

    /// Counts a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self, random: &dyn Random) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay_after(self.failures, random)
    }

    /// Returns the delay after `failures` consecutive failures, for callers that count failures themselves.
    pub fn delay_after(&self, failures: u32, random: &dyn Random) -> Duration {
        let bound = self.max.min(self.first.saturating_mul(1 << failures.saturating_sub(1).min(31)));
        let half_us = u64::try_from(bound.as_micros() / 2).unwrap_or(u64::MAX / 2);
        Duration::from_micros(half_us + random.below(half_us + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Always draws the largest value (`true`) or the smallest.
    struct ExtremeRandom(bool);

    impl Random for ExtremeRandom {
        fn next_u64(&self) -> u64 {
            0
        }

        fn below(&self, bound: u64) -> u64 {
            if self.0 { bound - 1 } else { 0 }
        }
    }

    #[test]
    fn delays_double_up_to_max_with_equal_jitter() {
        let delays = |largest| {
            let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
            (0..8).map(|_| backoff.next_delay(&ExtremeRandom(largest)).as_millis()).collect::<Vec<_>>()
        };
        assert_eq!(delays(true), [10, 20, 40, 80, 160, 320, 500, 500]);
        assert_eq!(delays(false), [5, 10, 20, 40, 80, 160, 250, 250]);
        let backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        assert_eq!(backoff.delay_after(u32::MAX, &ExtremeRandom(true)).as_millis(), 500);
    }
}
