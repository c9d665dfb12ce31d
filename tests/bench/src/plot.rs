//! Plots throughput and latency against the number of clients, as SVG.

use std::fmt::Write;

use crate::compare::ComparisonRow;
use crate::op::Op;
use crate::report::BenchReport;
use crate::target::Target;

/// The width and height of a panel, including its labels. `PLOT_SIZE` is the plot area inside it.
const PANEL_SIZE: (f64, f64) = (430.0, 300.0);
const PLOT_SIZE: (f64, f64) = (330.0, 210.0);
const MARGIN: (f64, f64) = (70.0, 40.0);

/// The title of a metric and a function that extracts it from a report.
type Metric = (&'static str, fn(&BenchReport) -> f64);

const METRICS: [Metric; 2] =
    [("operations/s", |report| report.ops_per_s), ("p99, ms", |report| report.p99_us as f64 / 1e3)];

/// Returns an SVG image with one log-log panel per operation and metric, and one line per target.
pub fn plot(rows: &[ComparisonRow]) -> String {
    let ops: Vec<Op> = Op::ALL.into_iter().filter(|op| rows.iter().any(|row| row.op == *op)).collect();
    let (width, height) = (PANEL_SIZE.0 * ops.len() as f64, PANEL_SIZE.1 * METRICS.len() as f64 + 30.0);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" \
         font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );
    for (column, op) in ops.iter().enumerate() {
        for (line, metric) in METRICS.iter().enumerate() {
            let origin = (PANEL_SIZE.0 * column as f64, PANEL_SIZE.1 * line as f64);
            svg.push_str(&panel(rows, *op, *metric, origin));
        }
    }
    svg.push_str(&legend(rows, height - 12.0));
    svg.push_str("</svg>\n");
    svg
}

/// A target and its points, as (client count, metric value).
type Series = (Target, Vec<(f64, f64)>);

/// Returns one series per target. Cells with one connection per client are omitted because they are not
/// comparable with the others.
fn series(rows: &[ComparisonRow], op: Op, metric: fn(&BenchReport) -> f64) -> Vec<Series> {
    let has_dedicated_connections =
        |report: &BenchReport| report.connections == report.clients && report.clients > 1;
    let reports = rows.iter().filter(|row| row.op == op).flat_map(|row| &row.results);
    let reports: Vec<&BenchReport> = reports.filter(|report| !has_dedicated_connections(report)).collect();
    let series_of = |target: Target| {
        let points = reports.iter().filter(|report| report.target == target);
        (target, points.map(|report| (report.clients as f64, metric(report))).collect())
    };
    Target::ALL.into_iter().map(series_of).filter(|(_, points): &Series| !points.is_empty()).collect()
}

fn panel(rows: &[ComparisonRow], op: Op, (title, metric): Metric, (left, top): (f64, f64)) -> String {
    let all = series(rows, op, metric);
    let points = || all.iter().flat_map(|(_, points)| points.iter().copied());
    let x_axis = LogAxis::covering(points().map(|point| point.0), 2.0, PLOT_SIZE.0);
    let y_axis = LogAxis::covering(points().map(|point| point.1), 10.0, PLOT_SIZE.1);
    let mut svg = format!("<g transform=\"translate({:.0},{:.0})\">\n", left + MARGIN.0, top + MARGIN.1);
    let _ = writeln!(svg, "<text y=\"-14\" font-weight=\"bold\">{op}: {title}</text>");
    let clients = points().map(|point| point.0).collect::<Vec<_>>();
    svg.push_str(&grid(&x_axis, &y_axis, &clients));
    for (target, points) in &all {
        let to_pixels = |(x, y): &(f64, f64)| (x_axis.position(*x), PLOT_SIZE.1 - y_axis.position(*y));
        svg.push_str(&curve(*target, &points.iter().map(to_pixels).collect::<Vec<_>>()));
    }
    svg.push_str("</g>\n");
    svg
}

/// A logarithmic axis.
struct LogAxis {
    low: f64,
    high: f64,
    length: f64,
    base: f64,
}

impl LogAxis {
    /// Returns the smallest axis that covers the positive `values` and starts and ends at powers of `base`.
    fn covering(values: impl Iterator<Item = f64>, base: f64, length: f64) -> Self {
        let positive = values.filter(|value| *value > 0.0);
        let (low, high) =
            positive.fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)));
        if low > high {
            return Self { low: 0.0, high: 1.0, length, base };
        }
        let low = (low.ln() / base.ln() + 1e-9).floor();
        let high = (high.ln() / base.ln() - 1e-9).ceil().max(low + 1.0);
        Self { low, high, length, base }
    }

    fn position(&self, value: f64) -> f64 {
        let power = value.max(f64::MIN_POSITIVE).ln() / self.base.ln();
        (power - self.low) / (self.high - self.low) * self.length
    }

    fn ticks(&self) -> Vec<f64> {
        let count = (self.high - self.low).round() as i32;
        (0..=count).map(|step| self.base.powf(self.low + f64::from(step))).collect()
    }
}

