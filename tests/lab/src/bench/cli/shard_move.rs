//! `flotilla-lab bench move`: measures the speed of shard moves and their effect on clients.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use flotilla_cli::table::format_bytes;
use flotilla_cli::{GlobalArgs, Progress, duration, exit, output, units};
use serde_json::json;

use super::to_exit_error;
use crate::bench::shard_move::{MovePlan, MoveReport, measure_moves};

/// A baseline p99 latency above this means that the write rate overloads the cluster even without moves.
const OVERLOAD_P99_MS: f64 = 1000.0;

/// The flags of `bench move`.
#[derive(Args, Debug)]
pub struct MoveArgs {
    /// Number of times to move the shard back and forth between two groups
    #[arg(long, value_name = "N", default_value_t = 10)]
    moves: u32,
    /// Amount of data to prefill the shard with
    #[arg(long, value_name = "SIZE", default_value = "100MB", value_parser = units::parse_size::<u64>)]
    shard_bytes: u64,
    /// Writes per second to the moving shard
    #[arg(long, value_name = "OPS/S", default_value_t = 2000.0)]
    rate: f64,
    /// Total writes per second to all other shards
    #[arg(long, value_name = "OPS/S", default_value_t = 2000.0)]
    other_rate: f64,
    /// Time to keep measuring after each move has settled (finished in both groups). A baseline without a
    /// move follows, as long as the move plus this time. Also the wait after prefilling and the writers'
    /// warm-up
    #[arg(long, default_value = "30s", value_parser = duration::parse)]
    baseline: Duration,
    /// Skip prefilling, because an earlier run with the same --shard-bytes filled the shard
    #[arg(long)]
    prefilled: bool,
}

/// Runs `flotilla-lab bench move`.
pub async fn run(global: &GlobalArgs, args: MoveArgs) -> Result<()> {
    let plan = MovePlan {
        endpoints: global.endpoints.0.clone(),
        credentials: global.credentials.clone(),
        moves: args.moves,
        shard_bytes: args.shard_bytes,
        rate: args.rate,
        other_rate: args.other_rate,
        cooldown: args.baseline,
        prefilled: args.prefilled,
        run_id: rand::random(),
        connect_timeout: global.timeout,
    };
    let report = measure_with_spinner(&plan).await?;
    if global.json {
        output::json(&json!(report))?
    } else {
        show(&report)?
    }
    if report.violations > 0 {
        let violations = report.violations;
        let checks = report.checks;
        let first = report.first_violations.join("; ");
        return Err(exit::failure(format!("{violations} of {checks} checks failed: {first}")));
    }
    Ok(())
}

/// Runs the benchmark until it finishes or Ctrl-C is pressed. Messages that start with "move" are per-move
/// results and are printed permanently.
async fn measure_with_spinner(plan: &MovePlan) -> Result<MoveReport> {
    let progress = Progress::spinner();
    let on_progress = |message: &str| match message.starts_with("move") {
        true => progress.println(message),
        false => progress.set_label(message),
    };
    tokio::select! {
        report = Box::pin(measure_moves(plan, &on_progress)) => report.map_err(to_exit_error),
        _ = tokio::signal::ctrl_c() => Err(exit::failure("interrupted: no results")),
    }
}

fn show(report: &MoveReport) -> Result<()> {
    let bytes = format_bytes(report.bytes);
    output::line(format_args!("{} moves, {bytes} in total, {:.0} MB/s", report.moves, report.mb_per_s))?;
    output::line(format_args!(
        "moving shard: handoff {:.1} ms (p50), {:.1} ms (worst); {:.0} writes/s while moving",
        report.cutover_p50_ms, report.cutover_max_ms, report.moving_writes_per_s
    ))?;
    output::line(format_args!(
        "moving shard: longest gap {:.1} ms (p50), {:.1} ms (worst), {:.1} ms without moves; p99 {:.1} ms",
        report.pause_p50_ms, report.pause_max_ms, report.baseline_pause_max_ms, report.moving_p99_ms
    ))?;
    show_others(report)?;
    output::line(format_args!(
        "{} writes acknowledged, {} failed; {} checks passed",
        report.writes,
        report.errors,
        report.checks - report.violations.min(report.checks)
    ))
}

fn show_others(report: &MoveReport) -> Result<()> {
    output::line(format_args!(
        "other shards: longest gap {:.1} ms (p50), {:.1} ms (worst); without moves {:.1} ms, {:.1} ms; \
         above the baseline in {} of {} moves",
        report.other_gap_p50_ms,
        report.other_gap_max_ms,
        report.baseline_gap_p50_ms,
        report.baseline_gap_max_ms,
        report.other_gap_longer_moves,
        report.moves
    ))?;
    output::line(format_args!(
        "other shards: p99 {:.1} ms, {:.1} ms without moves",
        report.other_p99_ms, report.baseline_p99_ms
    ))?;
    if report.baseline_p99_ms > OVERLOAD_P99_MS {
        output::line(
            "the cluster cannot sustain the write rate even without moves: lower --rate and --other-rate",
        )?;
    }
    Ok(())
}
