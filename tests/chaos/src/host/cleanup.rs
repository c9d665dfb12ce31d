//! Nothing stays behind. Everything that a run makes carries its tag: the name of namespaces, devices and cgroups, and
//! the folder that holds mounts, images and the command lines of nodes. One sweep removes all that carries a tag; it runs at
//! the end of a run whatever happens, and at the next start for runs that were killed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::cgroup;
use super::command::run_blocking;

/// What every tag begins with. With a pid and a suffix it fits the 15 letters of a device's name.
const PREFIX: &str = "flc";

/// The tag of a run: unique on this machine while its process lives.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RunTag(String);

impl RunTag {
    /// Of this process.
    pub fn current() -> Self {
        Self(format!("{PREFIX}{}", std::process::id()))
    }

    /// The tag itself.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// For things that are tried once.
    pub(crate) fn probe_name(&self) -> String {
        format!("{}p", self.0)
    }

    /// For what belongs to a node.
    pub(crate) fn node_name(&self, node: u64) -> String {
        format!("{}n{node}", self.0)
    }

    /// The folder that holds everything of the run.
    pub(crate) fn run_dir(&self, parent: &Path) -> PathBuf {
        parent.join(format!("chaos-{}", self.0))
    }

    /// The tag that a name begins with.
    fn parse(name: &str) -> Option<Self> {
        let rest = name.strip_prefix(PREFIX)?;
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        (!digits.is_empty()).then(|| Self(format!("{PREFIX}{digits}")))
    }

    /// Whether some part of a path is this run's folder.
    fn appears_in(&self, path: &str) -> bool {
        path.split('/').any(|part| part == format!("chaos-{}", self.0))
    }

    /// Whether its process runs. One that was killed and that nobody has buried yet is a zombie.
    fn is_alive(&self) -> bool {
        let stat = Path::new("/proc").join(&self.0[PREFIX.len()..]).join("stat");
        // The state follows the name, which stands in parentheses and may hold some itself.
        let state = |stat: &str| stat.rsplit_once(") ").map(|(_, rest)| rest.starts_with(['Z', 'X']));
        fs::read_to_string(stat).is_ok_and(|stat| state(&stat) == Some(false))
    }
}

/// Sweeps when it goes, also in a panic.
#[derive(Debug)]
pub(crate) struct CleanupGuard(pub RunTag);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        for error in clean_up(&self.0) {
            eprintln!("clean-up: {error}");
        }
    }
}

/// Sweeps after runs whose process is gone; gives their tags.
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
        eprintln!("clean-up: {error}");
    }
    tags
}

/// Removes everything that carries the tag; gives what could not be removed.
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

/// A cgroup can be removed once the kernel has buried its processes.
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
            // It may have ended by itself.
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

/// Namespaces and devices.
fn namespace_and_device_names() -> Vec<String> {
    let namespaces = fs::read_dir("/run/netns").into_iter().flatten().flatten();
    let devices = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    namespaces.chain(devices).filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn remove_namespace_or_device(name: &str) -> anyhow::Result<String> {
    if Path::new("/run/netns").join(name).exists() {
        return run_blocking(&["ip", "netns", "del", name]);
    }
    // One end of a pair goes with the other.
    if !Path::new("/sys/class/net").join(name).exists() {
        return Ok(String::new());
    }
    // It may still be going with its namespace; then it is gone by now.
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

/// Other processes that may be nodes or tracers of ours, with their command lines. This one is not among them, nor is anybody
/// who merely looks at our files: only what was started by the run has its folder after one of these words.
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
        let mut child = std::process::Command::new("sleep").arg("60").spawn().expect("sleep is everywhere");
        let tag = RunTag(format!("{PREFIX}{}", child.id()));
        assert!(RunTag::current().is_alive() && tag.is_alive());
        child.kill().expect("it runs");
        // Dead and not buried.
        let dead = (0..500).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            !tag.is_alive()
        });
        assert!(dead);
        child.wait().expect("it was killed");
        assert!(!tag.is_alive());
    }
}