fn grid(x_axis: &LogAxis, y_axis: &LogAxis, clients: &[f64]) -> String {
    let mut svg = String::new();
    let (width, height) = PLOT_SIZE;
    for value in y_axis.ticks() {
        let y = height - y_axis.position(value);
        let _ = writeln!(svg, "<line x2=\"{width}\" y1=\"{y:.1}\" y2=\"{y:.1}\" stroke=\"#ddd\"/>");
        let label = if value >= 1.0 { format!("{value:.0}") } else { format!("{value}") };
        let _ = writeln!(svg, "<text x=\"-6\" y=\"{:.1}\" text-anchor=\"end\">{label}</text>", y + 4.0);
    }
    let mut clients = clients.to_vec();
    clients.sort_by(f64::total_cmp);
    clients.dedup();
    for value in clients {
        let x = x_axis.position(value);
        let _ = writeln!(svg, "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y2=\"{height}\" stroke=\"#eee\"/>");
        let _ = writeln!(
            svg,
            "<text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{value}</text>",
            height + 16.0
        );
    }
    let _ =
        writeln!(svg, "<text x=\"{width}\" y=\"{:.1}\" text-anchor=\"end\">clients</text>", height + 32.0);
    svg
}

fn curve(target: Target, points: &[(f64, f64)]) -> String {
    let colour = colour(target);
    let path: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let mut svg = format!(
        "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>\n",
        path.join(" ")
    );
    for (x, y) in points {
        let _ = writeln!(svg, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.5\" fill=\"{colour}\"/>");
    }
    svg
}

fn legend(rows: &[ComparisonRow], y: f64) -> String {
    let has_results =
        |target: &Target| rows.iter().flat_map(|row| &row.results).any(|report| report.target == *target);
    let mut svg = String::new();
    for (index, target) in Target::ALL.into_iter().filter(has_results).enumerate() {
        let x = MARGIN.0 + 120.0 * index as f64;
        let _ =
            writeln!(svg, "<circle cx=\"{x}\" cy=\"{:.1}\" r=\"5\" fill=\"{}\"/>", y - 4.0, colour(target));
        let _ = writeln!(svg, "<text x=\"{}\" y=\"{y:.1}\">{target}</text>", x + 12.0);
    }
    svg
}

/// Returns the target's line colour, from a palette that is safe for colour-blind readers.
fn colour(target: Target) -> &'static str {
    match target {
        Target::Flotilla => "#0072b2",
        Target::Etcd => "#d55e00",
        Target::Gateway => "#009e73",
        Target::Redis => "#999999",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_covers_its_values() {
        let axis = LogAxis::covering([700.0, 90_000.0].into_iter(), 10.0, 200.0);
        assert_eq!(
            axis.ticks().iter().map(|power| power.round()).collect::<Vec<_>>(),
            [100.0, 1e3, 1e4, 1e5]
        );
        assert!(axis.position(100.0).abs() < 1e-6 && (axis.position(1e5) - 200.0).abs() < 1e-6);
        let exact = LogAxis::covering([1.0, 256.0].into_iter(), 2.0, 8.0);
        assert!((exact.position(16.0) - 4.0).abs() < 1e-6);
        assert_eq!(LogAxis::covering([].into_iter(), 10.0, 1.0).ticks().len(), 2);
    }

    #[test]
    fn plot_has_one_line_per_target() {
        let report_of = |clients, target, ops_per_s| BenchReport {
            clients,
            op: Op::Put,
            ..crate::report::tests::report(target, ops_per_s)
        };
        let row = |clients: usize| ComparisonRow {
            op: Op::Put,
            clients,
            connections: 1,
            results: vec![
                report_of(clients, Target::Flotilla, 2000.0),
                report_of(clients, Target::Etcd, 1000.0),
            ],
            ratios: Vec::new(),
            runs: Vec::new(),
        };
        let svg = plot(&[row(1), row(16)]);
        assert_eq!(svg.matches("<polyline").count(), 4);
        assert_eq!(svg.matches("<g ").count(), svg.matches("</g>").count());
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}
