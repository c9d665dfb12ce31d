//! The implementation for Linux.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};

use procfs::process::{Process, Stat, StatM};
use procfs::{FromRead, ProcError};
use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, memfd_create};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Resource, Signal, getrlimit, kill_process, pidfd_open, pidfd_send_signal,
};

pub use super::socket_owners::SocketOwners;
use super::{CpuLimit, CpuScope, MemoryLimit, ProcessStats, cgroup};

/// Returns the memory that this process may use, or `None` if the operating system reports no limit.
pub fn memory_limit() -> Option<MemoryLimit> {
    cgroup::detect(Path::new("/"))
}

/// Returns for how many milliseconds the host has been suspended since it booted.
pub fn suspended_ms() -> u64 {
    // In this order, a pause between the two readings can only make the result too small.
    let boot_ms = clock_ms(libc::CLOCK_BOOTTIME);
    let monotonic_ms = clock_ms(libc::CLOCK_MONOTONIC);
    boot_ms.zip(monotonic_ms).map_or(0, |(boot_ms, monotonic_ms)| boot_ms.saturating_sub(monotonic_ms))
}

/// Reads a clock through the C library, as `std::time` does, so that a preloaded library changes all alike.
#[allow(unsafe_code, reason = "the standard library cannot read CLOCK_BOOTTIME")]
fn clock_ms(clock: libc::clockid_t) -> Option<u64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: The call writes only to `time`, which outlives it.
    if unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return None;
    }
    Some(u64::try_from(time.tv_sec).ok()? * 1000 + u64::try_from(time.tv_nsec).ok()? / 1_000_000)
}

/// Returns the CPU time that this process may use.
pub fn cpu_limit() -> Option<CpuLimit> {
    // This is the number of CPUs in the affinity mask, or the quota rounded down if that is less.
    let whole = std::thread::available_parallelism().ok()?.get() as f64;
    if let Some((cores, dir)) = cgroup::cpu_quota(Path::new("/")).filter(|(quota, _)| *quota < whole + 1.0) {
        return Some(CpuLimit { cores, scope: CpuScope::Cgroup(dir) });
    }
    let status = procfs::process::Status::from_file("/proc/self/status").ok();
    let cpus = status.and_then(|status| status.cpus_allowed_list).unwrap_or_else(|| vec![(0, u32::MAX)]);
    Some(CpuLimit { cores: whole, scope: CpuScope::Host(cpus) })
}

/// Returns the CPU time of all processes in `scope`, or `None` if the operating system does not report it.
pub fn shared_cpu_seconds(scope: &CpuScope) -> Option<f64> {
    match scope {
        CpuScope::Cgroup(dir) => cgroup::cpu_seconds(dir),
        CpuScope::Host(cpus) => {
            let ticks = busy_ticks(&fs::read_to_string("/proc/stat").ok()?, cpus);
            Some(ticks as f64 / procfs::ticks_per_second() as f64)
        }
    }
}

/// Returns the time for which `cpus` were not idle, from the text of `/proc/stat`. `procfs` drops the numbers
/// of the CPUs, which have gaps if some are offline.
pub(super) fn busy_ticks(stat: &str, cpus: &[(u32, u32)]) -> u64 {
    /// The columns user, nice, system, irq, softirq and steal.
    const BUSY_COLUMNS: [usize; 6] = [0, 1, 2, 5, 6, 7];
    let of_cpu = |line: &str| {
        let (cpu, columns) = line.strip_prefix("cpu")?.split_once(' ')?;
        let cpu: u32 = cpu.parse().ok()?;
        let busy = columns.split(' ').enumerate().filter(|(column, _)| BUSY_COLUMNS.contains(column));
        let ticks = busy.filter_map(|(_, ticks)| ticks.parse::<u64>().ok());
        cpus.iter().any(|(first, last)| (*first..=*last).contains(&cpu)).then(|| ticks.sum::<u64>())
    };
    stat.lines().filter_map(of_cpu).sum()
}

