//! `flotilla-lab bench scaling`: compares clusters with different numbers of nodes.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use flotilla_cli::GlobalArgs;
use flotilla_cli::endpoints::{self, Endpoints};

use super::load::WorkloadArgs;
use super::results::ResultsArgs;
use super::status_line::StatusLine;
use super::to_exit_error;
use crate::bench::compare::BenchTarget;
use crate::bench::processes::Processes;
use crate::bench::results::Measurements;
use crate::bench::scaling::{ScaledCluster, measure_scaling, scale_plan};
use crate::bench::target::Target;

/// The flags of `bench scaling`.
#[derive(Args, Debug)]
pub struct ScalingArgs {
    /// A system and the endpoints of all its nodes; repeat the flag for each cluster. Ratios are relative to
    /// the first
    #[arg(long = "cluster", value_name = "TARGET=ENDPOINTS", value_parser = parse_cluster, required = true)]
    clusters: Vec<(Target, Endpoints)>,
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
pub async fn run(global: &GlobalArgs, args: ScalingArgs) -> Result<()> {
    let per_node = args.workload.plan(args.clients);
    let mut clusters = Vec::new();
    for (system, Endpoints(addresses)) in args.clusters {
        let nodes = addresses.len();
        let plan = scale_plan(&per_node, system, nodes);
        plan.validate(system).map_err(to_exit_error)?;
        let target = BenchTarget::new(system, addresses, Processes::default(), rand::random(), &plan)
            .with_credentials(global.credentials.clone())
            .with_timeout(global.timeout)
            .with_spread_connections();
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
