//! I13: what a node's process holds of the system, as the system counts it.
//!
//! What it does not check: memory (I10 does), and what a restart gives back: only nodes that no fault has ended for long could show
//! a slow leak.

use std::fs;
use std::path::Path;

/// So many more open files than any node had at first are no leak. A node may have got more replicas and more peers since, and
/// connections of clients that are gone are found out one by one.
const EXTRA_FILES_MAX: u64 = 100;
/// The same for threads: those that wait for disks stay for some seconds after their last piece of work.
const EXTRA_THREADS_MAX: u64 = 20;

/// What a process holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ResourceUsage {
    /// Open files and sockets. Tables of rows that are still there do not count: more data takes more of them.
    pub files: u64,
    /// Threads.
    pub threads: u64,
}

impl ResourceUsage {
    /// By this process; none: there is no such process.
    pub fn of_process(pid: u32) -> Option<Self> {
        let process = Path::new("/proc").join(pid.to_string());
        let files = fs::read_dir(process.join("fd")).ok()?.flatten();
        // One that was removed and is still open is called "... (deleted)".
        let is_sst = |name: &Path| name.extension().is_some_and(|extension| extension == "sst");
        // It may be closed meanwhile.
        let names = files.filter_map(|file| fs::read_link(file.path()).ok());
        Some(Self {
            files: names.filter(|name| !is_sst(name)).count() as u64,
            threads: fs::read_dir(process.join("task")).ok()?.count() as u64,
        })
    }

    /// The most files and the most threads that any node holds.
    pub fn max_of(all: &[(u64, Self)]) -> Self {
        let max_of = |count: fn(&Self) -> u64| all.iter().map(|(_, usage)| count(usage)).max().unwrap_or(0);
        Self { files: max_of(|usage| usage.files), threads: max_of(|usage| usage.threads) }
    }

    /// Whether this is more than the most at first allows.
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
        let usage = || ResourceUsage::of_process(std::process::id()).expect("this process runs");
        let baseline = usage();
        assert!(baseline.files >= 3 && baseline.threads >= 2, "{baseline:?}");
        // Other tests of this process open and close files, too: hence so many.
        let create_sst = |number| fs::File::create(dir.join(format!("{number}.sst"))).expect("a new file");
        let ssts: Vec<fs::File> = (0..2 * EXTRA_FILES_MAX).map(create_sst).collect();
        assert!(!usage().is_leak(baseline), "tables do not count");
        fs::remove_dir_all(&dir).expect("it is ours");
        assert!(usage().is_leak(baseline), "removed and still open");
        drop(ssts);
        assert!(!usage().is_leak(baseline));
        assert_eq!(ResourceUsage::of_process(u32::MAX), None);
        let [a, b] = [(9, 1), (3, 2)].map(|(files, threads)| (1, ResourceUsage { files, threads }));
        assert_eq!(ResourceUsage::max_of(&[a, b]), ResourceUsage { files: 9, threads: 2 });
    }
}
