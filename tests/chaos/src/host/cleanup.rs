//! Removes the processes, mounts, namespaces, network devices and cgroups of a run.
//!
//! Every resource can be found by the run's [`RunTag`]. Namespaces, devices and cgroups have the tag in their
//! names. Mount points and the command lines of nodes contain the run directory, whose name includes the tag.
//!
//! Cleanup runs when a run ends, including on an error or a panic. If the harness is killed, the next
//! invocation cleans up instead ([`clean_up_stale_runs`]).

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::cgroup;
use super::command::run_blocking;

/// The prefix of every tag. It is short because a tag plus a suffix must fit Linux's 15-character limit on
/// interface names.
const PREFIX: &str = "flc";

/// Identifies the resources of one run: `flc` followed by the pid of the harness. Unique on this host while
/// that process is alive.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RunTag(String);

impl RunTag {
    /// Returns the tag of the current process.
    pub fn current() -> Self {
        Self(format!("{PREFIX}{}", std::process::id()))
    }

    /// Returns the tag as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name for temporary resources created while detecting capabilities.
    pub(crate) fn probe_name(&self) -> String {
        format!("{}p", self.0)
    }

    /// Returns the name of a node's namespace and cgroup.
    pub(crate) fn node_name(&self, node: u64) -> String {
        format!("{}n{node}", self.0)
    }

    /// Returns the run directory, which holds the logs and data of all nodes.
    pub(crate) fn run_dir(&self, parent: &Path) -> PathBuf {
        parent.join(format!("chaos-{}", self.0))
    }

    /// Extracts the tag from the start of a resource name.
    fn parse(name: &str) -> Option<Self> {
        let rest = name.strip_prefix(PREFIX)?;
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        (!digits.is_empty()).then(|| Self(format!("{PREFIX}{digits}")))
    }

    /// Returns whether a component of `path` is this run's directory.
    fn appears_in(&self, path: &str) -> bool {
        path.split('/').any(|part| part == format!("chaos-{}", self.0))
    }

    /// Returns whether the run's process is alive. A zombie counts as dead.
    fn is_alive(&self) -> bool {
        let stat = Path::new("/proc").join(&self.0[PREFIX.len()..]).join("stat");
        // The state follows the command name, which is in parentheses and may itself contain parentheses.
        let state = |stat: &str| stat.rsplit_once(") ").map(|(_, rest)| rest.starts_with(['Z', 'X']));
        fs::read_to_string(stat).is_ok_and(|stat| state(&stat) == Some(false))
    }
}

/// Cleans up a run when dropped, including during a panic.
#[derive(Debug)]
pub(crate) struct CleanupGuard(pub RunTag);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        for error in clean_up(&self.0) {
            eprintln!("cleanup failed: {error}");
        }
    }
}

/// Cleans up after runs whose process no longer exists, and returns their tags.
pub fn clean_up_stale_runs() -> BTreeSet<RunTag> {
    let tag_in_path =
        |line: &str| line.split('/').find_map(|part| part.strip_prefix("chaos-").and_then(RunTag::parse));
    let mut tags: BTreeSet<RunTag> =
        namespace_and_device_names().iter().filter_map(|name| RunTag::parse(name)).collect();
    tags.extend(cgroup::list_all().iter().filter_map(|path| RunTag::parse(path.file_name()?.to_str()?)));
    tags.extend(mounts().iter().filter_map(|mount| tag_in_path(mount)));
    tags.extend(processes().into_iter().filter_map(|(_, line)| tag_in_path(&line)));
    tags.retain(|tag| !tag.is_alive());
    for error in tags.iter().flat_map(clean_up) {
        eprintln!("cleanup failed: {error}");
    }
    tags
}

