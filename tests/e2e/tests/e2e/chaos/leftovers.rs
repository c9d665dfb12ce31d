//! Finds what a chaos run has left on this machine, independently of the cleanup code of the harness.

use std::fs;
use std::path::{Path, PathBuf};

/// Everything of the run of this process in this folder, in words: namespaces, devices and cgroups by name, mounts, loop devices and
/// processes by the folder.
pub fn leftovers(run: u32, dir: &Path) -> Vec<String> {
    let dir = dir.display().to_string();
    let named = |what: &str, place: &str| {
        let names =
            entries(place).into_iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        let ours = names.filter(|name| is_of(name, run));
        ours.map(|name| format!("{what} {name}")).collect::<Vec<_>>()
    };
    let mounts = fs::read_to_string("/proc/self/mounts").expect("Linux");
    let mounts = mounts.lines().filter(|line| line.contains(&dir)).map(|line| format!("mount {line}"));
    let loops = entries("/sys/block").into_iter().map(|path| path.join("loop/backing_file"));
    let processes = entries("/proc").into_iter().map(|path| path.join("cmdline"));
    let mut found = named("namespace", "/run/netns");
    found.extend(named("device", "/sys/class/net"));
    for place in ["/sys/fs/cgroup", "/sys/fs/cgroup/cpu", "/sys/fs/cgroup/memory"] {
        found.extend(named("cgroup", place));
    }
    found.extend(mounts);
    found.extend(holding("loop device", loops, &dir));
    found.extend(holding("process", processes, &dir));
    found
}

/// Whether a name belongs to this run and not to one whose number begins like it.
fn is_of(name: &str, run: u32) -> bool {
    let rest = name.strip_prefix(&format!("flc{run}"));
    rest.is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
}

/// What is in a folder; nothing, if it is not there.
fn entries(place: &str) -> Vec<PathBuf> {
    fs::read_dir(place).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Those of these files that name the folder. Some go while they are looked at.
fn holding(what: &str, files: impl Iterator<Item = PathBuf>, dir: &str) -> Vec<String> {
    let text = |path: PathBuf| Some(String::from_utf8_lossy(&fs::read(path).ok()?).replace('\0', " "));
    let texts = files.filter_map(text).filter(|text| text.contains(dir));
    texts.map(|text| format!("{what} {}", text.trim())).collect()
}
