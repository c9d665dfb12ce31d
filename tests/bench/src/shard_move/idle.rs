//! Measures the speed of shard moves in a cluster without client load.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::{MovePlan, ShardMover, TAG, mb_per_s};
use crate::error::BenchError;
use crate::fill::read_back;

/// The results of [`measure_idle_moves`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct IdleMoveReport {
    /// The number of moves.
    pub moves: u32,
    /// The total bytes moved.
    pub bytes: u64,
    /// The speed in MB/s (10^6 bytes), timed from each request until the source group had deleted the shard.
    pub mb_per_s: f64,
    /// The largest growth of any node's memory in MiB, or `None` if the nodes are not on this host.
    pub memory_mib: Option<f64>,
    /// The number of rows that were verified after the last move.
    pub checks: u64,
}

/// Moves a shard back and forth without client load, waiting `plan.cooldown` before each move. `log` receives
/// progress messages.
///
/// # Errors
/// Fails for the same reasons as [`measure_moves`](super::measure_moves).
pub async fn measure_idle_moves(plan: &MovePlan, log: &dyn Fn(&str)) -> Result<IdleMoveReport, BenchError> {
    let mover = ShardMover::prepare(plan, log).await?;
    let mut total_elapsed = Duration::ZERO;
    for number in 1..=plan.moves {
        tokio::time::sleep(plan.cooldown).await;
        let start = Instant::now();
        let (_, config) = mover.request_move().await?;
        mover.wait_settled(config).await?;
        let elapsed = start.elapsed();
        let (seconds, speed) = (elapsed.as_secs_f64(), mb_per_s(plan.shard_bytes, elapsed));
        log(&format!("move {number} of {}: settled after {seconds:.2} s, {speed:.0} MB/s", plan.moves));
        total_elapsed += elapsed;
    }
    let (bytes, memory_mib) = (plan.shard_bytes * u64::from(plan.moves), mover.memory_mib());
    let checks = read_back(&mover.client, TAG, plan.fill_spec()).await?;
    Ok(IdleMoveReport {
        moves: plan.moves,
        bytes,
        mb_per_s: mb_per_s(bytes, total_elapsed),
        memory_mib,
        checks,
    })
}
