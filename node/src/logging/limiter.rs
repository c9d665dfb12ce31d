//! Limits the rate of each call site with a token bucket, and counts the lines that it suppresses.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Metadata};

use super::line::{EVENT_FIELD, Line};

/// The buckets of all call sites that have logged a line. The program's size bounds their number.
#[derive(Default)]
pub struct CallSites(HashMap<Identifier, CallSite>);

struct CallSite {
    metadata: &'static Metadata<'static>,
    limiter: Limiter,
    /// The message of the latest line that was not suppressed.
    message: String,
}

impl CallSites {
    /// Returns whether `event` may be logged now, and counts it if not.
    pub fn admit(&mut self, event: &Event<'_>) -> bool {
        let metadata = event.metadata();
        let now = Instant::now();
        let new_site = || {
            let mut budget = BudgetVisitor(Budget::of(None));
            event.record(&mut budget);
            CallSite { metadata, limiter: Limiter::new(budget.0, now), message: String::new() }
        };
        self.0.entry(metadata.callsite()).or_insert_with(new_site).limiter.admit(now)
    }

    /// Sets the message that the call site's next summary quotes.
    pub fn set_message(&mut self, metadata: &Metadata<'_>, message: &str) {
        if let Some(site) = self.0.get_mut(&metadata.callsite()) {
            message.clone_into(&mut site.message);
        }
    }

    /// Returns one line for each call site that had lines suppressed since the previous call.
    pub fn take_summaries(&mut self) -> Vec<Line> {
        let summarize = |site: &mut CallSite| {
            let count = Some(site.limiter.take_suppressed()).filter(|count| *count > 0)?;
            let message = format!("suppressed {count} more lines like this one: {}", site.message);
            let mut line = Line::new(*site.metadata.level(), site.metadata.target(), message);
            line.event = Some("lines_suppressed".to_owned());
            line.add("suppressed", count);
            Some(line)
        };
        self.0.values_mut().filter_map(summarize).collect()
    }
}

struct BudgetVisitor(Budget);

impl Visit for BudgetVisitor {
    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == EVENT_FIELD {
            self.0 = Budget::of(Some(value));
        }
    }
}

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
        let repeats = |name: &str| {
            name.starts_with("slow_") || matches!(name, "snapshot_failed" | "keep_alive_refused")
        };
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
