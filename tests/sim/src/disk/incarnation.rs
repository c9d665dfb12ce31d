//! Where the files of a disk on RocksDB really are: a temporary directory for each life of its node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use flotilla_raft_store::{FileSystem as _, OsFileSystem};

/// The root of a node's files for one life. It goes with its last user.
pub struct IncarnationDir(PathBuf);

/// What is below a directory: files with their sizes, and directories.
type Tree = BTreeMap<PathBuf, Option<u64>>;

/// How the directories' names begin. The number of the process follows, and one of its own.
const DIR_PREFIX: &str = "flotilla-sim-";

static NEXT_DIR_NUMBER: AtomicU64 = AtomicU64::new(0);

impl Drop for IncarnationDir {
    fn drop(&mut self) {
        // What stays is removed by a later process.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl IncarnationDir {
    /// A life on an empty disk.
    pub fn empty() -> Arc<Self> {
        Arc::new(Self::create().expect("temporary directories can be made"))
    }

    /// The life after this one, if the process dies now: it has what the system was given.
    pub fn successor(&self) -> Arc<Self> {
        Arc::new(self.copy().expect("there is space for another temporary directory"))
    }

    /// Where a path of the node really is.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// The paths of its files. Of a database only what is always there: how many tables, logs and options it has at a moment
    /// depends on RocksDB's threads, and says nothing of a leak.
    pub fn paths(&self) -> Vec<String> {
        let tree = list_tree(&self.0).unwrap_or_default().into_iter();
        let files = tree.filter(|(path, bytes)| bytes.is_some() && !is_transient_file(path));
        files.map(|(path, _)| Path::new("/").join(path).display().to_string()).collect()
    }

    fn create() -> io::Result<Self> {
        let (parent, number) = (temp_root(), NEXT_DIR_NUMBER.fetch_add(1, Ordering::Relaxed));
        if number == 0 {
            remove_stale_dirs(&parent);
        }
        let path = parent.join(format!("{DIR_PREFIX}{}-{number}", std::process::id()));
        // A process of the same number may have died here.
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::create_dir(&path)?;
        Ok(Self(path))
    }

    fn copy(&self) -> io::Result<Self> {
        loop {
            let (before, copy) = (list_tree(&self.0)?, Self::create()?);
            match copy.copy_from(&self.0, &before) {
                // A copy takes time and a death takes none: RocksDB's threads must not have changed anything meanwhile.
                Ok(()) if list_tree(&self.0)? == before => return Ok(copy),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }

    fn copy_from(&self, from: &Path, tree: &Tree) -> io::Result<()> {
        // In order: a directory comes before what is in it. No links, for the dead may still write.
        for (path, bytes) in tree {
            let (from, to) = (from.join(path), self.0.join(path));
            match bytes {
                Some(_) => fs::copy(from, to).map(drop)?,
                None => fs::create_dir(to)?,
            }
        }
        Ok(())
    }
}

fn list_tree(root: &Path) -> io::Result<Tree> {
    let (mut tree, mut stack) = (Tree::new(), vec![PathBuf::new()]);
    while let Some(dir) = stack.pop() {
        let entries = OsFileSystem.list(&root.join(&dir))?.into_iter();
        // What RocksDB writes for people (LOG, LOG.old.*) is no part of a database.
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

/// What the disks of one seed may need. Containers have 64 MB of memory for files, unless told otherwise.
const SHM_FREE_BYTES_MIN: u64 = 1 << 30;

/// In memory, where there is such a place with room: RocksDB syncs often, and no power cut comes here. `TMPDIR` goes before.
fn temp_root() -> PathBuf {
    let shm = Path::new("/dev/shm");
    let free_bytes = rustix::fs::statvfs(shm).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    match std::env::var_os("TMPDIR").is_none() && free_bytes >= SHM_FREE_BYTES_MIN {
        true => shm.to_owned(),
        false => std::env::temp_dir(),
    }
}

/// Removes what dead processes have left: one that is stuck ends without tidying up.
fn remove_stale_dirs(parent: &Path) {
    // Where there is no /proc, nobody knows who is dead.
    let is_dead =
        |process: &str| Path::new("/proc/self").exists() && !Path::new("/proc").join(process).exists();
    for entry in OsFileSystem.list(parent).unwrap_or_default() {
        let owner = entry.name.strip_prefix(DIR_PREFIX).and_then(|rest| rest.split_once('-'));
        if owner.is_some_and(|(process, _)| is_dead(process)) {
            // Another process may be at it too.
            let _ = fs::remove_dir_all(parent.join(&entry.name));
        }
    }
}
