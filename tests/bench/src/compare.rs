//! Several targets in turn under the same plan, and what one reached by the other.

use std::time::Duration;

use serde::Serialize;

use crate::error::BenchError;
use crate::op::Op;
use crate::plan::BenchPlan;
use crate::processes::Processes;
use crate::report::BenchReport;
use crate::run::{ProgressCallback, run};
use crate::store::AnyStore;
use crate::target::Target;
use crate::target_state::TargetState;

/// Connecting and one operation may take so long, if nobody says otherwise.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// A target with everything that is needed to measure it again and again.
#[derive(Clone, Debug)]
pub struct BenchTarget {
    endpoints: Vec<String>,
    servers: Processes,
    target_state: TargetState,
    timeout: Duration,
}

impl BenchTarget {
    /// The target at these endpoints. `run` is any number that no earlier process has used; `servers` are its processes, or
    /// none: then those that listen at the endpoints.
    pub fn new(
        target: Target,
        endpoints: Vec<String>,
        servers: Processes,
        run_id: u32,
        plan: &BenchPlan,
    ) -> Self {
        let servers = if servers.is_empty() { Processes::listening_on(&endpoints) } else { servers };
        Self {
            endpoints,
            servers,
            target_state: TargetState::new(target, run_id, plan),
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// The same with another limit for how long connecting, and one operation, may take.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Who it is.
    pub fn target(&self) -> Target {
        self.target_state.target
    }

    /// One run of a plan. Plans may differ in all but keys, prefix, value length and what is watched.
    pub async fn run(
        &mut self,
        plan: &BenchPlan,
        on_progress: ProgressCallback<'_>,
    ) -> Result<BenchReport, BenchError> {
        plan.validate(self.target())?;
        let clients = plan.clients.div_ceil(plan.connections);
        let mut stores = Vec::with_capacity(plan.connections);
        for index in 0..plan.connections {
            stores.push(
                Box::pin(AnyStore::open(self.target(), &self.endpoints, index, clients, self.timeout))
                    .await?,
            );
        }
        Box::pin(run(&mut self.target_state, &stores, plan, &self.servers, on_progress)).await
    }
}

/// The same plan for several targets.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct ComparisonRow {
    /// What clients did.
    pub op: Op,
    /// How many.
    pub clients: usize,
    /// How many connections they shared.
    pub connections: usize,
    /// For each target the run in the middle by throughput.
    pub results: Vec<BenchReport>,
    /// The first target by each other one.
    pub ratios: Vec<Ratio>,
    /// Every run, in the order in which they were made.
    pub runs: Vec<BenchReport>,
}

/// One target by another: the middle of what each round gave.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Ratio {
    /// Who.
    pub target: Target,
    /// By whom.
    pub peer: Target,
    /// Operations a second.
    pub ops_per_s: f64,
    /// The latency that half of the operations did not exceed: below 1 is faster.
    pub p50: f64,
    /// The latency that 99 of a hundred did not exceed.
    pub p99: f64,
}

/// Measures every contender that can do the plan's operation, in turn, so often.
pub async fn compare_targets(
    targets: &mut [BenchTarget],
    plan: &BenchPlan,
    rounds: usize,
    on_progress: ProgressCallback<'_>,
) -> Result<ComparisonRow, BenchError> {
    let mut completed_rounds: Vec<Vec<BenchReport>> = Vec::new();
    for _ in 0..rounds.max(1) {
        let mut round = Vec::new();
        for target in
            targets.iter_mut().filter(|target| target.target().unsupported_reason(plan.op).is_none())
        {
            round.push(target.run(plan, on_progress).await?);
        }
        completed_rounds.push(round);
    }
    Ok(summarize(plan, completed_rounds))
}

fn summarize(plan: &BenchPlan, rounds: Vec<Vec<BenchReport>>) -> ComparisonRow {
    let count = rounds.first().map_or(0, Vec::len);
    let results = (0..count).map(|index| median_report(&rounds, index)).collect();
    let ratios = (1..count).map(|index| ratio(&rounds, index)).collect();
    let runs = rounds.into_iter().flatten().collect();
    ComparisonRow { op: plan.op, clients: plan.clients, connections: plan.connections, results, ratios, runs }
}

/// The run in the middle; of an even number the slower one.
fn median_report(rounds: &[Vec<BenchReport>], index: usize) -> BenchReport {
    let mut runs: Vec<&BenchReport> = rounds.iter().map(|round| &round[index]).collect();
    runs.sort_by(|a, b| a.ops_per_s.total_cmp(&b.ops_per_s));
    runs[(runs.len() - 1) / 2].clone()
}

fn ratio(rounds: &[Vec<BenchReport>], index: usize) -> Ratio {
    let median_ratio = |metric: fn(&BenchReport) -> f64| {
        let ratios =
            rounds.iter().map(|round| metric(&round[0]) / metric(&round[index]).max(f64::MIN_POSITIVE));
        median(ratios.collect())
    };
    Ratio {
        target: rounds[0][0].target,
        peer: rounds[0][index].target,
        ops_per_s: median_ratio(|report| report.ops_per_s),
        p50: median_ratio(|report| report.p50_us as f64),
        p99: median_ratio(|report| report.p99_us as f64),
    }
}

/// The middle of some numbers, at least one.
pub fn median(mut numbers: Vec<f64>) -> f64 {
    numbers.sort_by(f64::total_cmp);
    let half = numbers.len() / 2;
    if numbers.len().is_multiple_of(2) { (numbers[half - 1] + numbers[half]) / 2.0 } else { numbers[half] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::report;

    #[test]
    fn ratios_compare_runs_of_the_same_round() {
        // The machine was slow in the second round, for both.
        let rounds = [(200.0, 100.0), (100.0, 50.0), (220.0, 100.0)];
        let rounds =
            rounds.map(|(ours, theirs)| vec![report(Target::Flotilla, ours), report(Target::Etcd, theirs)]);
        let row = summarize(&BenchPlan::default(), rounds.to_vec());
        assert_eq!(row.results.iter().map(|report| report.ops_per_s).collect::<Vec<_>>(), [200.0, 100.0]);
        assert_eq!((row.ratios.len(), row.ratios[0].peer, row.ratios[0].ops_per_s), (1, Target::Etcd, 2.0));
        assert_eq!(row.runs.len(), 6);
    }

    #[test]
    fn median_of_even_count_averages_middle_values() {
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(vec![7.0]), 7.0);
    }
}
