//! The results of a run.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::bench::op::Op;
use crate::bench::plan::{BenchPlan, LoadMode};
use crate::bench::processes::ResourceUsage;
use crate::bench::target::Target;
use crate::bench::verify::Findings;

/// The results of one run. `flotilla-lab bench --json` prints them under these field names.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct BenchReport {
    /// The system under test.
    pub target: Target,
    /// The workload.
    pub op: Op,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The number of acknowledged operations, among those that were due during the measurement.
    pub ops: u64,
    /// The number of failed operations.
    pub errors: u64,
    /// The time from the start of the measurement until the last client finished.
    pub seconds: f64,
    /// The throughput: `ops` divided by `seconds`.
    pub ops_per_s: f64,
    /// The median latency in microseconds.
    pub p50_us: u64,
    /// The p99 latency in microseconds.
    pub p99_us: u64,
    /// The maximum latency in microseconds.
    pub max_us: u64,
    /// The p99.9 latency in microseconds.
    pub p999_us: u64,
    /// The mean latency in microseconds.
    pub mean_us: f64,
    /// The number of connections that the clients shared.
    pub connections: usize,
    /// The number of distinct keys.
    pub keys: u32,
    /// The name of the key distribution.
    pub distribution: String,
    /// The size of each value.
    pub value_bytes: usize,
    /// The number of rows per scan, or `None` if the workload is not [`Op::Scan`].
    pub scan_rows: Option<usize>,
    /// The open-loop rate in operations per second, or `None` for a closed-loop run.
    pub rate: Option<f64>,
    /// The number of operations that were due but never sent because all clients were busy. The time from
    /// their due time to the end of the run counts as their latency.
    pub unstarted: u64,
    /// The longest interval without an acknowledgement, in milliseconds.
    pub longest_gap_ms: f64,
    /// The throughput in the last third of the run divided by that in the first third.
    pub steadiness: f64,
    /// The number of reads and scans that were verified.
    pub checks: u64,
    /// The number of violations that verification found.
    pub violations: u64,
    /// Descriptions of the first few violations.
    pub first_violations: Vec<String>,
    /// The error message of the first failed operation.
    pub first_error: Option<String>,
    /// The load generator's CPU time per operation, in microseconds.
    pub client_cpu_us_per_op: f64,
    /// The total CPU time of the servers per operation, in microseconds. This and the following fields are
    /// `None` if the servers were not found on this host.
    pub server_cpu_us_per_op: Option<f64>,
    /// The total resident memory of the servers at the end of the run.
    pub server_resident_bytes: Option<u64>,
    /// The total bytes that the servers wrote to disk, per operation.
    pub server_written_bytes_per_op: Option<f64>,
}

/// The raw data from which a [`BenchReport`] is computed.
#[derive(Clone, Debug)]
pub struct RawResults {
    /// The latencies in microseconds, including those of operations that were never sent.
    pub latencies: Histogram<u64>,
    /// The number of acknowledgements in each whole second of the measurement.
    pub ops_by_second: Vec<u64>,
    /// The number of operations that were due but never sent.
    pub unstarted: u64,
    /// The number of failed operations.
    pub errors: u64,
    /// The error message of the first failed operation.
    pub first_error: Option<String>,
    /// The longest interval without an acknowledgement.
    pub longest_gap: Duration,
    /// The time from the start of the measurement until the last client finished.
    pub elapsed: Duration,
    /// The resource usage of this process before and after the measurement.
    pub client_usage: (ResourceUsage, ResourceUsage),
    /// The resource usage of the servers before and after the measurement, if they were found.
    pub server_usage: Option<(ResourceUsage, ResourceUsage)>,
    /// The results of the verification.
    pub findings: Findings,
}

impl BenchReport {
    /// Computes the report from the raw data of a run.
    pub fn new(target: Target, plan: &BenchPlan, raw: RawResults) -> Self {
        let RawResults { latencies, unstarted, elapsed, .. } = &raw;
        let ops = latencies.len().saturating_sub(*unstarted);
        let per_op = |amount: f64| amount / ops.max(1) as f64;
        let cpu = |(before, after): (ResourceUsage, ResourceUsage)| {
            per_op(after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e6)
        };
        let written = |(before, after): (ResourceUsage, ResourceUsage)| {
            per_op(after.written_bytes.saturating_sub(before.written_bytes) as f64)
        };
        Self {
            target,
            op: plan.op,
            clients: plan.clients,
            ops,
            errors: raw.errors,
            seconds: elapsed.as_secs_f64(),
            ops_per_s: ops as f64 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE),
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
            max_us: latencies.max(),
            p999_us: latencies.value_at_quantile(0.999),
            mean_us: latencies.mean(),
            connections: plan.connections,
            keys: plan.keys,
            distribution: plan.key_distribution().to_string(),
            value_bytes: plan.value_bytes,
            scan_rows: (plan.op == Op::Scan).then_some(plan.scan_rows),
            rate: match plan.load_mode {
                LoadMode::ClosedLoop => None,
                LoadMode::OpenLoop(rate) => Some(rate),
            },
            unstarted: *unstarted,
            longest_gap_ms: raw.longest_gap.as_secs_f64() * 1e3,
            steadiness: steadiness(&raw.ops_by_second),
            checks: raw.findings.checks,
            violations: raw.findings.violations,
            first_violations: raw.findings.first_violations,
            first_error: raw.first_error,
            client_cpu_us_per_op: cpu(raw.client_usage),
            server_cpu_us_per_op: raw.server_usage.map(cpu),
            server_resident_bytes: raw.server_usage.map(|(_, after)| after.resident_bytes),
            server_written_bytes_per_op: raw.server_usage.map(written),
        }
    }
}

/// Returns the throughput of the last third of a run divided by that of the first third, or 1 if the first
/// third is empty.
fn steadiness(ops_by_second: &[u64]) -> f64 {
    let third = ops_by_second.len() / 3;
    let first: u64 = ops_by_second[..third].iter().sum();
    let last: u64 = ops_by_second[ops_by_second.len() - third..].iter().sum();
    if first == 0 { 1.0 } else { last as f64 / first as f64 }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::bench::stats::histogram;

    /// Returns a report with the given throughput and the matching single-client latency.
    pub fn report(target: Target, ops_per_s: f64) -> BenchReport {
        let mut latencies = histogram();
        latencies.record_n((1e6 / ops_per_s) as u64, ops_per_s as u64).unwrap();
        let raw = RawResults {
            latencies,
            ops_by_second: Vec::new(),
            unstarted: 0,
            errors: 0,
            first_error: None,
            longest_gap: Duration::ZERO,
            elapsed: Duration::from_secs(1),
            client_usage: Default::default(),
            server_usage: None,
            findings: Findings { checks: 1, ..Findings::default() },
        };
        BenchReport::new(target, &BenchPlan::default(), raw)
    }

    #[test]
    fn steadiness_detects_a_slowdown() {
        assert!((steadiness(&[90, 100, 110, 70, 60, 50, 30, 30, 30]) - 0.3).abs() < 1e-9);
        assert!((steadiness(&[5, 0]) - 1.0).abs() < 1e-9);
    }
}
