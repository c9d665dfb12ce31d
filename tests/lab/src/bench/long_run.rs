//! Follows one long run second by second, to show compaction, write amplification and memory over time.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::bench::error::BenchError;
use crate::bench::group_curve::LocalCluster;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::progress::RunProgress;
use crate::bench::report::BenchReport;
use crate::bench::run::{PROGRESS_INTERVAL, ProgressCallback};

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// The results of [`measure_long_run`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LongRun {
    /// The results of the whole run.
    pub report: BenchReport,
    /// The percentage of operations that were gets. The others were puts.
    pub reads_percent: u32,
    /// The size of one key and its value.
    pub row_bytes: u64,
    /// The highest resident memory of any node since it started, which includes the prefill.
    pub peak_resident_bytes: u64,
    /// One sample for each second of the run.
    pub samples: Vec<Sample>,
}

/// One second of a run.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Sample {
    /// The operations that were acknowledged in this second.
    pub ops: u64,
    /// Their p99 latency in microseconds.
    pub p99_us: u64,
    /// The largest resident memory of any node.
    pub resident_bytes: u64,
    /// The bytes that a node has written to disk since it started, averaged over the nodes.
    pub written_bytes: u64,
    /// The latest metrics of the nodes.
    pub storage: StorageMetrics,
}

/// Values from the nodes' metrics, averaged over the nodes.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct StorageMetrics {
    /// The memory for which a node has sized its caches and queues.
    pub memory_limit_bytes: u64,
    /// The memory that the block cache uses.
    pub block_cache_bytes: u64,
    /// The number of point lookups that found their block in the cache.
    pub cache_hits: u64,
    /// The number of those that did not.
    pub cache_misses: u64,
    /// The size of the replicas' SSTs.
    pub sst_bytes: u64,
    /// RocksDB's estimate of the bytes that compactions have left to rewrite.
    pub pending_compaction_bytes: u64,
    /// The time for which write stalls have delayed writes.
    pub write_stall_ms: u64,
}

/// Runs a mix of gets and puts on `cluster`, whose nodes serve their metrics at `http_addresses`. Every node
/// must have a replica of every group, because the results are per copy of the data.
///
/// # Errors
/// Fails if the run fails, or if a node's metrics cannot be read.
pub async fn measure_long_run(
    cluster: LocalCluster,
    http_addresses: &[String],
    plan: &BenchPlan,
    on_progress: ProgressCallback<'_>,
) -> Result<LongRun, BenchError> {
    let LocalCluster { nodes, mut target, .. } = cluster;
    let plan = BenchPlan { op: Op::Mixed, ..plan.clone() };
    let storage = Cell::new(scrape_all(http_addresses).await?);
    let samples = RefCell::new(Vec::new());
    let record = |progress: &RunProgress| {
        on_progress(progress);
        let RunProgress::Measuring { ops_per_s, p99_us, .. } = *progress else { return };
        let usages: Vec<_> = nodes.iter().map(|(process, _)| process.usage()).collect();
        samples.borrow_mut().push(Sample {
            ops: ops_per_s,
            p99_us,
            resident_bytes: usages.iter().map(|usage| usage.resident_bytes).max().unwrap_or(0),
            written_bytes: usages.iter().map(|usage| usage.written_bytes / usages.len() as u64).sum(),
            storage: storage.get(),
        });
    };
    let report = tokio::select! {
        report = Box::pin(target.run(&plan, &record)) => report?,
        Err(error) = keep_scraping(http_addresses, &storage) => return Err(error),
    };
    Ok(LongRun {
        report,
        reads_percent: plan.reads_percent,
        row_bytes: (plan.prefix.len() + crate::bench::keys::DIGITS + plan.value_bytes) as u64,
        peak_resident_bytes: nodes
            .iter()
            .map(|(process, _)| process.peak_resident_bytes())
            .max()
            .unwrap_or(0),
        samples: samples.into_inner(),
    })
}

impl LongRun {
    /// Returns the size of the keys and values that the puts among `ops` operations wrote.
    pub fn put_bytes(&self, ops: u64) -> f64 {
        (ops * self.row_bytes) as f64 * f64::from(100 - self.reads_percent) / 100.0
    }