/// Returns the user and system CPU time of this process.
pub fn cpu_seconds() -> Option<f64> {
    own_stat().map(|stat| (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
}

/// Returns the resident memory of this process, or `None` if the operating system does not report it.
pub fn resident_bytes() -> Option<u64> {
    Some(StatM::from_file("/proc/self/statm").ok()?.resident * procfs::page_size())
}

/// Returns the most resident memory that this process has had.
pub fn peak_resident_bytes() -> Option<u64> {
    Some(procfs::process::Status::from_file("/proc/self/status").ok()?.vmhwm? * 1024)
}

/// Returns the resident memory without mapped files, which the kernel can drop when it needs the memory.
pub fn anonymous_bytes() -> Option<u64> {
    let pages = StatM::from_file("/proc/self/statm").ok()?;
    Some(pages.resident.saturating_sub(pages.shared) * procfs::page_size())
}

/// Returns the resources that this process uses.
pub fn process_stats() -> ProcessStats {
    let stat = own_stat();
    let stat = stat.as_ref();
    let boot_time = procfs::boot_time_secs().ok();
    let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
    ProcessStats {
        virtual_bytes: stat.map(|stat| stat.vsize),
        threads: stat.map(|stat| stat.num_threads),
        start_time_seconds: stat.zip(boot_time).map(|(stat, boot)| boot as f64 + seconds(stat.starttime)),
        open_files: Process::myself().and_then(|process| process.fd_count()).ok(),
        open_files_max: getrlimit(Resource::Nofile).current,
    }
}

/// Returns a path that runs this program, even if an upgrade has replaced its file.
///
/// # Errors
/// Only the fallback can fail.
pub fn own_executable() -> io::Result<PathBuf> {
    Ok(PathBuf::from("/proc/self/exe"))
}

/// Returns the process groups of `session` that have a process other than a zombie.
///
/// # Errors
/// Fails if the processes cannot be listed, for example because this one is out of file descriptors.
pub fn process_groups(session: i32) -> io::Result<BTreeSet<i32>> {
    let mut groups = BTreeSet::new();
    for process in procfs::process::all_processes().map_err(io::Error::other)? {
        match process.and_then(|process| process.stat()) {
            // A process whose main thread has ended has the state of a zombie.
            Ok(stat) if stat.session == session && (stat.state != 'Z' || stat.num_threads > 1) => {
                groups.insert(stat.pgrp);
            }
            Err(ProcError::Io(error, _)) => return Err(error),
            // A process may end while it is being read, or be hidden from this user.
            _ => {}
        }
    }
    Ok(groups)
}

/// Returns whether this process ignores SIGHUP, as it does under `nohup`.
pub fn is_hangup_ignored() -> bool {
    // The mask has one bit per signal, and SIGHUP is the lowest.
    own_stat().is_some_and(|stat| stat.sigignore & 1 == 1)
}

fn own_stat() -> Option<Stat> {
    Stat::from_file("/proc/self/stat").ok()
}

/// Returns whether process `pid` is running with `subcommand` as its first argument, and with `flag` followed
/// by `value`. A zombie is not running.
pub fn runs_command(pid: Pid, subcommand: &str, flag: &str, value: &OsStr) -> bool {
    // `procfs` cannot read a command line that is not UTF-8.
    let Ok(line) = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())) else { return false };
    let arguments: Vec<&[u8]> = line.split(|byte| *byte == 0).skip(1).collect();
    let option = [flag.as_bytes(), value.as_bytes()];
    arguments.first() == Some(&subcommand.as_bytes()) && arguments.windows(2).any(|pair| pair == option)
}

/// Sends `signal` to process `pid`, if `is_expected` confirms that no other process has reused the pid.
///
/// # Errors
/// Fails with [`Errno::SRCH`] if the process has exited. Also fails without permission to signal it.
pub fn signal_if(pid: Pid, signal: Signal, is_expected: &dyn Fn() -> bool) -> Result<(), Errno> {
    // A pidfd keeps referring to the process that is checked here, even if its pid is reused before the
    // signal is sent. Old kernels have no pidfds.
    let pidfd = pidfd_open(pid, PidfdFlags::empty());
    if !is_expected() {
        return Ok(());
    }
    match pidfd.and_then(|pidfd| pidfd_send_signal(pidfd, signal)) {
        Err(error) if error != Errno::SRCH => kill_process(pid, signal),
        result => result,
    }
}

/// Makes the reads and writes of `file` bypass the page cache. They must then be aligned to sectors.
///
/// # Errors
/// Fails if the file system does not support direct I/O.
pub fn enable_direct_io(file: &File) -> io::Result<()> {
    Ok(fcntl_setfl(file, OFlags::DIRECT)?)
}

/// Returns the address of a Unix socket in the abstract namespace.
///
/// # Errors
/// Fails if `name` is too long.
pub fn abstract_socket_address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// A temporary file in memory, for a library that can only write to a path. Dropping it deletes it.
#[derive(Debug)]
pub struct ScratchFile(OwnedFd);

impl ScratchFile {
    /// Creates an empty file. `name` labels it in the list of open files.
    ///
    /// # Errors
    /// Fails if the process is out of memory or file descriptors.
    pub fn create(name: &str) -> io::Result<Self> {
        Ok(Self(memfd_create(name, MemfdFlags::CLOEXEC)?))
    }

    /// Returns the path at which this process can open the file.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
