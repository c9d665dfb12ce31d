//! Runs one plan against several targets and computes the ratios between their results.
//!
//! Each round runs every target once, and ratios are computed within a round. A slow period of the host
//! therefore affects both sides of a ratio.

use std::time::Duration;

use flotilla_cli::GlobalArgs;
use flotilla_env::Credentials;
use serde::{Deserialize, Serialize};

use crate::bench::error::BenchError;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::processes::Processes;
use crate::bench::report::BenchReport;
use crate::bench::run::{ProgressCallback, run};
use crate::bench::store::AnyStore;
use crate::bench::target::Target;
use crate::bench::target_state::TargetState;
use crate::bench::watchers::Watchers;

/// A system under test, with its endpoints, its server processes and the state that is kept between runs.
#[derive(Clone, Debug)]
pub struct BenchTarget {
    endpoints: Vec<String>,
    credentials: Credentials,
    servers: Processes,
    target_state: TargetState,
    timeout: Duration,
    spreads_connections: bool,
}

impl BenchTarget {
    /// Creates a target without connecting to it. Resource usage is reported for the local processes that
    /// listen on `endpoints`.
    ///
    /// The timeout of `global` applies to connecting and to each operation, which never gets more than 10 s.
    /// Only Flotilla and its gateway use its credentials.
    pub fn new(target: Target, endpoints: Vec<String>, global: &GlobalArgs, plan: &BenchPlan) -> Self {
        Self {
            servers: Processes::listening_on(&endpoints),
            endpoints,
            credentials: global.credentials.clone(),
            target_state: TargetState::new(target, rand::random(), plan),
            timeout: global.timeout,
            spreads_connections: false,
        }
    }

    /// Gives each connection one of the endpoints in turn. etcd's followers then serve clients too, which
    /// relieves a leader that has no more CPU than they do.
    pub fn with_spread_connections(self) -> Self {
        Self { spreads_connections: true, ..self }
    }

    /// Returns the kind of system under test.
    pub fn target(&self) -> Target {
        self.target_state.target
    }

    /// Starts to watch the first `count` keys of `plan`. The target must be Flotilla.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or refuses a watch.
    pub async fn start_watchers(&self, plan: &BenchPlan, count: u32) -> Result<Watchers, BenchError> {
        Box::pin(Watchers::start(&self.endpoints, &self.credentials, plan, count)).await
    }

    /// Opens new connections and runs `plan` once.
    ///
    /// The `keys`, `prefix` and `value_bytes` of `plan` must be those that were passed to [`Self::new`],
    /// because verification spans runs.
    ///
    /// # Errors
    /// Fails if the plan is invalid, the target is unreachable, or the keys for a read workload cannot be
    /// written.
    pub async fn run(
        &mut self,
        plan: &BenchPlan,
        on_progress: ProgressCallback<'_>,
    ) -> Result<BenchReport, BenchError> {
        plan.validate(self.target())?;
        let clients = plan.clients.div_ceil(plan.connections);
        let mut stores = Vec::with_capacity(plan.connections);
        for index in 0..plan.connections {
            let Self { endpoints, credentials, timeout, .. } = &*self;
            let endpoints = if self.spreads_connections {
                std::slice::from_ref(&endpoints[index % endpoints.len()])
            } else {
                endpoints.as_slice()
            };
            let store = AnyStore::open(self.target(), endpoints, credentials, index, clients, *timeout);
            stores.push(Box::pin(store).await?);
        }
        Box::pin(run(&mut self.target_state, &stores, plan, &self.servers, on_progress)).await
    }
}

/// The results of one plan on several targets.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ComparisonRow {
    /// The workload.
    pub op: Op,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The number of connections that the clients shared.
    pub connections: usize,
    /// Each target's run with the median throughput.
    pub results: Vec<BenchReport>,
    /// The ratio of the first target to each of the others.
    pub ratios: Vec<Ratio>,
    /// All runs, in chronological order.
    pub runs: Vec<BenchReport>,
}

/// The results of `target` divided by those of `peer`. Each value is the median of the per-round ratios.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Ratio {
    /// The numerator.
    pub target: Target,
    /// The denominator.
    pub peer: Target,
    /// The throughput ratio. Above 1, `target` is faster.
    pub ops_per_s: f64,
    /// The ratio of median latencies. Below 1, `target` is faster.
    pub p50: f64,
    /// The ratio of p99 latencies. Below 1, `target` is faster.
    pub p99: f64,
}

/// Runs `plan` on each target that supports its operation, and repeats that `rounds` times (at least once).
///
/// # Errors
/// Returns the first error of [`BenchTarget::run`].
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

/// Returns the medians and ratios of `rounds`, each of which has one run of every target in the same order.
pub fn summarize(plan: &BenchPlan, rounds: Vec<Vec<BenchReport>>) -> ComparisonRow {
    let count = rounds.first().map_or(0, Vec::len);
    let results = (0..count).map(|index| median_report(&rounds, index)).collect();
    let ratios = (1..count).map(|index| ratio(&rounds, index)).collect();
    let runs = rounds.into_iter().flatten().collect();
    ComparisonRow { op: plan.op, clients: plan.clients, connections: plan.connections, results, ratios, runs }
}

/// Returns the run of target `index` with the median throughput, rounding toward the slower run.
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

/// Returns the median of `numbers`, which must not be empty.
pub fn median(mut numbers: Vec<f64>) -> f64 {
    numbers.sort_by(f64::total_cmp);
    let half = numbers.len() / 2;
    if numbers.len().is_multiple_of(2) { (numbers[half - 1] + numbers[half]) / 2.0 } else { numbers[half] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::report::tests::report;

    #[test]
    fn ratios_compare_runs_of_the_same_round() {
        // The host was slow for both targets in the second round.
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
