//! Renders saved results as the generated sections of `wiki/Performance.md`, each with one plot.
//!
//! Measuring and rendering are separate steps, so a page can be redrawn from the saved [`Results`]. Each
//! section has its own pair of markers. Text outside the markers is handwritten and is preserved.

mod comparison;
mod group_curve;
mod long_run;
mod plot;
mod transactions;

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::compare::ComparisonRow;
use crate::disk::FsyncLatency;
use crate::group_curve::GroupCurve;
use crate::host::HostInfo;
use crate::long_run::LongRun;
use crate::op::Op;
use crate::report::BenchReport;
use crate::target::Target;
use crate::transactions::TxnResults;

/// The directory of the plots, relative to the page.
pub const PLOT_DIR: &str = "performance";
const END_MARKER: &str = "<!-- measured: end -->";
/// The width at which paragraphs and list items are wrapped. Table rows are not wrapped.
const LINE_COLUMNS_MAX: usize = 120;

/// Everything that one benchmark measured, and the conditions under which it ran.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Results {
    /// The date of the measurement, from [`today`].
    pub date: String,
    /// The host on which the benchmark ran.
    pub host: HostInfo,
    /// The fsync latency before and after the runs.
    pub disks: [FsyncLatency; 2],
    /// The length of each run's measurement.
    pub run_seconds: f64,
    /// The length of each run's warm-up.
    pub warm_up_seconds: f64,
    /// A description of each target's version and configuration.
    pub targets: Vec<(Target, String)>,
    /// The results.
    pub measurements: Measurements,
}

/// The results of one kind of benchmark.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Measurements {
    /// Several targets under the same workloads.
    Matrix(Vec<ComparisonRow>),
    /// Clusters with different numbers of groups.
    Groups(GroupCurve),
    /// One long run.
    Large(Box<LongRun>),
    /// Transactions and watchers.
    Transactions(TxnResults),
}

/// A generated section of the page.
#[derive(Clone, Debug)]
pub struct Section {
    /// The name in the section's marker, which is also the name of its plot.
    pub name: &'static str,
    /// The text.
    pub markdown: String,
    /// The plot.
    pub svg: String,
}

impl Results {
    /// Returns the reports of all runs.
    pub fn runs(&self) -> Vec<BenchReport> {
        match &self.measurements {
            Measurements::Matrix(rows) | Measurements::Groups(GroupCurve { rows, .. }) => {
                rows.iter().flat_map(|row| row.runs.clone()).collect()
            }
            Measurements::Large(run) => vec![run.report.clone()],
            Measurements::Transactions(TxnResults { rows, watch_rounds, .. }) => {
                let puts = watch_rounds.iter().flat_map(|round| [&round.unwatched, &round.watched]);
                rows.iter().flat_map(|row| &row.runs).chain(puts).cloned().collect()
            }
        }
    }

    /// Renders the results. A matrix is the section `ycsb` if it has only workloads of YCSB.
    pub fn to_section(&self) -> Section {
        let (name, title, (svg, body)) = match &self.measurements {
            Measurements::Matrix(rows) if rows.iter().all(|row| matches!(row.op, Op::Ycsb(_))) => {
                ("ycsb", "Throughput and p99 latency by workload", comparison::by_workload(rows))
            }
            Measurements::Matrix(rows) => (
                "comparison",
                "Throughput and p99 latency by number of clients",
                comparison::by_clients(rows),
            ),
            Measurements::Groups(curve) => {
                ("groups", "Throughput and idle cost by number of groups", group_curve::render(curve))
            }
            Measurements::Large(run) => {
                ("large", "Throughput, latency, storage and memory over time", long_run::render(run))
            }
            Measurements::Transactions(results) => {
                ("transactions", "Throughput and p99 latency of transactions", transactions::render(results))
            }
        };
        let markdown = format!("![{title}]({PLOT_DIR}/{name}.svg)\n\n{body}\n{}", self.conditions());
        Section { name, markdown, svg }
    }

