//! Limits the rate of each call site with a token bucket, and counts the lines that it suppresses.

use std::time::{Duration, Instant};

/// The size and the refill rate of a bucket.
#[derive(Clone, Copy)]
pub struct Budget {
    pub burst: u32,
    pub interval: Duration,
}

impl Budget {
    /// For events. The burst covers one failure that affects every group of a large node twice.
    pub const EVENTS: Self = Self { burst: 256, interval: Duration::from_secs(1) };
    /// For the lines that repeat for as long as their cause lasts, such as those of a retry loop.
    pub const REPETITIVE: Self = Self { burst: 20, interval: Duration::from_secs(10) };

    /// Returns the budget of a call site, given its `event` field.
    pub fn of(event: Option<&str>) -> Self {
        let repeats = |name: &str| name.starts_with("slow_") || name == "snapshot_failed";
        if event.is_none_or(repeats) { Self::REPETITIVE } else { Self::EVENTS }
    }
}

/// The bucket of one call site.
pub struct Limiter {
    budget: Budget,
    /// When the bucket will be full again.
    full_at: Instant,
    suppressed: u64,
}

impl Limiter {
    pub fn new(budget: Budget, now: Instant) -> Self {
        Self { budget, full_at: now, suppressed: 0 }
    }

    /// Returns whether a line may be logged at `now`, and counts it if not.
    pub fn admit(&mut self, now: Instant) -> bool {
        let full_at = self.full_at.max(now) + self.budget.interval;
        let is_admitted = full_at - now <= self.budget.interval * self.budget.burst;
        match is_admitted {
            true => self.full_at = full_at,
            false => self.suppressed += 1,
        }
        is_admitted
    }

    /// Returns the number of lines that were suppressed since the previous call.
    pub fn take_suppressed(&mut self) -> u64 {
        std::mem::take(&mut self.suppressed)
    }
}
