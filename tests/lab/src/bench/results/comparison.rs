//! Renders the results of several targets under the same workloads.

use super::plot::{BLUE, GREEN, GREY, ORANGE, Panel, Series, XAxis, plot};
use super::{Rendered, grouped, millis};
use crate::bench::compare::ComparisonRow;
use crate::bench::report::BenchReport;
use crate::bench::target::Target;

/// The title of a metric and a function that extracts it from a report.
type Metric = (&'static str, fn(&BenchReport) -> f64);

const METRICS: [Metric; 2] =
    [("operations/s", |report| report.ops_per_s), ("p99 latency, ms", |report| millis(report.p99_us))];

/// Returns a plot with one log-log panel per workload and metric, and the text. The plot omits the rows with
/// one connection per client, because they are not comparable with the others.
pub(super) fn by_clients(rows: &[ComparisonRow]) -> Rendered {
    let mut panels = Vec::new();
    for same_workload in rows.chunk_by(|a, b| workload(a) == workload(b)) {
        let shared = same_workload.iter().filter(|row| row.connections < row.clients || row.clients == 1);
        let points: Vec<_> = shared.map(|row| (row.clients as f64, row)).collect();
        panels.extend(METRICS.map(|(title, metric)| Panel {
            title: format!("{}: {title}", workload(&same_workload[0])),
            x_axis: XAxis::Logarithmic("clients"),
            is_logarithmic: true,
            series: series(&points, metric),
        }));
    }
    Rendered { text: text(rows), svg: plot(&panels, 2) }
}

/// Returns a plot with one bar per workload and target, and the text.
pub(super) fn by_workload(rows: &[ComparisonRow]) -> Rendered {
    let points: Vec<_> = rows.iter().enumerate().map(|(index, row)| (index as f64, row)).collect();
    let panels = METRICS.map(|(title, metric)| Panel {
        title: title.to_owned(),
        x_axis: XAxis::Categories(rows.iter().map(workload).collect()),
        is_logarithmic: false,
        series: series(&points, metric),
    });
    Rendered { text: text(rows), svg: plot(&panels, 1) }
}

fn workload(row: &ComparisonRow) -> String {
    match row.results.first().and_then(|report| report.scan_rows) {
        Some(rows) => format!("scan of {rows} rows"),
        None => row.op.to_string(),
    }
}

/// Returns one series per target. Each of `points` is a row and its position on the x axis.
fn series(points: &[(f64, &ComparisonRow)], metric: fn(&BenchReport) -> f64) -> Vec<Series> {
    let series_of = |target: Target| {
        let point = |(x, row): &(f64, &ComparisonRow)| {
            row.results.iter().find(|report| report.target == target).map(|report| (*x, metric(report)))
        };
        Series {
            name: target.name(),
            colour: colour(target),
            points: points.iter().filter_map(point).collect(),
        }
    };
    Target::ALL.into_iter().map(series_of).filter(|series| !series.points.is_empty()).collect()
}

/// Returns the colour that `target` has in all plots.
pub(super) fn colour(target: Target) -> &'static str {
    match target {
        Target::Flotilla => BLUE,
        Target::Gateway => GREEN,
        Target::Etcd => ORANGE,
        Target::Redis => GREY,
    }
}

fn text(rows: &[ComparisonRow]) -> String {
    let mut text = "| workload | clients | connections | target | ops/s | ".to_owned();
    text.push_str("mean ms | p50 ms | p99 ms | max ms | CPU us/op | ratio |\n");
    text.push_str("|---|---:|---:|---|---:|---:|---:|---:|---:|---:|---:|\n");
    for row in rows {
        text.extend(row.results.iter().map(|report| table_row(row, report)));
    }
    text
}

fn table_row(row: &ComparisonRow, report: &BenchReport) -> String {
    let BenchReport { clients, connections, target, .. } = report;
    let [p50, p99, max] = [report.p50_us, report.p99_us, report.max_us].map(millis);
    let mean = report.mean_us / 1e3;
    let servers = report.server_cpu_us_per_op.map_or_else(|| "?".to_owned(), |us| format!("{us:.0}"));
    let ratio = match row.ratios.iter().find(|ratio| ratio.peer == *target).map(|ratio| ratio.ops_per_s) {
        Some(ratio) if ratio < 1.0 => format!("**{ratio:.2}**"),
        Some(ratio) => format!("{ratio:.2}"),
        None => String::new(),
    };
    format!(
        "| {} | {clients} | {connections} | {target} | {} | {mean:.2} | {p50:.2} | {p99:.2} | {max:.2} | \
         {servers} + {:.0} | {ratio} |\n",
        workload(row),
        grouped(report.ops_per_s),
        report.client_cpu_us_per_op
    )
}
