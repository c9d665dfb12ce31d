//! Finds out how much memory and CPU time this process may use: the lowest limit of its cgroup and that
//! cgroup's ancestors, or the host's memory if that is less.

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
    // Above `memory.high` the kernel throttles the process.
    let names = ["memory.max", "memory.high", "memory.limit_in_bytes", "memory.stat"];
    let dirs = directories(root, "memory");
    let files = dirs.iter().flat_map(|dir| names.map(|name| dir.join(name)));
    host.into_iter().chain(files.filter_map(read_limit)).min_by_key(|limit| limit.bytes)
}

/// Returns this process's CPU quota in cores and the directory of the cgroup that sets it, if it has one.
pub fn cpu_quota(root: &Path) -> Option<(f64, PathBuf)> {
    let quota = |dir: PathBuf| {
        let read = |name| fs::read_to_string(dir.join(name)).ok();
        let text = read("cpu.max")
            .or_else(|| Some(format!("{} {}", read("cpu.cfs_quota_us")?, read("cpu.cfs_period_us")?)))?;
        // No quota is `max` in version 2, and -1 in version 1.
        let mut numbers = text.split_whitespace().map(|number| number.parse::<u64>().ok());
        Some((numbers.next()?? as f64 / numbers.next()?? as f64, dir))
    };
    directories(root, "cpu").into_iter().filter_map(quota).min_by(|a, b| a.0.total_cmp(&b.0))
}

/// Returns the CPU time of all processes in the cgroup at `dir`. Version 1 has it only if `cpuacct` is
/// mounted together with `cpu`.
pub fn cpu_seconds(dir: &Path) -> Option<f64> {
    let read = |name| fs::read_to_string(dir.join(name)).ok();
    if let Some(nanoseconds) = read("cpuacct.usage") {
        return Some(nanoseconds.trim().parse::<f64>().ok()? / 1e9);
    }
    let stat = read("cpu.stat")?;
    let microseconds = stat.lines().find_map(|line| line.strip_prefix("usage_usec "))?;
    Some(microseconds.parse::<f64>().ok()? / 1e6)
}

/// Returns the directories of this process's cgroup and of its ancestors, in the hierarchies that may have
/// `controller`.
fn directories(root: &Path, controller: &str) -> Vec<PathBuf> {
    let Ok(cgroups) = ProcessCGroups::from_file(root.join("proc/self/cgroup")) else { return Vec::new() };
    let in_mount = |mount: MountInfo| {
        let mut cgroups = cgroups.0.iter();
        let own = match mount.fs_type.as_str() {
            // Version 2 lists no controllers.
            "cgroup2" => cgroups.find(|cgroup| cgroup.controllers.is_empty())?,
            "cgroup" if mount.super_options.contains_key(controller) => {
                cgroups.find(|cgroup| cgroup.controllers.iter().any(|name| name == controller))?
            }
            _ => return None,
        };
        // A container often has only its own part of the hierarchy mounted.
        let below_mount = Path::new(&own.pathname).strip_prefix(&mount.root).unwrap_or(Path::new(""));
        let mount_point = root.join(mount.mount_point.strip_prefix("/").ok()?);
        Some(below_mount.ancestors().map(|ancestor| mount_point.join(ancestor)).collect::<Vec<_>>())
    };
    let mounts = fs::read_to_string(root.join("proc/self/mountinfo")).unwrap_or_default();
    mounts.lines().filter_map(|line| in_mount(MountInfo::from_line(line).ok()?)).flatten().collect()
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

    /// Returns the root of a host with 16 GiB and these cgroups, mounts and files in /sys/fs/cgroup.
    fn host(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> tempfile::TempDir {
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
        root
    }

    fn memory_limit(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> usize {
        detect(host(cgroups, mounts, files).path()).expect("a limit").bytes
    }

    #[test]
    fn cpu_quota_is_the_lowest_of_the_enclosing_cgroups_and_may_be_a_fraction() {
        let v2 = |files| {
            let root = host("0::/pod/app\n", V2_MOUNT, files);
            cpu_quota(root.path()).map(|(cores, dir)| (cores, cpu_seconds(&dir)))
        };
        assert_eq!(v2(&[("pod/app/cpu.max", "max 100000\n")]), None);
        let nested = [
            ("pod/app/cpu.max", "400000 100000\n"),
            ("pod/cpu.max", "150000 100000\n"),
            ("pod/cpu.stat", "usage_usec 2500000\nuser_usec 1\n"),
        ];
        assert_eq!(v2(&nested), Some((1.5, Some(2.5))));

        let mount = "37 36 0:33 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu,cpuacct\n";
        for (quota, expected) in [("-1\n", None), ("1250\n", Some((0.125, Some(3.0))))] {
            let files = [
                ("cpu/x/cpu.cfs_quota_us", quota),
                ("cpu/x/cpu.cfs_period_us", "10000\n"),
                ("cpu/x/cpuacct.usage", "3000000000\n"),
            ];
            let root = host("1:cpu,cpuacct:/x\n", mount, &files);
            assert_eq!(cpu_quota(root.path()).map(|(cores, dir)| (cores, cpu_seconds(&dir))), expected);
        }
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
