//! Combines the traffic samples of all nodes into one series for the charts.
//!
//! The nodes sample at different instants, and their clocks may disagree. A node therefore states the age of
//! each sample, which is converted to this node's clock on arrival. A point of the series sums the rates of
//! the samples that cover its time.

use std::time::Duration;

use flotilla_proto::monitor_v1::TrafficSample;
use flotilla_resources::histogram::{BOUNDS, BUCKETS};
use serde::Serialize;

/// The time between two samples of a node, and between two points of the series.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// How far back the nodes keep samples.
pub const HISTORY: Duration = Duration::from_secs(300);

const INTERVAL_MS: u64 = SAMPLE_INTERVAL.as_secs() * 1000;
const HISTORY_MS: u64 = HISTORY.as_secs() * 1000;

/// The traffic of the whole cluster at one time. A latency is `None` if there were no requests.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Point {
    at_ms: u64,
    reads_per_second: f64,
    writes_per_second: f64,
    errors_per_second: f64,
    read_p50_ms: Option<f64>,
    read_p99_ms: Option<f64>,
    write_p50_ms: Option<f64>,
    write_p99_ms: Option<f64>,
}

/// The samples of one node, oldest first, each with the time of its end on this node's clock.
#[derive(Default)]
pub struct NodeTraffic(Vec<(u64, TrafficSample)>);

impl NodeTraffic {
    /// Takes the samples of a response that arrived at `now_ms`. It keeps those from before a restart.
    pub fn update(&mut self, samples: Vec<TrafficSample>, now_ms: u64) {
        let start = |it: &TrafficSample| now_ms.saturating_sub(it.age_ms).saturating_sub(it.duration_ms);
        let start_ms = samples.first().map_or(now_ms, start);
        self.0.retain(|(end_ms, _)| (now_ms.saturating_sub(HISTORY_MS)..=start_ms).contains(end_ms));
        self.0.extend(samples.into_iter().map(|sample| (now_ms.saturating_sub(sample.age_ms), sample)));
    }

    /// Returns the requests per second in the latest sample, if there is one.
    pub fn latest_rate(&self) -> Option<f64> {
        let (end_ms, sample) = self.0.last()?;
        let point = point(*end_ms, [sample].into_iter());
        Some(rounded(point.reads_per_second + point.writes_per_second))
    }

    fn covering(&self, at_ms: u64) -> Option<&TrafficSample> {
        let (end_ms, sample) = self.0.get(self.0.partition_point(|(end_ms, _)| *end_ms < at_ms))?;
        // Both times are rounded to milliseconds, which can leave a gap between consecutive samples.
        (end_ms.checked_sub(at_ms)? <= sample.duration_ms.saturating_add(1)).then_some(sample)
    }
}

/// Returns the series that ends by `until_ms`, oldest first. It omits the times that no sample covers.
pub fn combine<'a>(nodes: impl Iterator<Item = &'a NodeTraffic> + Clone, until_ms: u64) -> Vec<Point> {
    let first = until_ms.saturating_sub(HISTORY_MS) / INTERVAL_MS + 1;
    let points = (first..=until_ms / INTERVAL_MS).map(|index| index * INTERVAL_MS).filter_map(|at_ms| {
        let mut samples = nodes.clone().filter_map(|node| node.covering(at_ms)).peekable();
        samples.peek().is_some().then(|| point(at_ms, samples))
    });
    points.collect()
}

fn point<'a>(at_ms: u64, samples: impl Iterator<Item = &'a TrafficSample>) -> Point {
    let mut reads = [0.0; BUCKETS];
    let mut writes = [0.0; BUCKETS];
    let mut errors = 0.0;
    for sample in samples {
        let rate = |count: u64| count as f64 * 1000.0 / sample.duration_ms.max(1) as f64;
        reads.iter_mut().zip(&sample.read_buckets).for_each(|(sum, count)| *sum += rate(*count));
        writes.iter_mut().zip(&sample.write_buckets).for_each(|(sum, count)| *sum += rate(*count));
        errors += rate(sample.failed);
    }
    Point {
        at_ms,
        reads_per_second: rounded(reads.iter().sum()),
        writes_per_second: rounded(writes.iter().sum()),
        errors_per_second: rounded(errors),
        read_p50_ms: quantile_ms(&reads, 0.5),
        read_p99_ms: quantile_ms(&reads, 0.99),
        write_p50_ms: quantile_ms(&writes, 0.5),
        write_p99_ms: quantile_ms(&writes, 0.99),
    }
}

