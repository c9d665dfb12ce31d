//! Renders the results of clusters with different numbers of groups.

use std::fmt::Write;

use super::plot::{BLUE, GREEN, ORANGE, Panel, Series, XAxis, plot};
use super::{Rendered, grouped, megabytes, millis};
use crate::bench::compare::ComparisonRow;
use crate::bench::group_curve::GroupCurve;

/// Returns the plot and the text.
pub(super) fn render(curve: &GroupCurve) -> Rendered {
    let GroupCurve { idle, rows, .. } = curve;
    let series = |name, colour, values: Vec<f64>| {
        let points = idle.iter().map(|cost| f64::from(cost.groups)).zip(values).collect();
        Series { name, colour, points }
    };
    let by_op = |values: fn(&ComparisonRow) -> Vec<f64>| -> Vec<Series> {
        rows.iter()
            .zip([BLUE, ORANGE])
            .map(|(row, colour)| series(row.op.name(), colour, values(row)))
            .collect()
    };
    let panel = |title: &str, series| Panel {
        title: title.to_owned(),
        x_axis: XAxis::Logarithmic("groups"),
        is_logarithmic: false,
        series,
    };
    let memory = series("memory", BLUE, idle.iter().map(|cost| megabytes(cost.resident_bytes)).collect());
    let disk = series("disk", GREEN, idle.iter().map(|cost| megabytes(cost.disk_bytes)).collect());
    let cpu = series("CPU", BLUE, idle.iter().map(|cost| cost.cpu_percent).collect());
    let panels = [
        panel("operations/s", by_op(|row| row.results.iter().map(|report| report.ops_per_s).collect())),
        panel("throughput relative to the first cluster", by_op(relative_throughput)),
        panel("idle CPU of all nodes, % of a core", vec![cpu]),
        panel("size of an empty node, MB", vec![memory, disk]),
    ];
    Rendered { text: text(curve), svg: plot(&panels, 2) }
}

/// Returns each cluster's throughput divided by that of the first.
pub(super) fn relative_throughput(row: &ComparisonRow) -> Vec<f64> {
    std::iter::once(1.0).chain(row.ratios.iter().map(|ratio| 1.0 / ratio.ops_per_s)).collect()
}

fn text(GroupCurve { idle, rows, .. }: &GroupCurve) -> String {
    let headings: String = rows.iter().map(|row| format!(" {}s/s | ratio | p99 ms |", row.op)).collect();
    let mut text = format!("| groups | shards |{headings} idle CPU | memory | disk |\n");
    let _ = writeln!(text, "|{}", "---:|".repeat(5 + 3 * rows.len()));
    for (index, cost) in idle.iter().enumerate() {
        let _ = write!(text, "| {} | {} |", cost.groups, cost.shards);
        for row in rows {
            let Some((report, ratio)) = row.results.iter().zip(relative_throughput(row)).nth(index) else {
                continue;
            };
            let _ =
                write!(text, " {} | {ratio:.2} | {:.1} |", grouped(report.ops_per_s), millis(report.p99_us));
        }
        let memory = megabytes(cost.resident_bytes);
        let disk = megabytes(cost.disk_bytes);
        let _ = writeln!(text, " {:.1}% | {memory:.0} MB | {disk:.0} MB |", cost.cpu_percent);
    }
    text
}
