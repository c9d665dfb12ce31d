//! How `flotilla` treats its host: the memory limit that it finds, and files that are not its own.

use std::fs;

use flotilla_node::{NodeSettings, budgets, detect_memory_limit};

use crate::{EXIT_FAILURE, assert_fails};

const GIB: usize = 1 << 30;
const V2_MOUNT: &str = "30 25 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

/// Returns the limit on a host with 16 GiB of memory and these cgroups, mounts and files in /sys/fs/cgroup.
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
    detect_memory_limit(root.path()).expect("a limit").bytes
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
    let (cgroups, unlimited) = ("5:cpu:/x\n4:memory:/docker/abc\n0::/\n", "9223372036854771712\n");
    let mount = "40 36 0:36 /docker/abc /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
    let limit = "memory/memory.limit_in_bytes";
    assert_eq!(memory_limit(cgroups, mount, &[(limit, unlimited)]), 16 * GIB);
    assert_eq!(memory_limit(cgroups, mount, &[(limit, "1073741824\n")]), GIB);
    let parent = ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 2147483648\n");
    assert_eq!(memory_limit(cgroups, mount, &[(limit, unlimited), parent]), 2 * GIB);
}

#[test]
fn caches_and_queues_leave_half_of_any_memory_limit_free() {
    for limit in [GIB / 4, GIB / 2, GIB, 2 * GIB, 4 * GIB, 256 * GIB] {
        let mut budgets = budgets(&NodeSettings { memory_limit_bytes: limit, ..NodeSettings::default() });
        budgets.retain(|name, _| {
            name.ends_with("-bytes")
                && !["memory-limit-bytes", "reply-bytes", "poll-bytes"].contains(&&name[..])
        });
        let total = budgets.values().sum::<u64>() as usize;
        assert!((limit / 4..=limit / 2 + limit / 64).contains(&total), "{limit}: {budgets:?}");
    }
}

#[test]
fn up_refuses_directory_with_foreign_files_under_the_names_that_it_uses() {
    for name in ["lock", "cluster.toml.tmp"] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        fs::write(dir.path().join(name), "precious").unwrap();
        // The error names the foreign file, and never `lost+found`.
        let expected = format!("it contains {name})");
        assert_fails(&["up", "--detach", "--dir", dir.path().to_str().unwrap()], EXIT_FAILURE, &[&expected]);
        assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), "precious");
    }
}
