//! Every call of the product that only Linux supports, each with a fallback for other Unix systems.
//!
//! The modules `linux` and `portable` have the same public items, and this module exports one of them. The
//! tests run both on Linux. Flotilla has not been run on any other system.

#[cfg(target_os = "linux")]
mod cgroup;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
mod portable;
#[cfg(target_os = "linux")]
mod socket_owners;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;

/// The memory that a process may use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemoryLimit {
    /// The most memory that the process may use.
    pub bytes: usize,
    /// The file that states it.
    pub source: PathBuf,
}

/// The CPU time that a process may use.
#[derive(Clone, PartialEq, Debug)]
pub struct CpuLimit {
    /// The number of cores, which is a fraction under a cgroup's quota.
    pub cores: f64,
    /// What the limit applies to. Other processes there take their CPU time from the same cores.
    pub scope: CpuScope,
}

/// What a [`CpuLimit`] applies to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CpuScope {
    /// The cgroup with this directory.
    Cgroup(PathBuf),
    /// These inclusive ranges of the host's CPUs.
    Host(Vec<(u32, u32)>),
}

/// The resources that a process uses. A value is `None` if the operating system does not report it, or if it
/// cannot be read, for example because the process is out of file descriptors.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ProcessStats {
    /// The size of the address space.
    pub virtual_bytes: Option<u64>,
    /// The number of threads.
    pub threads: Option<i64>,
    /// The Unix time at which the process started.
    pub start_time_seconds: Option<f64>,
    /// The number of open file descriptors.
    pub open_files: Option<usize>,
    /// The soft limit on open file descriptors, if there is one.
    pub open_files_max: Option<u64>,
}
