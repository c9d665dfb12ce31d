//! Describes the host on which a benchmark runs.

use std::fs;

use serde::{Deserialize, Serialize};

/// The hardware, kernel and load of a host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostInfo {
    /// The CPU model name.
    pub cpu_model: String,
    /// The number of logical CPUs available to this process.
    pub cores: usize,
    /// The total memory in MiB.
    pub memory_mib: u64,
    /// The Linux kernel release.
    pub kernel: String,
    /// The one-minute load average before the benchmark. A value well above 0 means that the host was not
    /// idle.
    pub load_average: String,
}

impl HostInfo {
    /// Describes the local host from `/proc`. Unavailable values are `"unknown"` or 0.
    pub fn detect() -> Self {
        let cpus = read_or_empty("/proc/cpuinfo");
        let memory = read_or_empty("/proc/meminfo");
        let kib =
            field(&memory, "MemTotal").and_then(|text| text.split_whitespace().next()?.parse::<u64>().ok());
        Self {
            cpu_model: field(&cpus, "model name").unwrap_or("unknown").to_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_mib: kib.unwrap_or(0) / 1024,
            kernel: or_unknown(read_or_empty("/proc/sys/kernel/osrelease").trim()),
            load_average: or_unknown(
                read_or_empty("/proc/loadavg").split_whitespace().next().unwrap_or_default(),
            ),
        }
    }

    /// Returns a one-line description.
    pub fn describe(&self) -> String {
        let Self { cpu_model, cores, memory_mib, kernel, load_average } = self;
        let gib = *memory_mib as f64 / 1024.0;
        format!(
            "{cores} cores ({cpu_model}), {gib:.0} GiB RAM, Linux {kernel}, \
             initial load average {load_average}"
        )
    }
}

fn read_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn or_unknown(text: &str) -> String {
    if text.is_empty() { "unknown".to_owned() } else { text.to_owned() }
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line.split_once(':').map(|(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detect_finds_cores_memory_and_kernel() {
        let host = HostInfo::detect();
        assert!(host.cores >= 1 && host.memory_mib > 100, "{host:?}");
        assert!(!host.kernel.is_empty() && host.describe().contains("cores"));
    }
}
