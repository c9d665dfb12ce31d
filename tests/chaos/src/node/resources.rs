//! Detects file descriptor and thread leaks in node processes, using `/proc`. Part of the `process-health`
//! invariant.
//!
//! Memory is covered by the `resource-bounds` invariant instead. A restart releases leaked resources, so a
//! slow leak shows only on nodes that no fault has killed for a long time.

use std::fs;
use std::path::Path;

/// The allowed growth in open files over the baseline. A node may have gained replicas and peers, and it
/// detects dead client connections only gradually.
const EXTRA_FILES_MAX: u64 = 100;
/// The allowed growth in threads over the baseline. Idle threads of the blocking pool take some seconds to
/// exit.
const EXTRA_THREADS_MAX: u64 = 20;

/// The open files and threads of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ResourceUsage {
    /// Open files and sockets. Live SSTs are excluded because their number grows with the data.
    pub files: u64,
    pub threads: u64,
}

impl ResourceUsage {
    /// Returns the usage of process `pid`, or `None` if it does not exist.
    pub fn of_process(pid: u32) -> Option<Self> {
        let process = Path::new("/proc").join(pid.to_string());
        let files = fs::read_dir(process.join("fd")).ok()?.flatten();
        // A deleted SST that is still open appears as "x.sst (deleted)". It does not match here, so it is
        // counted.
        let is_sst = |name: &Path| name.extension().is_some_and(|extension| extension == "sst");
        // A descriptor may be closed after it was listed.
        let names = files.filter_map(|file| fs::read_link(file.path()).ok());
        Some(Self {
            files: names.filter(|name| !is_sst(name)).count() as u64,
            threads: fs::read_dir(process.join("task")).ok()?.count() as u64,
        })
    }

    /// Returns the maximum of each field across all nodes.
    pub fn max_of(all: &[(u64, Self)]) -> Self {
        let max_of = |count: fn(&Self) -> u64| all.iter().map(|(_, usage)| count(usage)).max().unwrap_or(0);
        Self { files: max_of(|usage| usage.files), threads: max_of(|usage| usage.threads) }
    }

    /// Returns whether this usage exceeds `baseline` by more than the allowed growth.
    pub fn is_leak(self, baseline: Self) -> bool {
        self.files > baseline.files + EXTRA_FILES_MAX || self.threads > baseline.threads + EXTRA_THREADS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_and_threads_are_counted() {
        let dir = std::env::temp_dir().join(format!("held-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("a temporary directory");
        let usage = || ResourceUsage::of_process(std::process::id()).expect("the current process exists");
        let baseline = usage();
        assert!(baseline.files >= 3 && baseline.threads >= 2, "{baseline:?}");
        // Open far more files than the allowance, because concurrent tests also open and close files.
        let create_sst = |number| fs::File::create(dir.join(format!("{number}.sst"))).expect("a new file");
        let ssts: Vec<fs::File> = (0..2 * EXTRA_FILES_MAX).map(create_sst).collect();
        assert!(!usage().is_leak(baseline), "live SSTs are not counted");
        fs::remove_dir_all(&dir).expect("remove the temporary directory");
        assert!(usage().is_leak(baseline), "deleted SSTs that are still open are counted");
        drop(ssts);
        assert!(!usage().is_leak(baseline));
        assert_eq!(ResourceUsage::of_process(u32::MAX), None);
        let [a, b] = [(9, 1), (3, 2)].map(|(files, threads)| (1, ResourceUsage { files, threads }));
        assert_eq!(ResourceUsage::max_of(&[a, b]), ResourceUsage { files: 9, threads: 2 });
    }
}
