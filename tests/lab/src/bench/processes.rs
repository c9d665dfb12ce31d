//! Finds local server processes and reads their CPU time, memory and disk writes from `/proc`.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

/// The `TCP_LISTEN` state in `/proc/net/tcp`.
const TCP_LISTEN_STATE: &str = "0A";
/// The numbers of fields in `/proc/PID/stat`. Each is a user time, and is followed by a system time.
const UTIME_FIELD: usize = 14;
const CUTIME_FIELD: usize = 16;

/// A set of processes on this host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Processes {
    pids: BTreeSet<u32>,
}

/// The resource usage of a set of processes at one point in time.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ResourceUsage {
    /// The cumulative user and system CPU time.
    pub cpu: Duration,
    /// The current resident set size.
    pub resident_bytes: u64,
    /// The cumulative bytes written to storage (`write_bytes` in `/proc/PID/io`).
    pub written_bytes: u64,
}

impl Processes {
    /// Creates a set from process ids.
    pub fn new(pids: impl IntoIterator<Item = u32>) -> Self {
        Self { pids: pids.into_iter().collect() }
    }

    /// Returns the set that contains only this process.
    pub fn current() -> Self {
        Self::new([std::process::id()])
    }

    /// Finds the processes that listen on the ports of `endpoints`. Skips endpoints that are not loopback
    /// addresses and processes that this user may not inspect.
    pub fn listening_on(endpoints: &[String]) -> Self {
        let ports: BTreeSet<u16> = endpoints.iter().filter_map(|endpoint| local_port(endpoint)).collect();
        let inodes: BTreeSet<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
            .iter()
            .flat_map(|table| listener_inodes(table, &ports))
            .collect();
        Self::new(all_pids().filter(|pid| has_socket(*pid, &inodes)))
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.pids.is_empty()
    }

    /// Returns the total usage of the processes. A process that has exited contributes nothing.
    pub fn usage(&self) -> ResourceUsage {
        let mut sum = ResourceUsage::default();
        for usage in self.pids.iter().filter_map(|pid| read_usage(*pid)) {
            sum.cpu += usage.cpu;
            sum.resident_bytes += usage.resident_bytes;
            sum.written_bytes += usage.written_bytes;
        }
        sum
    }

    /// Returns the highest resident set size that any of the processes has had (`VmHWM`).
    pub fn peak_resident_bytes(&self) -> u64 {
        let peak_kib = |pid: &u32| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let value = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
            value.split_whitespace().next()?.parse::<u64>().ok()
        };
        self.pids.iter().filter_map(peak_kib).max().unwrap_or(0) * 1024
    }
}

/// Returns the CPU time of the children of this process that it has waited for.
pub fn children_cpu() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    parse_cpu_time(&stat, CUTIME_FIELD).unwrap_or_default()
}

fn local_port(endpoint: &str) -> Option<u16> {
    let (host, port) = endpoint.rsplit_once(':')?;
    let local = host == "localhost" || host.starts_with("127.") || host == "[::1]";
    local.then(|| port.parse().ok()).flatten()
}

/// Returns the inodes of the sockets that listen on `ports`. `table` is the path of a kernel socket table.
fn listener_inodes(table: &str, ports: &BTreeSet<u16>) -> Vec<String> {
    let text = fs::read_to_string(table).unwrap_or_default();
    text.lines().skip(1).filter_map(|line| parse_listener(line, ports)).collect()
}

/// Parses a line of the form `sl local_address rem_address st tx:rx tr:when retrnsmt uid timeout inode`.
fn parse_listener(line: &str, ports: &BTreeSet<u16>) -> Option<String> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (_, port) = fields.get(1)?.rsplit_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let found = *fields.get(3)? == TCP_LISTEN_STATE && ports.contains(&port);
    found.then(|| fields.get(9).map(|inode| format!("socket:[{inode}]"))).flatten()
}

fn all_pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn has_socket(pid: u32, inodes: &BTreeSet<String>) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let mut targets = files.filter_map(|file| fs::read_link(file.path()).ok());
    targets.any(|target| target.to_str().is_some_and(|target| inodes.contains(target)))
}

fn read_usage(pid: u32) -> Option<ResourceUsage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let memory = fs::read_to_string(format!("/proc/{pid}/statm")).ok()?;
    // Only the owner of a process may read its I/O counters.
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let pages: u64 = memory.split_whitespace().nth(1)?.parse().ok()?;
    Some(ResourceUsage {
        cpu: parse_cpu_time(&stat, UTIME_FIELD)?,
        resident_bytes: pages * rustix::param::page_size() as u64,
        written_bytes: parse_written_bytes(&io),
    })
}

/// Sums `field` and the next one of `/proc/PID/stat`. The process name in field 2 may contain spaces and
/// parentheses.
fn parse_cpu_time(stat: &str, field: usize) -> Option<Duration> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks: u64 =
        fields.get(field - 3)?.parse::<u64>().ok()? + fields.get(field - 2)?.parse::<u64>().ok()?;
    Some(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

fn parse_written_bytes(io: &str) -> u64 {
    let line = io.lines().find_map(|line| line.strip_prefix("write_bytes:"));
    line.and_then(|bytes| bytes.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_process_by_port_and_reads_its_usage() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let found = Processes::listening_on(std::slice::from_ref(&endpoint));
        assert_eq!(found, Processes::current());
        let before = found.usage();
        let started = std::time::Instant::now();
        let mut sum = 0_u64;
        while started.elapsed() < Duration::from_millis(300) {
            sum = std::hint::black_box(sum.wrapping_mul(31).wrapping_add(7));
        }
        let after = found.usage();
        assert!(after.cpu > before.cpu, "{before:?} {after:?}");
        assert!(after.resident_bytes > 100_000, "{after:?}");
        drop(listener);
        assert!(Processes::listening_on(&[endpoint]).is_empty());
        assert!(Processes::listening_on(&["example.org:80".to_owned()]).is_empty());
    }

    #[test]
    fn parses_stat_with_parentheses_in_process_name() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0";
        let ticks = rustix::param::clock_ticks_per_second() as f64;
        assert_eq!(parse_cpu_time(stat, UTIME_FIELD), Some(Duration::from_secs_f64(200.0 / ticks)));
        assert_eq!(parse_cpu_time("nonsense", UTIME_FIELD), None);
    }
}
