//! What a figure was measured on.

use std::fs;

use serde::Serialize;

/// The machine that this runs on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct HostInfo {
    /// The processor's name.
    pub cpu_model: String,
    /// How many threads it runs at once, for us.
    pub cores: usize,
    /// Its memory, in MiB.
    pub memory_mib: u64,
    /// The kernel.
    pub kernel: String,
    /// How many tasks wanted to run when it began, averaged over a minute: above nothing, something else was going on.
    pub load_average: String,
}

impl HostInfo {
    /// This one. What cannot be found out is said to be unknown.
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

    /// In one sentence.
    pub fn describe(&self) -> String {
        let Self { cpu_model, cores, memory_mib, kernel, load_average } = self;
        let gib = *memory_mib as f64 / 1024.0;
        format!("{cores} cores ({cpu_model}), {gib:.0} GiB, Linux {kernel}, load {load_average} at the start")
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
