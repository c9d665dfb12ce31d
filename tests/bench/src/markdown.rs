//! Renders benchmark results as the generated section of `wiki/Performance.md`.

use std::fmt::Write;
use std::time::SystemTime;

use crate::compare::ComparisonRow;
use crate::disk::FsyncLatency;
use crate::host::HostInfo;
use crate::report::BenchReport;
use crate::target::Target;

/// The first line of the generated section. Text outside the markers is handwritten and is preserved.
const BEGIN_MARKER: &str = "<!-- measured: begin (flotilla-lab bench matrix writes from here on) -->";
const END_MARKER: &str = "<!-- measured: end -->";
/// The width at which paragraphs and list items are wrapped. Table rows are not wrapped.
const LINE_COLUMNS_MAX: usize = 120;

/// The content of the generated section.
#[derive(Clone, Debug)]
pub struct ResultsPage {
    /// The date of the measurement, from [`today`].
    pub date: String,
    /// The host on which the benchmark ran.
    pub host: HostInfo,
    /// The fsync latency before and after the runs.
    pub disks: [FsyncLatency; 2],
    /// Sentences that describe the number, length and workload of the runs.
    pub runs_description: String,
    /// A description of each target's version and configuration.
    pub targets: Vec<(Target, String)>,
    /// The results.
    pub rows: Vec<ComparisonRow>,
}

impl ResultsPage {
    /// Renders the section. `plot_path` is the path of the SVG plot, relative to the page.
    pub fn to_markdown(&self, plot_path: &str) -> String {
        let mut text = wrap(&format!("Measured on {}. Host: {}.", self.date, self.host.describe()), "");
        let [before, after] = &self.disks;
        let setup = format!(
            "The fsync latency of the disk ({}) was {} us (p50) and {} us (p99) before the runs, and {} us \
             and {} us after them. {}",
            before.file_system,
            before.fsync_p50_us,
            before.fsync_p99_us,
            after.fsync_p50_us,
            after.fsync_p99_us,
            self.runs_description
        );
        let _ = writeln!(text, "\n{}", wrap(&setup, ""));
        for (target, description) in &self.targets {
            text.push_str(&wrap(&format!("* {target}: {description}"), "  "));
        }
        let legend = format!(
            "Latencies (p50, p99, max) are in milliseconds. CPU is the CPU time per operation in \
             microseconds: all servers + the load generator. The ratio is Flotilla's throughput divided by \
             that of the row's target (the median over the rounds), so above 1 Flotilla is faster. Across \
             all runs, {} operations failed, and {} of {} consistency checks found a violation.",
            self.sum(|report| report.errors),
            self.sum(|report| report.violations),
            self.sum(|report| report.checks),
        );
        let _ = writeln!(text, "\n{}\n{}", table(&self.rows), wrap(&legend, ""));
        let _ = writeln!(text, "![Throughput and p99 latency by number of clients]({plot_path})");
        text
    }

    fn sum(&self, metric: fn(&BenchReport) -> u64) -> u64 {
        self.rows.iter().flat_map(|row| &row.runs).map(metric).sum()
    }
}

/// Returns the current UTC date in the format `2026-11-20`.
pub fn today() -> String {
    let mut now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    now.truncate("2026-11-20".len());
    now
}

/// Wraps `paragraph` at [`LINE_COLUMNS_MAX`], starting each continuation line with `indent`. The result ends
/// with a newline.
fn wrap(paragraph: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < LINE_COLUMNS_MAX => line.extend([" ", word]),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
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
        "| {op} | {clients} | {connections} | {target} | {ops_per_s:.0} | {p50} | {p99} | {max} | \
         {cpu} | {ratio} |\n"
    )
}

/// Returns `page` with the text between its markers replaced by `section`, or `None` if a marker is missing.
pub fn replace_results_section(page: &str, section: &str) -> Option<String> {
    let (head, rest) = page.split_once(BEGIN_MARKER)?;
    let (_, tail) = rest.split_once(END_MARKER)?;
    Some(format!("{head}{BEGIN_MARKER}\n\n{section}\n{END_MARKER}{tail}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_items_wrap_without_losing_words() {
        let item = format!("* etcd:{}", " word".repeat(60));
        let wrapped = wrap(&item, "  ");
        assert!(wrapped.lines().all(|line| line.len() <= LINE_COLUMNS_MAX), "{wrapped}");
        assert_eq!(wrapped.replace("\n  ", " "), format!("{item}\n"));
    }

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
