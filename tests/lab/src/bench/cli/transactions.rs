//! `flotilla-lab bench transactions`: measures transactions beside puts and gets, and the cost of watchers.

use anyhow::Result;
use clap::Args;
use flotilla_cli::endpoints::{self, Endpoints};
use flotilla_cli::{GlobalArgs, exit};

use super::load::{TargetArgs, WorkloadArgs};
use super::results::ResultsArgs;
use super::status_line::StatusLine;
use crate::bench::compare::BenchTarget;
use crate::bench::results::Measurements;
use crate::bench::target::Target;
use crate::bench::transactions::measure_transactions;

/// The flags of `bench transactions`.
#[derive(Args, Debug)]
pub struct TransactionsArgs {
    /// Endpoints of a second, equal Flotilla cluster, which gets the watchers
    #[arg(long, value_name = "ENDPOINTS", value_parser = endpoints::parse)]
    watched_cluster: Endpoints,
    /// Number of keys that each have a watcher there
    #[arg(long, value_name = "N", default_value_t = 1000)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=10_000))]
    watchers: u32,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    #[command(flatten)]
    targets: TargetArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    output: ResultsArgs,
}

/// Runs `flotilla-lab bench transactions`.
pub async fn run(global: &GlobalArgs, args: TransactionsArgs) -> Result<()> {
    let plan = args.workload.plan(args.clients);
    let mut targets = args.targets.bench_targets(global, &plan)?;
    if targets.first().map(BenchTarget::target) != Some(Target::Flotilla) {
        return Err(exit::usage_error("--target must begin with flotilla"));
    }
    let mut watched = BenchTarget::new(Target::Flotilla, args.watched_cluster.0, global, &plan);
    let measuring = Box::pin(async {
        let line = StatusLine::new();
        let rounds = args.workload.rounds();
        let on_progress = |live: &_| line.show("transactions", live);
        let results =
            measure_transactions(&mut targets, &mut watched, &plan, args.watchers, rounds, &on_progress);
        results.await.map(Measurements::Transactions)
    });
    args.output.record(global, &plan, &args.targets.disk, measuring).await
}
