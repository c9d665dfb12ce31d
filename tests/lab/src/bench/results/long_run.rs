//! Renders one long run over time.

use std::fmt::Write;

use super::plot::{BLUE, GREY, ORANGE, Panel, Series, XAxis, plot};
use super::{Rendered, grouped, megabytes, millis};
use crate::bench::compare::median;
use crate::bench::long_run::{LongRun, Sample};

/// The table divides the run into this many parts. They agree once compaction has reached its steady state.
const PARTS: usize = 4;

/// Returns the plot and the text.
pub(super) fn render(run: &LongRun) -> Rendered {
    let series = |name, colour, value: fn(&Sample) -> f64| {
        let points =
            run.samples.iter().enumerate().map(|(index, sample)| ((index + 1) as f64, value(sample)));
        Series { name, colour, points: points.collect() }
    };
    let panel = |title: &str, series| Panel {
        title: title.to_owned(),
        x_axis: XAxis::Linear("seconds"),
        is_logarithmic: false,
        series,
    };
    let so_far = |end: usize| Some((end as f64, run.write_amplification(&run.samples[..end])?));
    let amplification = (1..=run.samples.len()).filter_map(so_far).collect();
    let ssts = series("SSTs", BLUE, |sample| megabytes(sample.storage.sst_bytes));
    let pending =
        series("pending compaction", ORANGE, |sample| megabytes(sample.storage.pending_compaction_bytes));
    let memory = vec![
        series("resident", BLUE, |sample| megabytes(sample.resident_bytes)),
        series("limit", ORANGE, |sample| megabytes(sample.storage.memory_limit_bytes)),
        series("block cache", GREY, |sample| megabytes(sample.storage.block_cache_bytes)),
    ];
    let p99 = series("p99", BLUE, |sample| millis(sample.p99_us));
    let stalls = series("stalls", BLUE, |sample| sample.storage.write_stall_ms as f64 / 1e3);
    let panels = [
        panel("operations/s", vec![series("operations", BLUE, |sample| sample.ops as f64)]),
        Panel { is_logarithmic: true, ..panel("p99 latency of each second, ms", vec![p99]) },
        panel("write amplification so far", vec![Series { name: "", colour: BLUE, points: amplification }]),
        panel("memory of a node, MB", memory),
        panel("data of a node, MB", vec![ssts, pending]),
        panel("write stalls of a node so far, s", vec![stalls]),
    ];
    Rendered { text: table(run), svg: plot(&panels, 2) }
}

fn table(run: &LongRun) -> String {
    let mut text =
        "| seconds | ops/s | slowest second | median p99 | worst p99 | write amplification | memory |\n\
                    |---|---:|---:|---:|---:|---:|---:|\n"
            .to_owned();
    let length = run.samples.len().div_ceil(PARTS).max(1);
    for (index, part) in run.samples.chunks(length).enumerate() {
        let ops = || part.iter().map(|sample| sample.ops);
        let amplification = run.write_amplification(part);
        let _ = writeln!(
            text,
            "| {} to {} | {} | {} | {:.1} | {:.1} | {} | {:.0} MB |",
            index * length,
            index * length + part.len(),
            grouped(ops().sum::<u64>() as f64 / part.len() as f64),
            grouped(ops().min().unwrap_or(0) as f64),
            median(part.iter().map(|sample| millis(sample.p99_us)).collect()),
            millis(part.iter().map(|sample| sample.p99_us).max().unwrap_or(0)),
            amplification.map_or_else(|| "?".to_owned(), |factor| format!("{factor:.1}")),
            megabytes(part.iter().map(|sample| sample.resident_bytes).max().unwrap_or(0)),
        );
    }
    format!("{text}\nLatencies are in ms. Peak memory: {:.0} MB.\n", megabytes(run.peak_resident_bytes))
}
