//! `flotilla-lab bench scaling` and `bench balancing`, whose load grows with the number of nodes.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use flotilla_cli::endpoints::{self, Endpoints};
use flotilla_cli::{GlobalArgs, duration};

use super::load::WorkloadArgs;
use super::results::ResultsArgs;
use super::status_line::StatusLine;
use super::to_exit_error;
use crate::bench::balancing::measure_balancing;
use crate::bench::compare::BenchTarget;
use crate::bench::results::Measurements;
use crate::bench::scaling::{ScaledCluster, measure_scaling, scale_plan};
use crate::bench::target::Target;
use crate::bench::watchers::connect;

/// The flags of `bench scaling`.
#[derive(Args, Debug)]
pub struct ScalingArgs {
    /// A system and the endpoints of all its nodes; repeat the flag for each cluster. Ratios are relative to
    /// the first
    #[arg(long = "cluster", value_name = "TARGET=ENDPOINTS", value_parser = parse_cluster, required = true)]
    clusters: Vec<(Target, Endpoints)>,
    #[command(flatten)]
    load: PerNodeArgs,
}

/// The flags of `bench balancing`.
#[derive(Args, Debug)]
pub struct BalancingArgs {
    /// Length of the first phase, in which the hot shards are spread evenly. --duration is the length of each
    /// of the other two
    #[arg(long, default_value = "60s", value_parser = duration::parse)]
    even: Duration,
    #[command(flatten)]
    load: PerNodeArgs,
}

/// The flags that both commands share.
#[derive(Args, Debug)]
struct PerNodeArgs {
    /// Number of concurrent clients for each node; --keys also counts for each node
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    /// Directory in which to measure fsync latency; it should be on the same disk as the servers' data
    #[arg(long, value_name = "DIR", default_value = ".")]
    disk: PathBuf,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    output: ResultsArgs,
}

fn parse_cluster(text: &str) -> Result<(Target, Endpoints), String> {
    let (target, addresses) =
        text.split_once('=').ok_or_else(|| format!("expected TARGET=ENDPOINTS, got {text:?}"))?;
    Ok((target.parse()?, endpoints::parse(addresses)?))
}

/// Runs `flotilla-lab bench scaling`.
pub async fn run(
    global: &GlobalArgs,
    ScalingArgs { clusters: systems, load: args }: ScalingArgs,
) -> Result<()> {
    let per_node = args.workload.plan(args.clients);
    let mut clusters = Vec::new();
    for (system, Endpoints(addresses)) in systems {
        let nodes = addresses.len();
        let plan = scale_plan(&per_node, system, nodes);
        plan.validate(system).map_err(to_exit_error)?;
        let target = BenchTarget::new(system, addresses, global, &plan).with_spread_connections();
        clusters.push(ScaledCluster { nodes, plan, target });
    }
    let rounds = args.workload.rounds();
    let measuring = Box::pin(async {
        let line = StatusLine::new();
        let on_progress = |live: &_| line.show("scaling", live);
        let results = measure_scaling(clusters, rounds, &on_progress);
        results.await.map(Measurements::Scaling)
    });
    args.output.record(global, &per_node, &args.disk, measuring).await
}

/// Runs `flotilla-lab bench balancing`.
pub async fn run_balancing(global: &GlobalArgs, BalancingArgs { even, load }: BalancingArgs) -> Result<()> {
    let GlobalArgs { endpoints: Endpoints(addresses), credentials, .. } = global;
    let client = Box::pin(connect(addresses, credentials)).await.map_err(to_exit_error)?;
    let nodes = client.registry().nodes.len();
    let plan = scale_plan(&load.workload.plan(load.clients), Target::Flotilla, nodes);
    plan.validate(Target::Flotilla).map_err(to_exit_error)?;
    let target = BenchTarget::new(Target::Flotilla, addresses.clone(), global, &plan);
    let measuring = Box::pin(async {
        let line = StatusLine::new();
        let on_progress = |live: &_| line.show("balancing", live);
        measure_balancing(&client, target, &plan, even, &on_progress).await.map(Measurements::Balancing)
    });
    load.output.record(global, &plan, &load.disk, measuring).await
}