/// Estimates a quantile as Prometheus's `histogram_quantile` does: by linear interpolation within its bucket,
/// and as the highest bound if it is beyond that.
fn quantile_ms(buckets: &[f64; BUCKETS], quantile: f64) -> Option<f64> {
    let mut rank = quantile * buckets.iter().sum::<f64>();
    if rank == 0.0 {
        return None;
    }
    let mut lower_ms = 0.0;
    for (count, bound) in buckets.iter().zip(BOUNDS) {
        let upper_ms = bound.as_secs_f64() * 1000.0;
        if rank <= *count {
            return Some(rounded(lower_ms + (upper_ms - lower_ms) * rank / count));
        }
        rank -= count;
        lower_ms = upper_ms;
    }
    Some(lower_ms)
}

/// Rounds to three decimals, which keeps the JSON short.
pub fn rounded(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns consecutive samples of `duration_ms` with the given numbers of reads, the last of which ended
    /// `age_ms` ago.
    fn samples(reads: &[u64], duration_ms: u64, age_ms: u64) -> Vec<TrafficSample> {
        let sample = |(index, reads): (usize, &u64)| TrafficSample {
            age_ms: age_ms + duration_ms * index as u64,
            duration_ms,
            read_buckets: vec![*reads],
            ..TrafficSample::default()
        };
        reads.iter().rev().enumerate().map(sample).rev().collect()
    }

    fn read_rates(nodes: &[NodeTraffic], until_ms: u64) -> Vec<(u64, f64)> {
        combine(nodes.iter(), until_ms).iter().map(|point| (point.at_ms, point.reads_per_second)).collect()
    }

    #[test]
    fn rates_of_nodes_that_sample_at_different_times_add_up() {
        let mut nodes = [NodeTraffic::default(), NodeTraffic::default()];
        nodes[0].update(samples(&[200, 400, 600], 2000, 500), 11_000);
        nodes[1].update(samples(&[5, 10], 2500, 0), 10_900);
        assert_eq!(read_rates(&nodes, 10_500), [(6000, 102.0), (8000, 202.0), (10_000, 304.0)]);
        assert_eq!(nodes.map(|node| node.latest_rate()), [Some(300.0), Some(4.0)]);
    }

    #[test]
    fn repeated_samples_count_once_and_a_restart_keeps_the_history() {
        let mut nodes = [NodeTraffic::default()];
        nodes[0].update(samples(&[2, 4], 2000, 0), 5000);
        nodes[0].update(samples(&[2, 4, 6], 2000, 0), 7003);
        nodes[0].update(samples(&[8], 2000, 0), 13_000);
        assert_eq!(read_rates(&nodes, 13_000), [(2000, 1.0), (4000, 2.0), (6000, 3.0), (12_000, 4.0)]);
        nodes[0].update(Vec::new(), 14_000 + HISTORY_MS);
        assert!(nodes[0].0.is_empty());
    }

    #[test]
    fn absurd_times_from_a_peer_do_not_overflow() {
        let endless = |age_ms| TrafficSample { age_ms, duration_ms: u64::MAX, ..TrafficSample::default() };
        let mut nodes = [NodeTraffic::default()];
        nodes[0].update(vec![endless(u64::MAX), endless(0)], 3000);
        assert_eq!(read_rates(&nodes, 3000), [(2000, 0.0)]);
    }

    #[test]
    fn quantile_is_interpolated_within_its_bucket() {
        let mut buckets = [0.0; BUCKETS];
        assert_eq!(quantile_ms(&buckets, 0.5), None);
        buckets[BOUNDS.iter().position(|bound| *bound == Duration::from_millis(10)).unwrap()] = 90.0;
        buckets[BUCKETS - 1] = 10.0;
        assert_eq!([0.45, 0.99].map(|it| quantile_ms(&buckets, it)), [Some(7.5), Some(10_000.0)]);
    }
}
