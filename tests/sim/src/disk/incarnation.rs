//! Where the files of a disk on RocksDB really are: a temporary directory for each life of its node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use flotilla_raft_store::{Files as _, SystemFiles};

/// The root of a node's files for one life. It goes with its last user.
pub struct Life(PathBuf);

/// What is below a directory: files with their sizes, and directories.
type Tree = BTreeMap<PathBuf, Option<u64>>;

/// How the directories' names begin. The number of the process follows, and one of its own.
const NAME: &str = "flotilla-sim-";

static NEXT: AtomicU64 = AtomicU64::new(0);

impl Drop for Life {
    fn drop(&mut self) {
        // What stays is removed by a later process.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Life {
    /// A life on an empty disk.
    pub fn empty() -> Arc<Self> {
        Arc::new(Self::make().expect("temporary directories can be made"))
    }

    /// The life after this one, if the process dies now: it has what the system was given.
    pub fn successor(&self) -> Arc<Self> {
        Arc::new(self.copy().expect("there is space for another temporary directory"))
    }

    /// Where a path of the node really is.
    pub fn at(&self, path: &Path) -> PathBuf {
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// The paths of its files. Of a database only what is always there: how many tables, logs and options it has at a moment
    /// depends on RocksDB's threads, and says nothing of a leak.
    pub fn paths(&self) -> Vec<String> {
        let tree = tree(&self.0).unwrap_or_default().into_iter();
        let files = tree.filter(|(path, bytes)| bytes.is_some() && !comes_and_goes(path));
        files.map(|(path, _)| Path::new("/").join(path).display().to_string()).collect()
    }

    fn make() -> io::Result<Self> {
        let (parent, number) = (parent(), NEXT.fetch_add(1, Ordering::Relaxed));
        if number == 0 {
            sweep(&parent);
        }
        let path = parent.join(format!("{NAME}{}-{number}", std::process::id()));
        // A process of the same number may have died here.
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::create_dir(&path)?;
        Ok(Self(path))
    }

    fn copy(&self) -> io::Result<Self> {
        loop {
            let (before, copy) = (tree(&self.0)?, Self::make()?);
            match copy.fill(&self.0, &before) {
                // A copy takes time and a death takes none: RocksDB's threads must not have changed anything meanwhile.
                Ok(()) if tree(&self.0)? == before => return Ok(copy),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }

    fn fill(&self, from: &Path, tree: &Tree) -> io::Result<()> {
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

fn tree(root: &Path) -> io::Result<Tree> {
    let (mut tree, mut left) = (Tree::new(), vec![PathBuf::new()]);
    while let Some(dir) = left.pop() {
        let entries = SystemFiles.list(&root.join(&dir))?.into_iter();
        // What RocksDB writes for people (LOG, LOG.old.*) is no part of a database.
        for entry in entries.filter(|entry| !entry.name.starts_with("LOG")) {
            let path = dir.join(&entry.name);
            if entry.is_dir {
                left.push(path.clone());
            }
            tree.insert(path, (!entry.is_dir).then_some(entry.bytes));
        }
    }
    Ok(tree)
}

fn comes_and_goes(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let begins = ["MANIFEST-", "OPTIONS-"].iter().any(|start| name.starts_with(start));
    begins || [".sst", ".log", ".dbtmp"].iter().any(|end| name.ends_with(end))
}

/// What the disks of one seed may need. Containers have 64 MB of memory for files, unless told otherwise.
const ROOM_BYTES: u64 = 1 << 30;

/// In memory, where there is such a place with room: RocksDB syncs often, and no power cut comes here. `TMPDIR` goes before.
fn parent() -> PathBuf {
    let memory = Path::new("/dev/shm");
    let room = rustix::fs::statvfs(memory).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    match std::env::var_os("TMPDIR").is_none() && room >= ROOM_BYTES {
        true => memory.to_owned(),
        false => std::env::temp_dir(),
    }
}

/// Removes what dead processes have left: one that is stuck ends without tidying up.
fn sweep(parent: &Path) {
    // Where there is no /proc, nobody knows who is dead.
    let is_dead =
        |process: &str| Path::new("/proc/self").exists() && !Path::new("/proc").join(process).exists();
    for entry in SystemFiles.list(parent).unwrap_or_default() {
        let owner = entry.name.strip_prefix(NAME).and_then(|rest| rest.split_once('-'));
        if owner.is_some_and(|(process, _)| is_dead(process)) {
            // Another process may be at it too.
            let _ = fs::remove_dir_all(parent.join(&entry.name));
        }
    }
}
