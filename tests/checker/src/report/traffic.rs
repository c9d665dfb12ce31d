//! Throughput and latency, aggregated into a bounded number of time buckets.

use serde::Serialize;

use super::sorted_history::SortedHistory;
use super::time::ms;
use crate::history::{OpOutcome, Operation};

/// The maximum number of points per chart.
const BUCKETS_MAX: u64 = 480;

const MILLISECOND: u64 = 1_000_000;

/// Round bucket widths to choose from.
const WIDTHS_MS: [u64; 18] = [
    1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 30_000, 60_000, 300_000, 1_200_000,
    3_600_000,
];

/// The series of both charts, with one element per bucket. Rates are per second; times and latencies are in
/// milliseconds.
#[derive(Serialize)]
pub(super) struct Traffic {
    width: f64,
    /// The start time of each bucket.
    at: Vec<f64>,
    /// The rate of acknowledged operations, by return time.
    ok: Vec<f64>,
    /// The rate of failed operations, by return time.
    fail: Vec<f64>,
    /// The rate of unknown operations, by call time, since they have no return time.
    unknown: Vec<f64>,
    /// The latency percentiles of acknowledged operations. `None` for a bucket without any.
    p50: Vec<Option<f64>>,
    p99: Vec<Option<f64>>,
    max: Vec<Option<f64>>,
}

#[derive(Clone, Default)]
struct Bucket {
    latencies: Vec<u64>,
    fail: u64,
    unknown: u64,
}

impl Traffic {
    pub(super) fn new(history: &SortedHistory<'_>) -> Self {
        let width = width(history.span_ns);
        let mut buckets = vec![Bucket::default(); (history.span_ns / width) as usize + 1];
        for operation in &history.operations {
            let at = operation.returned_ns.unwrap_or(operation.called_ns);
            let bucket = &mut buckets[(at / width) as usize];
            match operation.outcome {
                OpOutcome::Ok(_) => bucket.latencies.push(latency(operation)),
                OpOutcome::Fail { .. } => bucket.fail += 1,
                OpOutcome::Unknown { .. } => bucket.unknown += 1,
            }
        }
        buckets.iter_mut().for_each(|bucket| bucket.latencies.sort_unstable());
        let rate = |count: u64| (count as f64 * 1e10 / width as f64).round() / 10.0;
        let of = |share: f64| buckets.iter().map(move |b| quantile(&b.latencies, share).map(ms)).collect();
        Self {
            width: ms(width),
            at: (0..buckets.len() as u64).map(|at| ms(at * width)).collect(),
            ok: buckets.iter().map(|bucket| rate(bucket.latencies.len() as u64)).collect(),
            fail: buckets.iter().map(|bucket| rate(bucket.fail)).collect(),
            unknown: buckets.iter().map(|bucket| rate(bucket.unknown)).collect(),
            p50: of(0.5),
            p99: of(0.99),
            max: of(1.0),
        }
    }
}

/// Returns the smallest round bucket width, in nanoseconds, that stays within [`BUCKETS_MAX`].
fn width(span_ns: u64) -> u64 {
    let widths = WIDTHS_MS.map(|width| width * MILLISECOND);
    let fits = |width: &u64| span_ns / width < BUCKETS_MAX;
    widths.into_iter().find(fits).unwrap_or(span_ns / BUCKETS_MAX + 1)
}

/// Returns an operation's latency in nanoseconds, or 0 if it never returned.
pub(super) fn latency(operation: &Operation) -> u64 {
    operation.returned_ns.map_or(0, |returned| returned.saturating_sub(operation.called_ns))
}

/// Returns the nearest-rank quantile of `sorted` for a `share` between 0 and 1, or `None` if it is empty.
pub(super) fn quantile(sorted: &[u64], share: f64) -> Option<u64> {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.max(1) - 1).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_count_is_bounded_and_width_is_round() {
        assert_eq!(width(0), MILLISECOND);
        assert_eq!(width(40_000 * MILLISECOND), 100 * MILLISECOND);
        for span in [1, 480 * MILLISECOND, u64::MAX / 2, u64::MAX] {
            assert!(span / width(span) < BUCKETS_MAX, "{span}");
        }
    }

    #[test]
    fn quantiles_are_observed_values() {
        let sorted: Vec<u64> = (1..=200).collect();
        assert_eq!(
            [0.0, 0.5, 0.99, 1.0].map(|share| quantile(&sorted, share)),
            [Some(1), Some(100), Some(198), Some(200)]
        );
        assert_eq!(quantile(&[], 0.5), None);
    }
}