    /// Returns the bytes that a node wrote to disk per byte that clients put, from the first of `samples` to
    /// the last. Returns `None` if nothing was put.
    pub fn write_amplification(&self, samples: &[Sample]) -> Option<f64> {
        let (first, rest) = samples.split_first()?;
        let written = rest.last()?.written_bytes.saturating_sub(first.written_bytes);
        let put = self.put_bytes(rest.iter().map(|sample| sample.ops).sum());
        (put > 0.0).then(|| written as f64 / put)
    }
}

async fn keep_scraping(
    addresses: &[String],
    latest: &Cell<StorageMetrics>,
) -> Result<Infallible, BenchError> {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        latest.set(scrape_all(addresses).await?);
    }
}

async fn scrape_all(addresses: &[String]) -> Result<StorageMetrics, BenchError> {
    let error = |reason: String| BenchError::Connect {
        target: "the metrics of flotilla",
        endpoints: addresses.join(","),
        reason,
    };
    let mut pages = String::new();
    for address in addresses {
        let scraped = tokio::time::timeout(SCRAPE_TIMEOUT, scrape(address, &mut pages)).await;
        scraped.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|cause| error(cause.to_string()))?;
    }
    let mean = |series: &str| {
        let total = sum_series(&pages, series).ok_or_else(|| error(format!("{series} is missing")))?;
        Ok::<f64, BenchError>(total / addresses.len() as f64)
    };
    Ok(StorageMetrics {
        memory_limit_bytes: mean("flotilla_node_memory_limit_bytes")? as u64,
        block_cache_bytes: mean("flotilla_rocksdb_block_cache_bytes")? as u64,
        cache_hits: mean("flotilla_rocksdb_block_cache_hits_total")? as u64,
        cache_misses: mean("flotilla_rocksdb_block_cache_misses_total")? as u64,
        sst_bytes: mean("flotilla_rocksdb_sst_bytes{db=\"data\"}")? as u64,
        pending_compaction_bytes: mean("flotilla_rocksdb_pending_compaction_bytes{db=\"data\"}")? as u64,
        write_stall_ms: (mean("flotilla_rocksdb_write_stall_seconds_total")? * 1e3) as u64,
    })
}

/// Appends the node's response to `pages`. With HTTP/1.0 it is not chunked, and ends with the connection.
async fn scrape(address: &str, pages: &mut String) -> io::Result<()> {
    let mut connection = TcpStream::connect(address).await?;
    connection.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    connection.read_to_string(pages).await.map(drop)
}

/// Sums the values of `series`, which is a metric's name with or without labels. `None` if there are none.
pub fn sum_series(pages: &str, series: &str) -> Option<f64> {
    let rests = pages.lines().filter_map(|line| line.strip_prefix(series));
    let values = rests.filter(|rest| rest.starts_with([' ', '{'])).filter_map(|rest| rest.rsplit(' ').next());
    values.filter_map(|value| value.parse::<f64>().ok()).reduce(|sum, value| sum + value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::report::tests::report;
    use crate::bench::target::Target;

    #[test]
    fn series_are_summed_by_name_or_by_labels() {
        let pages = "# HELP a_b 7\na_b{db=\"log\"} 1\na_b{db=\"data\"} 2.5\na_b_c 100\na_b{db=\"data\"} 4\n";
        assert_eq!(sum_series(pages, "a_b"), Some(7.5));
        assert_eq!(sum_series(pages, "a_b{db=\"data\"}"), Some(6.5));
        assert_eq!(sum_series(pages, "a"), None);
    }

    #[test]
    fn write_amplification_counts_only_puts_after_the_first_sample() {
        let storage = StorageMetrics::default();
        let sample =
            |ops, written_bytes| Sample { ops, p99_us: 1, resident_bytes: 1, written_bytes, storage };
        let run = LongRun {
            report: report(Target::Flotilla, 10.0),
            reads_percent: 75,
            row_bytes: 100,
            peak_resident_bytes: 1,
            samples: vec![sample(999, 50_000), sample(10, 51_000), sample(30, 54_000)],
        };
        assert_eq!(run.write_amplification(&run.samples), Some(4.0));
        assert_eq!(run.write_amplification(&run.samples[..1]), None);
    }
}
