//! Renders the results of clusters with different numbers of nodes.

use std::fmt::Write;

use super::comparison::colour;
use super::group_curve::relative_throughput;
use super::plot::{Panel, Series, XAxis, plot};
use super::{Rendered, grouped, millis};
use crate::bench::compare::ComparisonRow;
use crate::bench::scaling::ScalingResults;
use crate::bench::target::Target;

/// Returns a plot with one panel per workload, and the text.
pub(super) fn render(results: &ScalingResults) -> Rendered {
    let panels: Vec<_> = results.rows.iter().map(|row| panel(&results.nodes, row)).collect();
    Rendered { text: text(results), svg: plot(&panels, 3) }
}

fn panel(nodes: &[usize], row: &ComparisonRow) -> Panel {
    let series_of = |target: Target| {
        let clusters = nodes.iter().zip(&row.results).filter(|(_, report)| report.target == target);
        let points = clusters.map(|(count, report)| (*count as f64, report.ops_per_s)).collect();
        Series { name: target.name(), colour: colour(target), points }
    };
    Panel {
        title: format!("{}: operations/s", row.op),
        x_axis: XAxis::Linear("nodes"),
        is_logarithmic: false,
        series: Target::ALL.into_iter().map(series_of).filter(|series| !series.points.is_empty()).collect(),
    }
}

/// Returns the table. Throughput is the CPU that the nodes use divided by the CPU per operation, so the last
/// two columns show why a gain is above or below linear.
fn text(ScalingResults { nodes, rows }: &ScalingResults) -> String {
    let mut text =
        "| workload | target | nodes | ops/s | ratio | p99 ms | CPU us/op | cores per node |\n".to_owned();
    text.push_str("|---|---|---:|---:|---:|---:|---:|---:|\n");
    for row in rows {
        for ((count, report), ratio) in nodes.iter().zip(&row.results).zip(relative_throughput(row)) {
            let cpu = match report.server_cpu_us_per_op {
                Some(us) => format!("{us:.0} | {:.3}", us * report.ops_per_s / 1e6 / *count as f64),
                None => "? | ?".to_owned(),
            };
            let rate = grouped(report.ops_per_s);
            let p99 = millis(report.p99_us);
            let target = report.target;
            let _ = writeln!(
                text,
                "| {} | {target} | {count} | {rate} | {ratio:.2} | {p99:.0} | {cpu} |",
                row.op
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::compare::summarize;
    use crate::bench::plan::BenchPlan;
    use crate::bench::report::tests::report;

    #[test]
    fn table_has_the_gain_and_the_cpu_of_a_node() {
        let mut large = report(Target::Flotilla, 900.0);
        large.server_cpu_us_per_op = Some(1250.0);
        let row = summarize(&BenchPlan::default(), vec![vec![report(Target::Flotilla, 300.0), large]]);
        let table = text(&ScalingResults { nodes: vec![3, 9], rows: vec![row] });
        assert!(table.ends_with("| flotilla | 9 | 900 | 3.00 | 1 | 1250 | 0.125 |\n"), "{table}");
    }
}
