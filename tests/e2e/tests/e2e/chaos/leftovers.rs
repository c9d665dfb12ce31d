//! Finds what a chaos run has left on this host, independently of the cleanup code of the harness.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns a description of every resource that remains from the run with pid `run_pid`. Namespaces, devices
/// and cgroups are found by name; mounts, loop devices and processes by a reference to `dir`.
pub fn find_leftovers(run_pid: u32, dir: &Path) -> Vec<String> {
    let dir = dir.display().to_string();
    let find_by_name = |kind: &str, parent: &str| {
        let names =
            entries(parent).into_iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        let ours = names.filter(|name| belongs_to_run(name, run_pid));
        ours.map(|name| format!("{kind} {name}")).collect::<Vec<_>>()
    };
    let mounts = fs::read_to_string("/proc/self/mounts").expect("Linux");
    let mounts = mounts.lines().filter(|line| line.contains(&dir)).map(|line| format!("mount {line}"));
    let loops = entries("/sys/block").into_iter().map(|path| path.join("loop/backing_file"));
    let processes = entries("/proc").into_iter().map(|path| path.join("cmdline"));
    let mut found = find_by_name("namespace", "/run/netns");
    found.extend(find_by_name("device", "/sys/class/net"));
    for parent in ["/sys/fs/cgroup", "/sys/fs/cgroup/cpu", "/sys/fs/cgroup/memory"] {
        found.extend(find_by_name("cgroup", parent));
    }
    found.extend(mounts);
    found.extend(files_mentioning("loop device", loops, &dir));
    found.extend(files_mentioning("process", processes, &dir));
    found
}

/// Returns whether `name` belongs to this run, and not to a run whose pid merely starts with the same digits.
fn belongs_to_run(name: &str, run_pid: u32) -> bool {
    let rest = name.strip_prefix(&format!("flc{run_pid}"));
    rest.is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
}

/// Returns the entries of a directory, or nothing if it does not exist.
fn entries(parent: &str) -> Vec<PathBuf> {
    fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns the contents of the `files` that mention `dir`. Files that disappear during the scan are ignored.
fn files_mentioning(kind: &str, files: impl Iterator<Item = PathBuf>, dir: &str) -> Vec<String> {
    let text = |path: PathBuf| Some(String::from_utf8_lossy(&fs::read(path).ok()?).replace('\0', " "));
    let texts = files.filter_map(text).filter(|text| text.contains(dir));
    texts.map(|text| format!("{kind} {}", text.trim())).collect()
}
