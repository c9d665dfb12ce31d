//! CPU and memory limits for a process, using cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::cleanup::RunTag;

/// The resource that a cgroup limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CgroupKind {
    /// CPU time.
    Cpu,
    /// Memory.
    Memory,
}

/// The period of the CPU quota.
const PERIOD_US: u64 = 100_000;

/// The version of the kernel's cgroup interface.
#[derive(Clone, Copy, Debug)]
enum Version {
    V1,
    V2,
}

/// Returns the directory in which to create cgroups of this kind, and its version. Prefers v2.
fn parent(kind: CgroupKind) -> Result<(PathBuf, Version)> {
    let root = Path::new("/sys/fs/cgroup");
    let name = match kind {
        CgroupKind::Cpu => "cpu",
        CgroupKind::Memory => "memory",
    };
    let enabled = fs::read_to_string(root.join("cgroup.subtree_control")).unwrap_or_default();
    if enabled.split_whitespace().any(|controller| controller == name) {
        return Ok((root.to_owned(), Version::V2));
    }
    let v1_dir = root.join(name);
    if v1_dir.join("cgroup.procs").exists() {
        return Ok((v1_dir, Version::V1));
    }
    bail!("the cgroup {name} controller is not available")
}

/// A cgroup. Dropping this value does not remove it; the `cleanup` module does, after its processes have
/// exited.
#[derive(Debug)]
pub struct Cgroup {
    kind: CgroupKind,
    path: PathBuf,
    version: Version,
}

impl Cgroup {
    /// Creates the cgroup, or opens it if it exists.
    ///
    /// # Errors
    /// Fails if the kernel refuses, as it does without root.
    pub fn create(kind: CgroupKind, name: &str) -> Result<Self> {
        let (parent, version) = parent(kind)?;
        let path = parent.join(name);
        match fs::create_dir(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                Err(error).with_context(|| format!("cannot create {}", path.display()))
            }
            _ => Ok(Self { kind, path, version }),
        }
    }

    /// Moves a process and all its threads into the cgroup.
    ///
    /// # Errors
    /// Fails if the kernel refuses, as it does without root.
    pub fn add(&self, pid: u32) -> Result<()> {
        self.write("cgroup.procs", &pid.to_string())
    }

    /// Sets the limit, in millicores for CPU and in bytes for memory.
    ///
    /// # Errors
    /// Fails if the kernel refuses, as it does without root.
    pub fn set_limit(&self, limit: u64) -> Result<()> {
        match (self.kind, self.version) {
            (CgroupKind::Cpu, Version::V2) => {
                self.write("cpu.max", &format!("{} {PERIOD_US}", PERIOD_US * limit / 1000))
            }
            (CgroupKind::Cpu, Version::V1) => {
                self.write("cpu.cfs_period_us", &PERIOD_US.to_string())?;
                self.write("cpu.cfs_quota_us", &(PERIOD_US * limit / 1000).to_string())
            }
            (CgroupKind::Memory, Version::V2) => self.write("memory.max", &limit.to_string()),
            (CgroupKind::Memory, Version::V1) => self.write("memory.limit_in_bytes", &limit.to_string()),
        }
    }

    /// Removes the cgroup.
    ///
    /// # Errors
    /// Fails if it still has a process.
    pub fn remove(&self) -> Result<()> {
        fs::remove_dir(&self.path).with_context(|| format!("cannot remove {}", self.path.display()))
    }

    pub(crate) fn remove_limit(&self) -> Result<()> {
        match (self.kind, self.version) {
            (CgroupKind::Cpu, Version::V2) => self.write("cpu.max", "max"),
            (CgroupKind::Cpu, Version::V1) => self.write("cpu.cfs_quota_us", "-1"),
            (CgroupKind::Memory, Version::V2) => self.write("memory.max", "max"),
            (CgroupKind::Memory, Version::V1) => self.write("memory.limit_in_bytes", "-1"),
        }
    }

    /// Returns how often the limit was hit: the number of throttled periods for CPU, or of allocations that
    /// reached the limit for memory.
    pub fn limit_hits(&self) -> u64 {
        let (file, name) = match (self.kind, self.version) {
            (CgroupKind::Cpu, _) => ("cpu.stat", "nr_throttled"),
            (CgroupKind::Memory, Version::V2) => ("memory.events", "max"),
            (CgroupKind::Memory, Version::V1) => ("memory.failcnt", ""),
        };
        let text = fs::read_to_string(self.path.join(file)).unwrap_or_default();
        let parse_line = |line: &str| line.strip_prefix(name).and_then(|rest| rest.trim().parse().ok());
        text.lines().find_map(parse_line).unwrap_or(0)
    }

    fn write(&self, file: &str, text: &str) -> Result<()> {
        let path = self.path.join(file);
        fs::write(&path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
    }
}

/// Checks that a cgroup of this kind can be created, limited and removed.
pub(crate) fn check_support(kind: CgroupKind, tag: &RunTag) -> Result<()> {
    let group = Cgroup::create(kind, &tag.probe_name())?;
    let limited = group.set_limit(1 << 30).and_then(|()| group.remove_limit());
    group.remove()?;
    limited
}

/// Returns all top-level CPU and memory cgroups.
pub(crate) fn list_all() -> Vec<PathBuf> {
    let parents = [CgroupKind::Cpu, CgroupKind::Memory].into_iter().filter_map(|kind| parent(kind).ok());
    let entries = parents.filter_map(|(path, _)| fs::read_dir(path).ok()).flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}
