//! `flotilla-lab bench`: flags and output of the benchmarks. The parent module describes the method.
//!
//! | command | module | measures |
//! |---|---|---|
//! | `bench` | [`load`] | throughput and latency of one workload, on one or more targets |
//! | `bench features` | [`features`] | the server CPU of each operation in each interface, beside a peer |
//! | `bench matrix` | [`matrix`] | throughput and latency for many workloads and client counts |
//! | `bench groups` | [`local`] | idle cost and throughput by the number of groups |
//! | `bench scaling` | [`scaling`] | throughput by the number of nodes |
//! | `bench balancing` | [`scaling`] | throughput and moves while the cluster spreads hot shards |
//! | `bench large` | [`local`] | throughput, write amplification and memory over one long run |
//! | `bench plot` | [`results`] | nothing; it draws saved results |
//! | `bench delay` | [`delay`] | nothing; it delays the connections to a port |
//! | `bench move` | [`shard_move`] | the speed of shard moves and their effect on clients |
//! | `bench restart` | [`restart`] | write gaps during leader transfers, restarts and crashes |

mod delay;
mod features;
mod load;
mod local;
mod matrix;
mod restart;
mod results;
mod scaling;
mod shard_move;
mod show;
mod status_line;

use anyhow::Result;
use clap::{Args, Subcommand};
use flotilla_cli::{GlobalArgs, exit};

use crate::bench::error::BenchError;

const AFTER_HELP: &str = "\
Latency is measured from the time an operation was due, so with --rate it includes queueing delay. A sample \
of the keys is checked for lost writes and stale reads, and any violation fails the run.

Exit codes: 0 success; 1 a check failed, no operation succeeded, or another failure; 2 usage error; 3 target \
unreachable.";

/// The flags of `bench`.
#[derive(Args, Debug)]
#[command(after_help = AFTER_HELP, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BenchArgs {
    #[command(flatten)]
    load: load::LoadArgs,
    #[command(subcommand)]
    command: Option<BenchCommand>,
}

/// The subcommands of `bench`.
#[derive(Subcommand, Debug)]
enum BenchCommand {
    /// Compare the server CPU of each operation in each interface with that of etcd or Valkey
    Features(Box<features::FeaturesArgs>),
    /// Compare targets across workloads and client counts
    Matrix(Box<matrix::MatrixArgs>),
    /// Compare the idle cost and throughput of empty local clusters with different numbers of groups
    Groups(Box<local::GroupsArgs>),
    /// Compare the puts, transactions and gets of clusters with different numbers of nodes
    Scaling(Box<scaling::ScalingArgs>),
    /// Follow throughput and shard moves after the load turns to one group, and then to another
    Balancing(Box<scaling::BalancingArgs>),
    /// Follow throughput, write amplification and memory of a local cluster through one long mixed workload
    Large(Box<local::LargeArgs>),
    /// Draw the saved results of the five commands above as SVG plots, and print their tables
    Plot(results::PlotArgs),
    /// Forward a local port with a delay, to simulate the distance between nodes
    Delay(delay::DelayArgs),
    /// Measure the speed of shard moves and their effect on clients
    Move(shard_move::MoveArgs),
    /// Measure write gaps during leader transfers, restarts and crashes in a cluster started by `flotilla up`
    Restart(restart::RestartArgs),
}

/// Runs `flotilla-lab bench` or one of its subcommands.
pub async fn run(global: &GlobalArgs, args: BenchArgs) -> Result<()> {
    match args.command {
        None => Box::pin(load::run(global, args.load)).await,
        Some(BenchCommand::Features(args)) => Box::pin(features::run(global, *args)).await,
        Some(BenchCommand::Matrix(args)) => Box::pin(matrix::run(global, *args)).await,
        Some(BenchCommand::Groups(args)) => Box::pin(local::run_groups(global, *args)).await,
        Some(BenchCommand::Scaling(args)) => Box::pin(scaling::run(global, *args)).await,
        Some(BenchCommand::Balancing(args)) => Box::pin(scaling::run_balancing(global, *args)).await,
        Some(BenchCommand::Large(args)) => Box::pin(local::run_large(global, *args)).await,
        Some(BenchCommand::Plot(args)) => results::plot(&args),
        Some(BenchCommand::Delay(args)) => delay::run(&args),
        Some(BenchCommand::Restart(args)) => Box::pin(restart::run(global, args)).await,
        Some(BenchCommand::Move(args)) => Box::pin(shard_move::run(global, args)).await,
    }
}

/// Attaches the matching exit code to a benchmark error.
fn to_exit_error(error: BenchError) -> anyhow::Error {
    match &error {
        BenchError::InvalidPlan(message) => exit::usage_error(message),
        BenchError::Connect { .. } | BenchError::Fill { .. } => exit::unreachable(error.to_string()),
        BenchError::File { .. }
        | BenchError::Move(_)
        | BenchError::Watch(_)
        | BenchError::ReadBack { .. } => exit::failure(error.to_string()),
    }
}
