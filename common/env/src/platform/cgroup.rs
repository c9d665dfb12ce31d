//! Finds out how much memory this process may use: the lowest limit of its cgroup and that cgroup's
//! ancestors, or the host's memory if that is less.

use std::fs;
use std::path::{Path, PathBuf};

use procfs::process::MountInfo;
use procfs::{FromRead, ProcessCGroups};

use super::MemoryLimit;

/// Returns this process's memory limit, or `None` if the operating system reports none. `root` is the root
/// of the file system, which is `/` except in tests.
pub fn detect(root: &Path) -> Option<MemoryLimit> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    // `procfs::Meminfo` requires fields that not every sandbox provides.
    let host = read("proc/meminfo").lines().find_map(|line| {
        let kib: usize = line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
        Some(MemoryLimit { bytes: kib.saturating_mul(1024), source: root.join("proc/meminfo") })
    });
    let cgroups = ProcessCGroups::from_file(root.join("proc/self/cgroup")).ok();
    let mounts = read("proc/self/mountinfo");
    let mounts = mounts.lines().filter_map(|line| MountInfo::from_line(line).ok());
    let files = mounts.filter_map(|mount| limit_files(root, &mount, cgroups.as_ref()?)).flatten();
    host.into_iter().chain(files.filter_map(read_limit)).min_by_key(|limit| limit.bytes)
}

/// Returns the files that may limit this process's memory in `mount`, or `None` if that is not a cgroup
/// hierarchy with the memory controller.
fn limit_files(root: &Path, mount: &MountInfo, cgroups: &ProcessCGroups) -> Option<Vec<PathBuf>> {
    let mut cgroups = cgroups.0.iter();
    let (own, names) = match mount.fs_type.as_str() {
        "cgroup2" => {
            // Version 2 lists no controllers. Above `memory.high` the kernel throttles the process.
            let own = cgroups.find(|cgroup| cgroup.controllers.is_empty())?;
            (own, &["memory.max", "memory.high"])
        }
        "cgroup" if mount.super_options.contains_key("memory") => {
            let own = cgroups.find(|cgroup| cgroup.controllers.iter().any(|name| name == "memory"))?;
            (own, &["memory.limit_in_bytes", "memory.stat"])
        }
        _ => return None,
    };
    // A container often has only its own part of the hierarchy mounted.
    let below_mount = Path::new(&own.pathname).strip_prefix(&mount.root).unwrap_or(Path::new(""));
    let mount_point = root.join(mount.mount_point.strip_prefix("/").ok()?);
    let dirs = below_mount.ancestors().map(|ancestor| mount_point.join(ancestor));
    Some(dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect())
}

/// Reads a limit. `max` means none. In version 1, `memory.stat` covers the ancestors that are not mounted.
fn read_limit(source: PathBuf) -> Option<MemoryLimit> {
    let text = fs::read_to_string(&source).ok()?;
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    Some(MemoryLimit { bytes: inherited.unwrap_or(&text).trim().parse().ok()?, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: usize = 1 << 30;
    const V2_MOUNT: &str = "30 25 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    /// Returns the limit on a host with 16 GiB and these cgroups, mounts and files in /sys/fs/cgroup.
    fn memory_limit(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> usize {
        let root = tempfile::tempdir().expect("a directory");
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("create");
            fs::write(path, text).expect("write");
        };
        write("proc/meminfo", "MemTotal:       16777216 kB\nMemFree:  5 kB\n");
        write("proc/self/cgroup", cgroups);
        write("proc/self/mountinfo", mounts);
        files.iter().for_each(|(path, text)| write(&format!("sys/fs/cgroup/{path}"), text));
        detect(root.path()).expect("a limit").bytes
    }

    #[test]
    fn memory_limit_is_the_lowest_of_the_host_and_the_enclosing_cgroups() {
        assert_eq!(memory_limit("", "", &[]), 16 * GIB);
        assert_eq!(memory_limit("0::/\n", V2_MOUNT, &[("memory.max", "max\n")]), 16 * GIB);
        assert_eq!(memory_limit("0::/\n", V2_MOUNT, &[("memory.max", "1073741824\n")]), GIB);
        let nested = [
            ("pod/app/memory.max", "max\n"),
            ("pod/memory.max", "4294967296\n"),
            ("pod/memory.high", "2147483648\n"),
            ("other/memory.max", "1073741824\n"),
        ];
        assert_eq!(memory_limit("0::/pod/app\n", V2_MOUNT, &nested), 2 * GIB);

        // Version 1, in a container that has only its own cgroup mounted.
        let cgroups = "5:cpu:/x\n4:memory:/docker/abc\n0::/\n";
        let unlimited = "9223372036854771712\n";
        let mount = "40 36 0:36 /docker/abc /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let limit = "memory/memory.limit_in_bytes";
        assert_eq!(memory_limit(cgroups, mount, &[(limit, unlimited)]), 16 * GIB);
        assert_eq!(memory_limit(cgroups, mount, &[(limit, "1073741824\n")]), GIB);
        let parent = ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 2147483648\n");
        assert_eq!(memory_limit(cgroups, mount, &[(limit, unlimited), parent]), 2 * GIB);
    }
}
