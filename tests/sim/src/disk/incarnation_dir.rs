//! Temporary directories that back a simulated disk on RocksDB, one per node incarnation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use flotilla_raft_store::{FileSystem as _, OsFileSystem};

/// The root directory of one node incarnation. It is removed on drop.
pub struct IncarnationDir(PathBuf);

/// A recursive listing: `Some(size)` for a file and `None` for a directory.
type Tree = BTreeMap<PathBuf, Option<u64>>;

/// Directories are named `<DIR_PREFIX><pid>-<number>`.
const DIR_PREFIX: &str = "flotilla-sim-";

static NEXT_DIR_NUMBER: AtomicU64 = AtomicU64::new(0);

impl Drop for IncarnationDir {
    fn drop(&mut self) {
        // If this fails, `remove_stale_dirs` in a later process cleans up.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl IncarnationDir {
    /// Creates an empty directory.
    pub fn empty() -> Arc<Self> {
        Arc::new(Self::create().expect("failed to create a temporary directory"))
    }

    /// Returns a copy for the next incarnation, with the files as they would be if the process were killed
    /// now.
    pub fn successor(&self) -> Arc<Self> {
        Arc::new(self.copy().expect("failed to copy the node's temporary directory"))
    }

    /// Maps a path as the node sees it to the real path.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Returns the paths of all files except RocksDB's SSTs, WALs, manifests and options files. The number of
    /// those depends on the timing of RocksDB's threads, so the leak check must not count them.
    pub fn paths(&self) -> Vec<String> {
        let tree = list_tree(&self.0).unwrap_or_default().into_iter();
        let files = tree.filter(|(path, bytes)| bytes.is_some() && !is_transient_file(path));
        files.map(|(path, _)| Path::new("/").join(path).display().to_string()).collect()
    }

    fn create() -> io::Result<Self> {
        let parent = temp_root();
        let number = NEXT_DIR_NUMBER.fetch_add(1, Ordering::Relaxed);
        if number == 0 {
            remove_stale_dirs(&parent);
        }
        let path = parent.join(format!("{DIR_PREFIX}{}-{number}", std::process::id()));
        // An earlier process with the same pid may have left this directory behind.
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::create_dir(&path)?;
        Ok(Self(path))
    }

    fn copy(&self) -> io::Result<Self> {
        loop {
            let before = list_tree(&self.0)?;
            let copy = Self::create()?;
            match copy.copy_from(&self.0, &before) {
                // A kill is instantaneous but a copy is not. Retry if RocksDB's threads changed any file in
                // the meantime.
                Ok(()) if list_tree(&self.0)? == before => return Ok(copy),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }

    fn copy_from(&self, from: &Path, tree: &Tree) -> io::Result<()> {
        // The tree is sorted, so a directory precedes its contents. Hard links would not work, because the
        // fenced incarnation may still write to its files.
        for (path, bytes) in tree {
            let from = from.join(path);
            let to = self.0.join(path);
            match bytes {
                Some(_) => fs::copy(from, to).map(drop)?,
                None => fs::create_dir(to)?,
            }
        }
        Ok(())
    }
}

fn list_tree(root: &Path) -> io::Result<Tree> {
    let mut tree = Tree::new();
    let mut stack = vec![PathBuf::new()];
    while let Some(dir) = stack.pop() {
        let entries = OsFileSystem.list(&root.join(&dir))?.into_iter();
        // Skip RocksDB's info logs (LOG, LOG.old.*), which are not part of the database.
        for entry in entries.filter(|entry| !entry.name.starts_with("LOG")) {
            let path = dir.join(&entry.name);
            if entry.is_dir {
                stack.push(path.clone());
            }
            tree.insert(path, (!entry.is_dir).then_some(entry.bytes));
        }
    }
    Ok(tree)
}

fn is_transient_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let has_prefix = ["MANIFEST-", "OPTIONS-"].iter().any(|start| name.starts_with(start));
    has_prefix || [".sst", ".log", ".dbtmp"].iter().any(|end| name.ends_with(end))
}

/// The free space that the disks of one seed may need. Containers have only 64 MB of `/dev/shm` by default.
const SHM_FREE_BYTES_MIN: u64 = 1 << 30;

/// Returns `TMPDIR` if it is set, and otherwise prefers `/dev/shm`: RocksDB fsyncs often, and these files
/// need not be durable.
fn temp_root() -> PathBuf {
    let shm = Path::new("/dev/shm");
    let free_bytes = rustix::fs::statvfs(shm).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    match std::env::var_os("TMPDIR").is_none() && free_bytes >= SHM_FREE_BYTES_MIN {
        true => shm.to_owned(),
        false => std::env::temp_dir(),
    }
}

/// Removes the directories of processes that have exited. The watchdog ends a stuck run without cleaning up.
fn remove_stale_dirs(parent: &Path) {
    // Without /proc, assume that every process is alive.
    let is_dead =
        |process: &str| Path::new("/proc/self").exists() && !Path::new("/proc").join(process).exists();
    for entry in OsFileSystem.list(parent).unwrap_or_default() {
        let owner = entry.name.strip_prefix(DIR_PREFIX).and_then(|rest| rest.split_once('-'));
        if owner.is_some_and(|(process, _)| is_dead(process)) {
            // Another process may be removing the same directory.
            let _ = fs::remove_dir_all(parent.join(&entry.name));
        }
    }
}
