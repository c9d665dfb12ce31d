//! Renders one long run over time.

use std::fmt::Write;

use super::plot::{BLUE, GREY, ORANGE, Panel, Series, XAxis, plot};
use super::{grouped, megabytes, millis, wrap};
use crate::compare::median;
use crate::long_run::{LongRun, Sample};

/// The table divides the run into this many parts. They agree once compaction has reached its steady state.
const PARTS: usize = 4;

/// Returns the plot and the text.
pub(super) fn render(run: &LongRun) -> (String, String) {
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
    (plot(&panels, 2), format!("{}\n{}", summary(run), table(run)))
}

fn summary(run: &LongRun) -> String {
    let (Some(first), Some(last)) = (run.samples.first(), run.samples.last()) else { return String::new() };
    let (report, storage) = (&run.report, last.storage);
    let data_bytes = u64::from(report.keys) * run.row_bytes;
    let per_limit = |bytes: u64| bytes as f64 / storage.memory_limit_bytes.max(1) as f64;
    let hits = storage.cache_hits.saturating_sub(first.storage.cache_hits);
    let lookups = hits + storage.cache_misses.saturating_sub(first.storage.cache_misses);
    let paragraph = format!(
        "Each node held {} MB of keys and values, {:.1} times its memory limit of {:.0} MB. {} clients sent \
         {}% gets and {}% puts, and overwrote {:.1} times the size of the data. They reached {} operations \
         per second with a p99 latency of {:.1} ms, and the longest time without an acknowledgement was \
         {:.0} ms. The block cache answered {:.0}% of the lookups, including those of index and filter \
         blocks. The kernel's page cache was not limited, so a miss need not have read the disk. The highest \
         resident memory of a node, including the prefill, was {:.0} MB, or {:.2} times the limit.",
        grouped(megabytes(data_bytes)),
        per_limit(data_bytes),
        megabytes(storage.memory_limit_bytes),
        report.clients,
        run.reads_percent,
        100 - run.reads_percent,
        run.put_bytes(report.ops) / data_bytes as f64,
        grouped(report.ops_per_s),
        millis(report.p99_us),
        report.longest_gap_ms,
        100.0 * hits as f64 / lookups.max(1) as f64,
        megabytes(run.peak_resident_bytes),
        per_limit(run.peak_resident_bytes),
    );
    wrap(&paragraph, "")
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
    let legend = "The p99 latency is that of each second, in milliseconds. Write amplification is everything \
                  that a node wrote to disk (its Raft log, flushes and compactions), divided by the size of \
                  the keys and values that were put. Memory is the highest resident memory of any node.";
    format!("{text}\n{}", wrap(legend, ""))
}
