//! The fallbacks for Unix systems other than Linux. They are meant for development: a node neither detects
//! its memory limit nor reports its memory and CPU usage.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process};
use tempfile::NamedTempFile;

use super::{MemoryLimit, ProcessStats};

/// Stands for a way to look up the owner of a socket, which this system lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketOwners;

impl SocketOwners {
    /// Would return a way that works on this host.
    ///
    /// # Errors
    /// Always fails.
    pub fn detect() -> io::Result<Self> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux shows a socket's owner"))
    }

    /// Would return the uid of the account that has connected from the second address to the first.
    ///
    /// # Errors
    /// Always fails.
    pub fn peer_uid(self, _: std::net::SocketAddr, _: std::net::SocketAddr) -> io::Result<Option<u32>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Returns `None`, because the memory limit is unknown.
pub fn memory_limit() -> Option<MemoryLimit> {
    None
}

/// Returns `None`, because the CPU limit is unknown.
pub fn cpu_limit() -> Option<super::CpuLimit> {
    None
}

/// Returns `None`, because the CPU time of other processes is unknown.
pub fn shared_cpu_seconds(_: &super::CpuScope) -> Option<f64> {
    None
}

/// Returns `None`, because the CPU time is unknown.
pub fn cpu_seconds() -> Option<f64> {
    None
}

/// Returns `None`, because the resident memory is unknown.
pub fn resident_bytes() -> Option<u64> {
    None
}

/// Returns `None`, because the peak of the resident memory is unknown.
pub fn peak_resident_bytes() -> Option<u64> {
    None
}

/// Returns `None`, because the anonymous memory is unknown.
pub fn anonymous_bytes() -> Option<u64> {
    None
}

/// Returns only the limit on open files.
pub fn process_stats() -> ProcessStats {
    ProcessStats { open_files_max: getrlimit(Resource::Nofile).current, ..ProcessStats::default() }
}

/// Returns the path of this program.
///
/// # Errors
/// Fails if the operating system does not report it.
pub fn own_executable() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Returns the process groups of `session` in which `ps` shows a process other than a zombie.
///
/// # Errors
/// Fails if `ps` does, for example because it cannot show sessions.
pub fn process_groups(session: i32) -> io::Result<BTreeSet<i32>> {
    let output = Command::new("ps").args(["-A", "-o", "sid=", "-o", "pgid=", "-o", "stat="]).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
    }
    let group = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [sid, pgid, state] if sid.parse() == Ok(session) && !state.starts_with('Z') => pgid.parse().ok(),
        _ => None,
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(group).collect())
}

/// Returns whether this process ignores SIGHUP, as it does under `nohup`.
pub fn is_hangup_ignored() -> bool {
    // A child inherits the ignored signals. Calling `sigaction` instead would need unsafe code.
    Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).status().is_ok_and(|status| status.success())
}

/// Returns whether `ps` shows process `pid` with `subcommand`, and later with `flag` followed by `value`.
pub fn runs_command(pid: Pid, subcommand: &str, flag: &str, value: &OsStr) -> bool {
    let pid = pid.as_raw_nonzero().to_string();
    let Ok(output) = Command::new("ps").args(["-ww", "-o", "args=", "-p", &pid]).output() else {
        return false;
    };
    has_arguments(&String::from_utf8_lossy(&output.stdout), subcommand, flag, value)
}

/// Searches a line of `ps`, which joins the arguments with spaces and does not quote them.
pub(super) fn has_arguments(line: &str, subcommand: &str, flag: &str, value: &OsStr) -> bool {
    let Some((_, rest)) = line.trim_end().split_once(&format!(" {subcommand} ")) else { return false };
    format!(" {rest} ").contains(&format!(" {flag} {} ", value.display()))
}

/// Sends `signal` to process `pid`, if `is_expected` confirms that no other process has reused the pid. A
/// reuse between the check and the signal is not detected.
///
/// # Errors
/// Fails with [`Errno::SRCH`] if the process has exited. Also fails without permission to signal it.
pub fn signal_if(pid: Pid, signal: Signal, is_expected: &dyn Fn() -> bool) -> Result<(), Errno> {
    if is_expected() { kill_process(pid, signal) } else { Ok(()) }
}

/// Reports that direct I/O is not available, so that the caller uses the page cache.
///
/// # Errors
/// Always fails.
pub fn enable_direct_io(_: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Reports that Unix sockets have no abstract namespace.
///
/// # Errors
/// Always fails.
pub fn abstract_socket_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

/// A temporary file, for a library that can only write to a path. Dropping it deletes it.
#[derive(Debug)]
pub struct ScratchFile(NamedTempFile);

impl ScratchFile {
    /// Creates an empty file whose name starts with `name`.
    ///
    /// # Errors
    /// Fails if the directory for temporary files is not writable.
    pub fn create(name: &str) -> io::Result<Self> {
        NamedTempFile::with_prefix(name).map(Self)
    }

    /// Returns the path at which this process can open the file.
    pub fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }
}

/// Would return for how many milliseconds the host has been suspended. Its sleep counts as a clock jump.
pub fn suspended_ms() -> u64 {
    0
}
