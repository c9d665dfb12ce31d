//! Conversions between a [`TimeRange`] and the pair of its ends.

use super::TimeRange;

impl From<(u64, u64)> for TimeRange {
    fn from((first_ms, last_ms): (u64, u64)) -> Self {
        Self { first_ms, last_ms }
    }
}

impl From<TimeRange> for (u64, u64) {
    fn from(range: TimeRange) -> Self {
        (range.first_ms, range.last_ms)
    }
}