    fn conditions(&self) -> String {
        let (runs, [before, after]) = (self.runs(), &self.disks);
        let sum = |metric: fn(&BenchReport) -> u64| grouped(runs.iter().map(metric).sum::<u64>() as f64);
        let data = runs.first().map_or_else(String::new, |run| {
            let BenchReport { keys, distribution, value_bytes, .. } = run;
            let (keys, value_bytes) = (grouped(f64::from(*keys)), grouped(*value_bytes as f64));
            format!("There were {keys} keys ({distribution}) with values of {value_bytes} bytes.")
        });
        let paragraph = format!(
            "Measured on {}. Host: {}. The fsync latency of the disk ({}) was {} us (p50) and {} us (p99) \
             before the runs, and {} us and {} us after them. Each run was measured for {} s after a warm-up \
             of {} s. {data} In all, {} operations failed, and {} of {} checks found a violation.",
            self.date,
            self.host.describe(),
            before.file_system,
            before.fsync_p50_us,
            before.fsync_p99_us,
            after.fsync_p50_us,
            after.fsync_p99_us,
            self.run_seconds,
            self.warm_up_seconds,
            sum(|run| run.errors),
            sum(|run| run.violations),
            sum(|run| run.checks),
        );
        let targets = self.targets.iter().map(|(target, text)| wrap(&format!("- {target}: {text}"), "  "));
        let separator = if self.targets.is_empty() { "" } else { "\n" };
        format!("{}{separator}{}", wrap(&paragraph, ""), targets.collect::<String>())
    }
}

impl Section {
    /// Returns the line with which this section begins.
    pub fn begin_marker(&self) -> String {
        format!("<!-- measured: {} (flotilla-lab bench page writes from here on) -->", self.name)
    }

    /// Returns `page` with this section's text replaced, or `None` if one of its markers is missing.
    pub fn replace_in(&self, page: &str) -> Option<String> {
        let begin_marker = self.begin_marker();
        let (head, rest) = page.split_once(&begin_marker)?;
        let (old, tail) = rest.split_once(END_MARKER)?;
        // Without this check, a missing end marker would delete the text up to the end of the next section.
        (!old.contains("<!-- measured:"))
            .then(|| format!("{head}{begin_marker}\n\n{}\n{END_MARKER}{tail}", self.markdown))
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

/// Rounds `number`, which must not be negative, and separates its thousands by commas.
fn grouped(number: f64) -> String {
    let mut text = format!("{number:.0}");
    for position in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(position, ',');
    }
    text
}

fn millis(micros: u64) -> f64 {
    micros as f64 / 1e3
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Says how the runs of `rows` were repeated.
fn describe_rounds(rows: &[ComparisonRow]) -> String {
    match rows.first().map_or(1, |row| row.runs.len() / row.results.len().max(1)) {
        0 | 1 => "Each result is from a single run.".to_owned(),
        rounds => format!(
            "The clusters took turns for {rounds} rounds. Each result is the run with the median throughput, \
             and each ratio is the median of the rounds' ratios."
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_items_wrap_without_losing_words() {
        let item = format!("- etcd:{}", " word".repeat(60));
        let wrapped = wrap(&item, "  ");
        assert!(wrapped.lines().all(|line| line.len() <= LINE_COLUMNS_MAX), "{wrapped}");
        assert_eq!(wrapped.replace("\n  ", " "), format!("{item}\n"));
    }

    #[test]
    fn thousands_are_separated() {
        let numbers = [0.0, 999.4, 999.6, 123_456.0, 1_234_567.0];
        assert_eq!(numbers.map(grouped), ["0", "999", "1,000", "123,456", "1,234,567"]);
    }

    #[test]
    fn section_replaces_only_the_text_between_its_own_markers() {
        let section = |name| Section { name, markdown: "new\n".to_owned(), svg: String::new() };
        let (first, second) = (section("first").begin_marker(), section("second").begin_marker());
        let page = |text| format!("Words.\n{first}\n\n{text}\n\n{END_MARKER}\n{second}\nold\n{END_MARKER}\n");
        assert_eq!(section("first").replace_in(&page("old")), Some(page("new")));
        assert_eq!(section("third").replace_in(&page("old")), None);
        assert_eq!(section("first").replace_in(&page("old").replacen(END_MARKER, "", 1)), None);
    }
}
