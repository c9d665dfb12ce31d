//! Refuses a data directory in which the node would start, but fail at a later snapshot or compaction.

use std::path::Path;
use std::{fs, io};

use rustix::fs::{Access, access};
use rustix::io::Errno;

/// How deep the check descends. It follows symbolic links, which may form a cycle.
const DEPTH_MAX: usize = 8;

/// Checks that this process may write to `dir` and the node's subdirectories, and can create hard links
/// there. Other programs may keep files of their own in `dir`.
///
/// RocksDB opens the SSTs of another user, but Linux does not let it link them into a checkpoint.
pub(crate) fn check(dir: &Path) -> io::Result<()> {
    check_access(dir, 0)?;
    ["log", "data", "migration"].iter().try_for_each(|name| check_access(&dir.join(name), DEPTH_MAX))?;
    let [original, link] = [".flotilla-link-from", ".flotilla-link-to"].map(|name| dir.join(name));
    let linked = fs::File::create(&original).map(|_| fs::hard_link(&original, &link));
    for path in [original, link] {
        drop(fs::remove_file(path));
    }
    // A node must start on a full disk. If links fail with ENOTSUP, RocksDB copies the files instead.
    match linked {
        Ok(Err(error)) if matches!(Errno::from_io_error(&error), Some(Errno::PERM | Errno::NOSYS)) => {
            Err(io::Error::other(format!(
                "its file system refuses hard links, which snapshots need ({error}); use a local file system \
                 such as ext4 or XFS"
            )))
        }
        _ => Ok(()),
    }
}

/// Checks `path`, and `depth` levels below it.
fn check_access(path: &Path, depth: usize) -> io::Result<()> {
    let is_dir = path.is_dir();
    let search = if is_dir { Access::EXEC_OK } else { Access::empty() };
    if access(path, Access::READ_OK | Access::WRITE_OK | search) == Err(Errno::ACCESS) {
        let user = rustix::process::getuid().as_raw();
        return Err(io::Error::other(format!(
            "user {user} may not write to {}, as happens after a node has run as root; run `chown -R {user}` \
             and `chmod -R u+rwX` on the data directory",
            path.display()
        )));
    }
    if is_dir && depth > 0 {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            if !crate::new_dir::belongs_to_file_system(&entry.file_name().to_string_lossy()) {
                check_access(&entry.path(), depth - 1)?;
            }
        }
    }
    Ok(())
}
