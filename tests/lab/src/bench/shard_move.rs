//! What clients see while shards move.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use flotilla_bench::{BenchError, IdleMoveReport, MovePlan, MoveReport, measure_idle_moves, measure_moves};
use flotilla_cli::table::format_bytes;
use flotilla_cli::{GlobalArgs, Progress, duration, exit, output};
use serde_json::json;

use super::{format_memory, to_exit_error};

/// Writes that are so late without a move are not late because of one.
const OVERLOAD_P99_MS: f64 = 1000.0;

/// What `bench move` takes.
#[derive(Args, Debug)]
pub struct MoveArgs {
    /// How often the shard moves, to and fro between two groups
    #[arg(long, value_name = "N", default_value_t = 10)]
    moves: u32,
    /// How much the shard holds
    #[arg(long, value_name = "BYTES", default_value_t = 100_000_000)]
    shard_bytes: u64,
    /// Writes a second to the moving shard
    #[arg(long, value_name = "OPS/S", default_value_t = 2000.0)]
    rate: f64,
    /// On so many of its keys: the more, the more has a move to catch up with [default: as many as fill the shard, at least 1000]
    #[arg(long, value_name = "N")]
    keys: Option<u32>,
    /// Writes a second to all other shards together
    #[arg(long, value_name = "OPS/S", default_value_t = 2000.0)]
    other_rate: f64,
    /// Length of these writes, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    value_size: usize,
    /// How long after each move what clients see still counts as its doing; then as long as all that is measured without one. Also the rest before the first, and the writers' warm-up
    #[arg(long, default_value = "30s", value_parser = duration::parse)]
    baseline: Duration,
    /// The shard is filled from an earlier run with the same --shard-bytes
    #[arg(long)]
    prefilled: bool,
    /// Nobody writes: how fast the shard moves when it need not give way, with --peace before each move
    #[arg(long, conflicts_with_all = ["rate", "keys", "other_rate", "value_size"])]
    idle: bool,
}

/// `flotilla-lab bench move`.
pub async fn run(common: &GlobalArgs, args: MoveArgs) -> Result<()> {
    let plan = MovePlan {
        endpoints: common.endpoints.0.clone(),
        moves: args.moves,
        shard_bytes: args.shard_bytes,
        rate: args.rate,
        keys: args.keys,
        other_rate: args.other_rate,
        value_bytes: args.value_size,
        cooldown: args.baseline,
        filled: args.prefilled,
        run_id: rand::random(),
        connect_timeout: common.timeout,
    };
    if args.idle {
        let report =
            run_with_progress(async |on_progress| measure_idle_moves(&plan, on_progress).await).await?;
        return if common.json { output::json(&json!(report)) } else { show_idle(&report) };
    }
    let report = run_with_progress(async |on_progress| measure_moves(&plan, on_progress).await).await?;
    if common.json {
        output::json(&json!(report))?
    } else {
        show(&report)?
    }
    if report.violations > 0 {
        let (violations, checks, first) =
            (report.violations, report.checks, report.first_violations.join("; "));
        return Err(exit::failure(format!("{violations} of {checks} checks failed: {first}")));
    }
    Ok(())
}

/// Measures while telling how far it is, unless it is interrupted.
async fn run_with_progress<R>(
    measure: impl AsyncFnOnce(&dyn Fn(&str)) -> Result<R, BenchError>,
) -> Result<R> {
    let progress = Progress::spinner();
    let on_progress = |message: &str| match message.starts_with("move") {
        true => progress.println(message),
        false => progress.set_label(message),
    };
    tokio::select! {
        report = Box::pin(measure(&on_progress)) => report.map_err(to_exit_error),
        _ = tokio::signal::ctrl_c() => Err(exit::failure("stopped before the end: there is no figure")),
    }
}

fn show_speed(moves: u32, bytes: u64, mb_per_s: f64, memory_mib: Option<f64>) -> Result<()> {
    let (bytes, memory) = (format_bytes(bytes), format_memory(memory_mib));
    output::line(format_args!("{moves} moves, {bytes} together, {mb_per_s:.0} MB/s{memory}"))
}

fn show_idle(report: &IdleMoveReport) -> Result<()> {
    show_speed(report.moves, report.bytes, report.mb_per_s, report.memory_mib)?;
    output::line(format_args!("nobody wrote; {} checks held", report.checks))
}

fn show(report: &MoveReport) -> Result<()> {
    show_speed(report.moves, report.bytes, report.mb_per_s, report.memory_mib)?;
    if let Some(mib) = report.between_memory_mib {
        output::line(format_args!(
            "between moves: at most {mib:.0} MiB more, with what they left in caches"
        ))?;
    }
    output::line(format_args!(
        "moving shard: hand-over {:.1} ms (p50), {:.1} ms (worst); {:.0} writes a second while it moved",
        report.cutover_p50_ms, report.cutover_max_ms, report.moving_writes_per_s
    ))?;
    output::line(format_args!(
        "moving shard: longest gap {:.1} ms (p50), {:.1} ms (worst), {:.1} ms without moves; p99 {:.1} ms",
        report.pause_p50_ms, report.pause_max_ms, report.baseline_pause_max_ms, report.moving_p99_ms
    ))?;
    show_others(report)?;
    output::line(format_args!(
        "{} writes acknowledged, {} failed; {} checks held",
        report.writes,
        report.errors,
        report.checks - report.violations.min(report.checks)
    ))
}

fn show_others(report: &MoveReport) -> Result<()> {
    output::line(format_args!(
        "other shards: longest gap {:.1} ms (p50), {:.1} ms (worst); without moves {:.1} ms, {:.1} ms; longer in {} of {} moves",
        report.other_gap_p50_ms,
        report.other_gap_max_ms,
        report.baseline_gap_p50_ms,
        report.baseline_gap_max_ms,
        report.other_gap_longer_moves,
        report.moves
    ))?;
    output::line(format_args!(
        "other shards: longest gap of one group {:.1} ms (p50), {:.1} ms (worst); without moves {:.1} ms, {:.1} ms",
        report.group_gap_p50_ms,
        report.group_gap_max_ms,
        report.baseline_group_gap_p50_ms,
        report.baseline_group_gap_max_ms
    ))?;
    output::line(format_args!(
        "other shards: p99 {:.1} ms, {:.1} ms without moves; {} gaps over 15 ms, {} without moves",
        report.other_p99_ms, report.baseline_p99_ms, report.other_long_gaps, report.baseline_long_gaps
    ))?;
    if report.hiccups + report.baseline_hiccups > 0 {
        output::line(format_args!(
            "this machine held up a thread that only naps {} times, for up to {:.1} ms; without moves {} times, {:.1} ms: gaps include that",
            report.hiccups, report.hiccup_max_ms, report.baseline_hiccups, report.baseline_hiccup_max_ms
        ))?;
    }
    if report.baseline_p99_ms > OVERLOAD_P99_MS {
        output::line(
            "the writers cannot keep their schedule here even without moves: lower --rate and --other-rate",
        )?;
    }
    Ok(())
}
