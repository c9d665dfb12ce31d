//! Measures transactions beside plain operations, and what watchers cost.
//!
//! A shard records events for some time after its last watcher has gone. Puts with and without watchers
//! therefore take turns on two equal clusters, of which one is never watched.

use serde::{Deserialize, Serialize};

use crate::bench::compare::{BenchTarget, ComparisonRow, compare_targets};
use crate::bench::error::BenchError;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::report::BenchReport;
use crate::bench::run::ProgressCallback;
use crate::bench::watchers::WatchReport;

/// The results of [`measure_transactions`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct TxnResults {
    /// Puts, gets and transactions on all targets.
    pub rows: Vec<ComparisonRow>,
    /// The number of watchers in `watch_rounds`.
    pub watchers: u32,
    /// The latency of events without any load.
    pub idle: WatchReport,
    /// Puts without and with watchers.
    pub watch_rounds: Vec<WatchRound>,
}

/// One run of puts on each of the two clusters.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct WatchRound {
    /// The run without watchers.
    pub unwatched: BenchReport,
    /// The run with watchers.
    pub watched: BenchReport,
    /// What the watchers measured during that run.
    pub events: WatchReport,
}

/// Compares puts on the first of `targets`, which must be Flotilla, with puts on `watched` while `watchers`
/// of the keys have a watcher each. Then compares `targets` on puts, gets and transactions.
///
/// # Errors
/// Returns the first error of [`BenchTarget::run`] or of a watcher.
pub async fn measure_transactions(
    targets: &mut [BenchTarget],
    watched: &mut BenchTarget,
    plan: &BenchPlan,
    watchers: u32,
    rounds: usize,
    on_progress: ProgressCallback<'_>,
) -> Result<TxnResults, BenchError> {
    let prober = watched.start_watchers(plan, 0).await?;
    tokio::time::sleep(plan.duration).await;
    let mut results =
        TxnResults { rows: Vec::new(), watchers, idle: prober.stop()?, watch_rounds: Vec::new() };
    let puts = BenchPlan { op: Op::Put, ..plan.clone() };
    for round in 0_usize..rounds.max(1) {
        // The order alternates, so that a host that is slowing down does not always favour one side.
        let earlier =
            if round.is_multiple_of(2) { Some(targets[0].run(&puts, on_progress).await?) } else { None };
        let running = watched.start_watchers(plan, watchers).await?;
        let watched = watched.run(&puts, on_progress).await?;
        let events = running.stop()?;
        let unwatched = match earlier {
            Some(report) => report,
            None => targets[0].run(&puts, on_progress).await?,
        };
        results.watch_rounds.push(WatchRound { unwatched, watched, events });
    }
    for op in [Op::Put, Op::TxnLocal, Op::Txn, Op::Get] {
        results
            .rows
            .push(compare_targets(targets, &BenchPlan { op, ..plan.clone() }, rounds, on_progress).await?);
    }
    Ok(results)
}
