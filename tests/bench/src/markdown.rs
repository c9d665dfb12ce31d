//! What was measured, as a part of a page of the book.

use std::fmt::Write;

use crate::compare::ComparisonRow;
use crate::disk::FsyncLatency;
use crate::host::HostInfo;
use crate::report::BenchReport;
use crate::target::Target;

/// Between these lines of a page stands what was measured; the rest is people's.
const BEGIN_MARKER: &str = "<!-- measured: begin (flotilla-lab bench matrix writes from here on) -->";
const END_MARKER: &str = "<!-- measured: end -->";

/// Everything that a page tells.
#[derive(Clone, Debug)]
pub struct ResultsPage {
    /// The day, as `2026-11-20`.
    pub date: String,
    /// What it was measured on.
    pub host: HostInfo,
    /// The disk before and after.
    pub disks: [FsyncLatency; 2],
    /// For how long each run was measured, and how often.
    pub runs_description: String,
    /// What each target is, in words.
    pub targets: Vec<(Target, String)>,
    /// What was measured.
    pub rows: Vec<ComparisonRow>,
}

impl ResultsPage {
    /// As Markdown; `plot_path` is the path of the plot, from the page.
    pub fn to_markdown(&self, plot_path: &str) -> String {
        let mut text = format!("Measured on {}: {}.\n\n", self.date, self.host.describe());
        let [before, after] = &self.disks;
        let _ = writeln!(
            text,
            "The disk ({}) made a small append durable in {} us (p50) and {} us (p99) before the runs, in {} us and {} us \
             after them. {}",
            before.file_system,
            before.fsync_p50_us,
            before.fsync_p99_us,
            after.fsync_p50_us,
            after.fsync_p99_us,
            self.runs_description
        );
        text.push('\n');
        for (target, description) in &self.targets {
            let _ = writeln!(text, "* {target}: {description}");
        }
        text.push('\n');
        text.push_str(&table(&self.rows));
        let _ = write!(
            text,
            "\nLatencies are in milliseconds. A ratio is Flotilla's throughput by the peer's, the middle one of the rounds. CPU is \
             processor time of all servers for one operation, in microseconds, and then of the client. Errors: {}. Checks of \
             acknowledged writes and of reads: {}, of which {} failed.\n\n![throughput and latency]({plot_path})\n",
            self.sum(|report| report.errors),
            self.sum(|report| report.checks),
            self.sum(|report| report.violations),
        );
        text
    }

    fn sum(&self, metric: fn(&BenchReport) -> u64) -> u64 {
        self.rows.iter().flat_map(|row| &row.runs).map(metric).sum()
    }
}

fn table(rows: &[ComparisonRow]) -> String {
    let mut text =
        "| op | clients | connections | target | ops/s | p50 | p99 | max | CPU | ratio |\n".to_owned();
    text.push_str("|---|---:|---:|---|---:|---:|---:|---:|---:|---:|\n");
    for row in rows {
        for report in &row.results {
            let ratio = row.ratios.iter().find(|ratio| ratio.peer == report.target);
            let ratio = ratio.map(|ratio| format!("{:.2}", ratio.ops_per_s)).unwrap_or_default();
            text.push_str(&table_row(report, &ratio));
        }
    }
    text
}

fn table_row(report: &BenchReport, ratio: &str) -> String {
    let BenchReport { op, clients, connections, target, ops_per_s, .. } = report;
    let ms = |us: u64| format!("{:.2}", us as f64 / 1e3);
    let (p50, p99, max) = (ms(report.p50_us), ms(report.p99_us), ms(report.max_us));
    let servers = report.server_cpu_us_per_op.map_or_else(|| "?".to_owned(), |us| format!("{us:.0}"));
    let cpu = format!("{servers} + {:.0}", report.client_cpu_us_per_op);
    format!(
        "| {op} | {clients} | {connections} | {target} | {ops_per_s:.0} | {p50} | {p99} | {max} | {cpu} | {ratio} |\n"
    )
}

/// The page with this part in the place of what was measured before; none: the page has no such place.
pub fn replace_results_section(page: &str, section: &str) -> Option<String> {
    let (head, rest) = page.split_once(BEGIN_MARKER)?;
    let (_, tail) = rest.split_once(END_MARKER)?;
    Some(format!("{head}{BEGIN_MARKER}\n\n{section}\n{END_MARKER}{tail}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_results_section_is_replaced() {
        let page = format!("# Performance\n\nWords.\n\n{BEGIN_MARKER}\nold\n{END_MARKER}\n\nMore words.\n");
        let new = replace_results_section(&page, "new\n").unwrap();
        assert!(new.starts_with("# Performance\n\nWords.\n") && new.ends_with("\nMore words.\n"), "{new}");
        assert!(new.contains("new") && !new.contains("old"), "{new}");
        assert_eq!(replace_results_section(&new, "new\n").unwrap(), new);
        assert_eq!(replace_results_section("# Another page\n", "new"), None);
    }
}
