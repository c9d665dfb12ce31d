//! `flotilla-lab bench groups` and `bench large`, which inspect the processes and files of clusters that
//! `flotilla up` started.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use flotilla_cli::{ClusterDir, GlobalArgs, duration, exit};

use super::load::WorkloadArgs;
use super::results::ResultsArgs;
use super::status_line::StatusLine;
use super::to_exit_error;
use crate::bench::compare::BenchTarget;
use crate::bench::group_curve::{LocalCluster, measure_group_curve};
use crate::bench::long_run::measure_long_run;
use crate::bench::plan::BenchPlan;
use crate::bench::processes::Processes;
use crate::bench::results::Measurements;
use crate::bench::target::Target;

/// The most nodes on which `flotilla up` gives every node a replica of every group.
const FULL_COPY_NODES_MAX: u32 = 3;
/// The distance from a node's gRPC port to its HTTP port in a cluster of `flotilla up`.
const HTTP_PORT_OFFSET: u32 = 100;

/// The flags of `bench groups`.
#[derive(Args, Debug)]
pub struct GroupsArgs {
    /// Directory of a running cluster of `flotilla up`; repeat the flag for each cluster. Ratios are relative
    /// to the first
    #[arg(long = "dir", value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// Length of the idle measurement, which comes first
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    idle: Duration,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 256)]
    clients: usize,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    output: ResultsArgs,
}

/// The flags of `bench large`.
#[derive(Args, Debug)]
pub struct LargeArgs {
    /// Directory of a running cluster of `flotilla up`, with at most three nodes and without TLS
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    output: ResultsArgs,
}

/// Runs `flotilla-lab bench groups`.
pub async fn run_groups(global: &GlobalArgs, args: GroupsArgs) -> Result<()> {
    let plan = args.workload.plan(args.clients);
    plan.validate(Target::Flotilla).map_err(to_exit_error)?;
    let clusters = args.dirs.iter().map(|path| find_nodes(global, &open(path)?, &plan));
    let clusters = clusters.collect::<Result<Vec<_>>>()?;
    let measuring = Box::pin(async {
        let line = StatusLine::new();
        let on_progress = |live: &_| line.show("groups", live);
        let curve = measure_group_curve(clusters, args.idle, &plan, args.workload.rounds(), &on_progress);
        curve.await.map(Measurements::Groups)
    });
    args.output.record(global, &plan, &args.dirs[0], measuring).await
}

/// Runs `flotilla-lab bench large`.
pub async fn run_large(global: &GlobalArgs, args: LargeArgs) -> Result<()> {
    let plan = args.workload.plan(args.clients);
    plan.validate(Target::Flotilla).map_err(to_exit_error)?;
    if args.workload.rounds() > 1 {
        return Err(exit::usage_error("`bench large` is a single run: use --duration instead of --rounds"));
    }
    let dir = open(&args.dir)?;
    if dir.record.nodes > FULL_COPY_NODES_MAX || dir.record.secure {
        return Err(exit::usage_error(format!(
            "the cluster in {} must have at most {FULL_COPY_NODES_MAX} nodes and no TLS: start another one",
            args.dir.display()
        )));
    }
    let cluster = find_nodes(global, &dir, &plan)?;
    let http_addresses = addresses(&dir, HTTP_PORT_OFFSET);
    let measuring = Box::pin(async {
        let line = StatusLine::new();
        let on_progress = |live: &_| line.show("large", live);
        let run = measure_long_run(cluster, &http_addresses, &plan, &on_progress).await;
        run.map(|run| Measurements::Large(Box::new(run)))
    });
    args.output.record(global, &plan, &args.dir, measuring).await
}

fn open(path: &Path) -> Result<ClusterDir> {
    ClusterDir::open(path)?.ok_or_else(|| {
        exit::usage_error(format!("there is no cluster in {}: start one with `flotilla up`", path.display()))
    })
}

fn addresses(dir: &ClusterDir, port_offset: u32) -> Vec<String> {
    let base = u32::from(dir.record.base_port) + port_offset;
    dir.nodes().map(|node| format!("127.0.0.1:{}", base + node)).collect()
}

fn find_nodes(global: &GlobalArgs, dir: &ClusterDir, plan: &BenchPlan) -> Result<LocalCluster> {
    let endpoints = addresses(dir, 0);
    let mut nodes = Vec::new();
    for (node, endpoint) in dir.nodes().zip(&endpoints) {
        let process = Processes::listening_on(std::slice::from_ref(endpoint));
        if process.is_empty() {
            return Err(exit::unreachable(format!(
                "no process of this user listens on {endpoint}: run `flotilla up --dir {}`",
                dir.path().display()
            )));
        }
        nodes.push((process, dir.node_dir(node)));
    }
    let target = BenchTarget::new(Target::Flotilla, endpoints, global, plan);
    Ok(LocalCluster { groups: dir.record.groups, shards: dir.record.shards, nodes, target })
}
