//! Prints benchmark results as text.

use anyhow::Result;
use flotilla_cli::output;
use flotilla_cli::table::{format_bytes, render, table};

use crate::bench::compare::{ComparisonRow, Ratio};
use crate::bench::disk::FsyncLatency;
use crate::bench::host::HostInfo;
use crate::bench::report::BenchReport;

/// Prints a table with one line per target, followed by notes and the ratios between the targets.
pub fn row(row: &ComparisonRow) -> Result<()> {
    let headings = [
        "target",
        "op",
        ">clients",
        ">ops/s",
        ">p50 ms",
        ">p99 ms",
        ">p99.9 ms",
        ">max ms",
        ">gap ms",
        ">errors",
        ">cpu us/op",
    ];
    let mut table = table(headings);
    for report in &row.results {
        table.add_row(cells(report));
    }
    output::raw(&[render(&table).as_bytes()])?;
    row.results.iter().try_for_each(print_notes)?;
    row.ratios.iter().try_for_each(|ratio| output::line(format_ratio(ratio)))
}

fn cells(report: &BenchReport) -> [String; 11] {
    let ms = |us: u64| format!("{:.2}", us as f64 / 1e3);
    let servers = report.server_cpu_us_per_op.map_or_else(|| "?".to_owned(), |us| format!("{us:.0}"));
    [
        report.target.to_string(),
        report.scan_rows.map_or_else(|| report.op.to_string(), |rows| format!("scan of {rows} rows")),
        report.clients.to_string(),
        format!("{:.0}", report.ops_per_s),
        ms(report.p50_us),
        ms(report.p99_us),
        ms(report.p999_us),
        ms(report.max_us),
        format!("{:.1}", report.longest_gap_ms),
        report.errors.to_string(),
        format!("{servers} + {:.0}", report.client_cpu_us_per_op),
    ]
}

/// Prints the errors, overload warning, checks and resource usage of one run.
fn print_notes(report: &BenchReport) -> Result<()> {
    let target = report.target;
    if let Some(first) = &report.first_error {
        output::line(format_args!("{target}: {} operations failed; first error: {first}", report.errors))?;
    }
    if let Some(rate) = report.rate.filter(|_| report.unstarted as f64 > 0.01 * report.ops as f64) {
        let unstarted = report.unstarted;
        output::line(format_args!(
            "{target}: cannot sustain {rate} ops/s with {} clients: {unstarted} operations were never sent, \
             so latencies grow with the length of the run",
            report.clients
        ))?;
    }
    if report.checks == 0 {
        output::line(format_args!("{target}: no consistency checks ran"))?;
    }
    let memory = report.server_resident_bytes.map(|bytes| format!(", server memory {}", format_bytes(bytes)));
    let written = report
        .server_written_bytes_per_op
        .map(|bytes| format!(", {bytes:.0} bytes written to disk per operation"));
    output::line(format_args!(
        "{target}: {} checks passed{}{}; the last third of the run was {:.2} times as fast as the first",
        report.checks - report.violations.min(report.checks),
        memory.unwrap_or_default(),
        written.unwrap_or_default(),
        report.steadiness
    ))
}

/// Formats a ratio as one line.
pub fn format_ratio(ratio: &Ratio) -> String {
    let Ratio { target, peer, ops_per_s, p50, p99 } = ratio;
    format!("{target} / {peer}: throughput {ops_per_s:.2}x, p50 latency {p50:.2}x, p99 latency {p99:.2}x")
}

/// Prints the disk's fsync latency and a description of the host.
pub fn environment(disk: &FsyncLatency, host: &HostInfo) -> Result<()> {
    let FsyncLatency { fsync_p50_us, fsync_p99_us, file_system, .. } = disk;
    output::line(format_args!(
        "disk: {file_system}, fsync latency {fsync_p50_us} us (p50), {fsync_p99_us} us (p99)"
    ))?;
    output::line(format_args!("host: {}", host.describe()))
}
