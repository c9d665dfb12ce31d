//! The standard `process_` metrics of Prometheus's client libraries. A series whose source in `/proc` cannot
//! be read, for example because the process is out of file descriptors, is left out.

use std::fmt;

use procfs::process::{LimitValue, Process};

use super::page::Page;

pub fn encode(page: &mut Page<'_>) -> fmt::Result {
    let process = Process::myself().ok();
    let (process, ticks_per_second) = (process.as_ref(), procfs::ticks_per_second() as f64);
    let stat = process.and_then(|process| process.stat().ok());
    let stat = stat.as_ref();
    page.counters(
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
        stat.map(|stat| ([], (stat.utime + stat.stime) as f64 / ticks_per_second)),
    )?;
    page.gauges(
        "process_resident_memory_bytes",
        "Resident memory size in bytes.",
        stat.map(|stat| ([], stat.rss * procfs::page_size())),
    )?;
    page.gauges(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        stat.map(|stat| ([], stat.vsize)),
    )?;
    page.gauges(
        "process_threads",
        "Number of OS threads in the process.",
        stat.map(|stat| ([], stat.num_threads)),
    )?;
    let booted = stat.zip(procfs::boot_time_secs().ok());
    page.gauges(
        "process_start_time_seconds",
        "Start time of the process since unix epoch in seconds.",
        booted.map(|(stat, boot)| ([], boot as f64 + stat.starttime as f64 / ticks_per_second)),
    )?;
    page.gauges(
        "process_open_fds",
        "Number of open file descriptors.",
        process.and_then(|process| Some(([], process.fd_count().ok()?))),
    )?;
    let limit = process.and_then(|process| match process.limits().ok()?.max_open_files.soft_limit {
        LimitValue::Value(limit) => Some(([], limit)),
        LimitValue::Unlimited => None,
    });
    page.gauges("process_max_fds", "Maximum number of open file descriptors.", limit)
}
