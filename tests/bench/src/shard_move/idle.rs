//! How fast a shard moves while nobody else is at work.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::{MovePlan, ShardMover, TAG, mb_per_s};
use crate::error::BenchError;
use crate::fill::read_back;

/// Moves of a shard in a cluster without clients.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct IdleMoveReport {
    /// How many.
    pub moves: u32,
    /// How much was moved, together.
    pub bytes: u64,
    /// How fast, in millions of bytes a second: from the request until the old owner had deleted the shard.
    pub mb_per_s: f64,
    /// By how much the memory of any node grew at most, in MiB; none: they are not on this machine.
    pub memory_mib: Option<f64>,
    /// How many of the shard's rows were read back in the end. One that is wrong is an error.
    pub checks: u64,
}

/// Moves a shard to and fro, with the plan's peace before each move and without its writes; `log` is told what happens.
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
