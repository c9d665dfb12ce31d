//! The standard `process_` metrics of Prometheus's client libraries. A series that the operating system does
//! not report is left out.

use std::fmt;

use flotilla_resources::platform;

use super::page::Page;

pub fn encode(page: &mut Page<'_>) -> fmt::Result {
    let stats = platform::process_stats();
    page.counters(
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
        platform::cpu_seconds().map(|value| ([], value)),
    )?;
    page.gauges(
        "process_resident_memory_bytes",
        "Resident memory size in bytes.",
        platform::resident_bytes().map(|value| ([], value)),
    )?;
    page.gauges(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        stats.virtual_bytes.map(|value| ([], value)),
    )?;
    page.gauges(
        "process_threads",
        "Number of OS threads in the process.",
        stats.threads.map(|value| ([], value)),
    )?;
    page.gauges(
        "process_start_time_seconds",
        "Start time of the process since unix epoch in seconds.",
        stats.start_time_seconds.map(|value| ([], value)),
    )?;
    page.gauges(
        "process_open_fds",
        "Number of open file descriptors.",
        stats.open_files.map(|value| ([], value)),
    )?;
    page.gauges(
        "process_max_fds",
        "Maximum number of open file descriptors.",
        stats.open_files_max.map(|value| ([], value)),
    )
}
