//! Measures the disk's fsync latency, which is a lower bound for the latency of a durable write.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::bench::error::BenchError;
use crate::bench::stats::histogram;

/// The size of each append, which is about that of a small Raft log entry.
const WRITE_BYTES: usize = 512;
/// The fewest samples that give a meaningful p99.
const SYNCS_MIN: u64 = 200;

/// The latency of a small append followed by `fdatasync`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FsyncLatency {
    /// The number of samples.
    pub syncs: u64,
    /// The median latency in microseconds.
    pub fsync_p50_us: u64,
    /// The p99 latency in microseconds.
    pub fsync_p99_us: u64,
    /// The file system type, such as `ext4`.
    pub file_system: String,
}

/// Appends to a temporary file in `dir` and fsyncs it, for at least `duration` and at least 200 times.
///
/// # Errors
/// Returns [`BenchError::File`] if the file cannot be created, written or removed.
pub fn measure(dir: &Path, duration: Duration) -> Result<FsyncLatency, BenchError> {
    let path = dir.join(format!(".flotilla-bench-{}", std::process::id()));
    let file_error = |source| BenchError::File { path: path.clone(), source };
    let file = OpenOptions::new().create_new(true).append(true).open(&path).map_err(file_error)?;
    let result = time_syncs(file, duration);
    fs::remove_file(&path).map_err(file_error)?;
    let latencies = result.map_err(file_error)?;
    Ok(FsyncLatency {
        syncs: latencies.len(),
        fsync_p50_us: latencies.value_at_quantile(0.5),
        fsync_p99_us: latencies.value_at_quantile(0.99),
        file_system: file_system_type(dir),
    })
}

fn time_syncs(mut file: File, duration: Duration) -> std::io::Result<hdrhistogram::Histogram<u64>> {
    let started = Instant::now();
    let mut latencies = histogram();
    let entry = [b'.'; WRITE_BYTES];
    while started.elapsed() < duration || latencies.len() < SYNCS_MIN {
        let start = Instant::now();
        file.write_all(&entry)?;
        file.sync_data()?;
        latencies.saturating_record(u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX));
    }
    Ok(latencies)
}

/// Returns the file system type of the longest mount point that is a prefix of `dir`.
fn file_system_type(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let mount = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        let mount_point = fields.next()?;
        let kind = fields.next()?;
        dir.starts_with(mount_point).then(|| (mount_point.len(), kind.to_owned()))
    };
    mounts.lines().filter_map(mount).max().map_or_else(|| "unknown".to_owned(), |(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measure_times_fsyncs_and_removes_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let disk = measure(dir.path(), Duration::from_millis(1)).unwrap();
        assert!(disk.syncs >= SYNCS_MIN && disk.fsync_p50_us <= disk.fsync_p99_us, "{disk:?}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(measure(Path::new("/no/such/directory"), Duration::ZERO).is_err());
    }
}
