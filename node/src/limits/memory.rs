//! Finds out how much memory this process may use: the lowest limit of its cgroup and that cgroup's
//! ancestors, or the host's memory if that is less.

use std::fs;
use std::path::{Path, PathBuf};

/// The memory that a process may use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemoryLimit {
    /// The limit.
    pub bytes: usize,
    /// The file that states it.
    pub source: PathBuf,
}

/// Returns this process's memory limit, or `None` if the operating system reports none. `root` is the root
/// of the file system, which is `/` except in tests.
pub fn detect(root: &Path) -> Option<MemoryLimit> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let host = read("proc/meminfo").lines().find_map(|line| {
        let kib: usize = line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
        Some(MemoryLimit { bytes: kib.saturating_mul(1024), source: root.join("proc/meminfo") })
    });
    let (cgroups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let files = mounts.lines().filter_map(|mount| limit_files(root, mount, &cgroups)).flatten();
    host.into_iter().chain(files.filter_map(read_limit)).min_by_key(|limit| limit.bytes)
}

/// Returns the files that may limit this process's memory in one mount, which is a line of `mountinfo`.
/// Returns `None` if it is not a cgroup hierarchy with the memory controller.
fn limit_files(root: &Path, mount: &str, cgroups: &str) -> Option<Vec<PathBuf>> {
    // ID PARENT DEVICE ROOT MOUNT_POINT OPTIONS... - TYPE SOURCE SUPER_OPTIONS
    let (before, after) = mount.split_once(" - ")?;
    let (before, after): (Vec<_>, Vec<_>) = (before.split(' ').collect(), after.split(' ').collect());
    let lists = |list: &str, name: &str| list.split(',').any(|item| item == name);
    let (controller, names): (_, &[&str]) = match *after.first()? {
        // Above `memory.high` the kernel throttles the process.
        "cgroup2" => ("", &["memory.max", "memory.high"]),
        "cgroup" if lists(after.get(2)?, "memory") => ("memory", &["memory.limit_in_bytes", "memory.stat"]),
        _ => return None,
    };
    // HIERARCHY:CONTROLLERS:PATH, where version 2 lists no controllers.
    let own = cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        lists(controllers, controller).then_some(Path::new(path))
    })?;
    // A container often has only its own part of the hierarchy mounted.
    let below_mount = own.strip_prefix(before.get(3)?).unwrap_or(Path::new(""));
    let mount_point = root.join(before.get(4)?.trim_start_matches('/'));
    let dirs = below_mount.ancestors().map(|ancestor| mount_point.join(ancestor));
    Some(dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect())
}

/// Reads a limit. `max` means none. In version 1, `memory.stat` covers the ancestors that are not mounted.
fn read_limit(source: PathBuf) -> Option<MemoryLimit> {
    let text = fs::read_to_string(&source).ok()?;
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    Some(MemoryLimit { bytes: inherited.unwrap_or(&text).trim().parse().ok()?, source })
}