/// Removes all resources of the run. Returns an error message for each one that could not be removed.
fn clean_up(tag: &RunTag) -> Vec<String> {
    let mut errors = Vec::new();
    kill_processes(tag);
    for mount in mounts().into_iter().filter(|mount| tag.appears_in(mount)) {
        let unmounted =
            run_blocking(&["umount", &mount]).or_else(|_| run_blocking(&["umount", "-l", &mount]));
        errors.extend(unmounted.err().map(|error| format!("{error:#}")));
    }
    for name in
        namespace_and_device_names().into_iter().filter(|name| RunTag::parse(name).as_ref() == Some(tag))
    {
        errors.extend(remove_namespace_or_device(&name).err().map(|error| format!("{error:#}")));
    }
    for path in cgroup::list_all() {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if RunTag::parse(name).as_ref() == Some(tag) {
            errors.extend(remove_cgroup(&path).err().map(|error| format!("{}: {error}", path.display())));
        }
    }
    errors
}

/// Removes a cgroup, retrying for up to 2 s because removal fails until its processes have exited.
fn remove_cgroup(path: &Path) -> std::io::Result<()> {
    let mut result = fs::remove_dir(path);
    for _ in 0..100 {
        if result.is_ok() {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
        result = fs::remove_dir(path);
    }
    result
}

fn kill_processes(tag: &RunTag) {
    for (pid, line) in processes() {
        if tag.appears_in(&line)
            && let Some(pid) = Pid::from_raw(pid)
        {
            // The process may already have exited.
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    for _ in 0..250 {
        if !processes().iter().any(|(_, line)| tag.appears_in(line)) {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn namespace_and_device_names() -> Vec<String> {
    let namespaces = fs::read_dir("/run/netns").into_iter().flatten().flatten();
    let devices = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    namespaces.chain(devices).filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn remove_namespace_or_device(name: &str) -> anyhow::Result<String> {
    if Path::new("/run/netns").join(name).exists() {
        return run_blocking(&["ip", "netns", "del", name]);
    }
    // Deleting a namespace also deletes the host end of its veth pair.
    if !Path::new("/sys/class/net").join(name).exists() {
        return Ok(String::new());
    }
    // The kernel deletes that device asynchronously, so it may disappear between the check and this command.
    run_blocking(&["ip", "link", "del", name]).or_else(|error| {
        let is_gone = !Path::new("/sys/class/net").join(name).exists();
        if is_gone { Ok(String::new()) } else { Err(error) }
    })
}

fn mounts() -> Vec<String> {
    let table = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let paths = table.lines().filter_map(|line| line.split_whitespace().nth(1).map(str::to_owned));
    paths.collect()
}

/// Returns the pid and command line of every other process that may be a node or an strace of a run.
///
/// Only `* node ...` and `strace ...` qualify, so that cleanup never kills an editor or pager that has a
/// run's file open. The arguments are joined with `/`, so the command line can be searched like a path.
fn processes() -> Vec<(i32, String)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut found = Vec::new();
    for entry in entries {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let args: Vec<_> = line.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
        let is_ours = args.get(1).is_some_and(|arg| arg == "node") || args[0].ends_with("strace");
        if is_ours && pid != std::process::id().cast_signed() {
            found.push((pid, args.join(" ").replace(' ', "/")));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_is_parsed_from_names_and_paths() {
        let tag = RunTag("flc12".to_owned());
        assert_eq!(RunTag::parse("flc12n3"), Some(tag.clone()));
        assert_ne!(RunTag::parse("flc123n3"), Some(tag.clone()));
        assert_eq!(RunTag::parse("eth0"), None);
        assert_eq!(RunTag::parse("flcx"), None);
        assert!(tag.appears_in("/tmp/chaos-flc12/node-1/disk"));
        assert!(!tag.appears_in("/tmp/chaos-flc123/node-1/disk"));
    }

    #[test]
    fn tag_is_alive_until_its_process_dies() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().expect("spawn sleep");
        let tag = RunTag(format!("{PREFIX}{}", child.id()));
        assert!(RunTag::current().is_alive() && tag.is_alive());
        child.kill().expect("kill the child");
        // The child has not been reaped yet, so it is a zombie.
        let dead = (0..500).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            !tag.is_alive()
        });
        assert!(dead);
        child.wait().expect("reap the child");
        assert!(!tag.is_alive());
    }
}
