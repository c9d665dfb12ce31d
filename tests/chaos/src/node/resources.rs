//! I13: what a node's process holds of the system, as the system counts it.
//!
//! What it does not check: memory (I10 does), and what a restart gives back: only nodes that no fault has ended for long could show
//! a slow leak.

use std::fs;
use std::path::Path;

/// So many more open files than any node had at first are no leak. A node may have got more replicas and more peers since, and
/// connections of clients that are gone are found out one by one.
const FILES_MORE: u64 = 100;
/// The same for threads: those that wait for disks stay for some seconds after their last piece of work.
const THREADS_MORE: u64 = 20;

/// What a process holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Held {
    /// Open files and sockets. Tables of rows that are still there do not count: more data takes more of them.
    pub files: u64,
    /// Threads.
    pub threads: u64,
}

impl Held {
    /// By this process; none: there is no such process.
    pub fn by(pid: u32) -> Option<Self> {
        let process = Path::new("/proc").join(pid.to_string());
        let files = fs::read_dir(process.join("fd")).ok()?.flatten();
        // One that was removed and is still open is called "... (deleted)".
        let is_table = |name: &Path| name.extension().is_some_and(|extension| extension == "sst");
        // It may be closed meanwhile.
        let names = files.filter_map(|file| fs::read_link(file.path()).ok());
        Some(Self {
            files: names.filter(|name| !is_table(name)).count() as u64,
            threads: fs::read_dir(process.join("task")).ok()?.count() as u64,
        })
    }

    /// The most files and the most threads that any node holds.
    pub fn most(all: &[(u64, Self)]) -> Self {
        let most = |count: fn(&Self) -> u64| all.iter().map(|(_, held)| count(held)).max().unwrap_or(0);
        Self { files: most(|held| held.files), threads: most(|held| held.threads) }
    }

    /// Whether this is more than the most at first allows.
    pub fn is_leak(self, first: Self) -> bool {
        self.files > first.files + FILES_MORE || self.threads > first.threads + THREADS_MORE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_and_threads_are_counted() {
        let dir = std::env::temp_dir().join(format!("held-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("a temporary directory");
        let held = || Held::by(std::process::id()).expect("this process runs");
        let first = held();
        assert!(first.files >= 3 && first.threads >= 2, "{first:?}");
        // Other tests of this process open and close files, too: hence so many.
        let table = |number| fs::File::create(dir.join(format!("{number}.sst"))).expect("a new file");
        let tables: Vec<fs::File> = (0..2 * FILES_MORE).map(table).collect();
        assert!(!held().is_leak(first), "tables do not count");
        fs::remove_dir_all(&dir).expect("it is ours");
        assert!(held().is_leak(first), "removed and still open");
        drop(tables);
        assert!(!held().is_leak(first));
        assert_eq!(Held::by(u32::MAX), None);
        let [one, two] = [(9, 1), (3, 2)].map(|(files, threads)| (1, Held { files, threads }));
        assert_eq!(Held::most(&[one, two]), Held { files: 9, threads: 2 });
    }
}
