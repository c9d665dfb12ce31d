//! The saved [`Results`] of a benchmark, and their tables and plots.
//!
//! Measuring and drawing are separate steps, so the plots of `wiki/Performance.md` can be drawn again from
//! the files beside them. That page explains the columns of the tables.

mod balancing;
mod comparison;
mod group_curve;
mod long_run;
mod plot;
mod scaling;

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::bench::balancing::Phase;
use crate::bench::compare::ComparisonRow;
use crate::bench::disk::FsyncLatency;
use crate::bench::group_curve::GroupCurve;
use crate::bench::host::HostInfo;
use crate::bench::long_run::LongRun;
use crate::bench::op::Op;
use crate::bench::report::BenchReport;
use crate::bench::scaling::ScalingResults;
use crate::bench::target::Target;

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
    /// Clusters with different numbers of nodes.
    Scaling(ScalingResults),
    /// An even placement of the hot shards, and then each uneven one.
    Balancing(Vec<Phase>),
    /// One long run.
    Large(Box<LongRun>),
}

/// The presentation of one benchmark's results.
pub struct Rendered {
    /// The table, in Markdown.
    pub text: String,
    /// The plot.
    pub svg: String,
}

impl Results {
    /// Returns the reports of all runs.
    pub fn runs(&self) -> Vec<BenchReport> {
        match &self.measurements {
            Measurements::Matrix(rows)
            | Measurements::Groups(GroupCurve { rows, .. })
            | Measurements::Scaling(ScalingResults { rows, .. }) => {
                rows.iter().flat_map(|row| row.runs.clone()).collect()
            }
            Measurements::Balancing(phases) => phases.iter().map(|phase| phase.report.clone()).collect(),
            Measurements::Large(run) => vec![run.report.clone()],
        }
    }

    /// Renders the results and their conditions. A matrix is a bar chart if it has only workloads of YCSB.
    pub fn render(&self) -> Rendered {
        let Rendered { text, svg } = match &self.measurements {
            Measurements::Matrix(rows) if rows.iter().all(|row| matches!(row.op, Op::Ycsb(_))) => {
                comparison::by_workload(rows)
            }
            Measurements::Matrix(rows) => comparison::by_clients(rows),
            Measurements::Groups(curve) => group_curve::render(curve),
            Measurements::Scaling(results) => scaling::render(results),
            Measurements::Balancing(phases) => balancing::render(phases),
            Measurements::Large(run) => long_run::render(run),
        };
        Rendered { text: format!("{text}\n{}", self.conditions()), svg }
    }

    fn conditions(&self) -> String {
        let runs = self.runs();
        let mut text = format!("- date: {}\n- host: {}\n", self.date, self.host.describe());
        for (when, disk) in ["before", "after"].iter().zip(&self.disks) {
            text +=
                &format!("- fsync {when}: {} us (p50), {} us (p99)\n", disk.fsync_p50_us, disk.fsync_p99_us);
        }
        let errors: u64 = runs.iter().map(|run| run.errors).sum();
        text += &format!("- {} runs of {} s, {errors} failed operations\n", runs.len(), self.run_seconds);
        text.extend(self.targets.iter().map(|(target, description)| format!("- {target}: {description}\n")));
        text
    }
}

/// Returns the current UTC date in the format `2026-11-20`.
pub fn today() -> String {
    let mut now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    now.truncate("2026-11-20".len());
    now
}

/// Rounds `number`, which must not be negative, and separates its thousands by commas.
pub fn grouped(number: f64) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_separated() {
        let numbers = [0.0, 999.4, 999.6, 123_456.0, 1_234_567.0];
        assert_eq!(numbers.map(grouped), ["0", "999", "1,000", "123,456", "1,234,567"]);
    }
}
