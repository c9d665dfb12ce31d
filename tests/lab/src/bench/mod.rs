//! `flotilla-lab bench`: how much a cluster does and how long its users wait, beside its peers if they are there.
//!
//! ```text
//!   flotilla-lab bench           one shape of load, against one or several targets in turn      (load)
//!   flotilla-lab bench matrix    many shapes, a table, a page and a picture                     (matrix)
//!   flotilla-lab bench move      what clients see while shards move                             (moving)
//!   flotilla-lab bench restart   what clients see while leaders move and nodes are restarted    (restart)
//!   flotilla-lab bench migration what a cloud migration costs, and the way back                 (migration)
//! ```

mod load;
mod matrix;
mod migration;
mod restart;
mod shard_move;
mod show;
mod status_line;

use anyhow::Result;
use clap::{Args, Subcommand};
use flotilla_bench::BenchError;
use flotilla_cli::{GlobalArgs, exit};

const AFTER_HELP: &str = "\
Latencies count from when an operation should have been sent: with --rate, from its place in the schedule. Writes to some keys are \
noted and read back; a run whose acknowledged writes are not there fails.

Exit codes: 0 measured; 1 something acknowledged is not there, or nothing was; 2 misuse; 3 nobody answered.";

/// What `bench` takes.
#[derive(Args, Debug)]
#[command(after_help = AFTER_HELP, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BenchArgs {
    #[command(flatten)]
    load: load::LoadArgs,
    #[command(subcommand)]
    command: Option<BenchCommand>,
}

/// Benchmarks of several parts.
#[derive(Subcommand, Debug)]
enum BenchCommand {
    /// Measure many shapes of load, targets in turn; write a table, a page and a picture
    Matrix(Box<matrix::MatrixArgs>),
    /// Measure what clients see while shards move between two groups
    Move(shard_move::MoveArgs),
    /// Measure what clients see while leaders are moved, and nodes of a cluster that `up` started are restarted and killed
    Restart(restart::RestartArgs),
    /// Measure a cloud migration: freezes, dump, upload beside a plain client, cancellations, the way back
    Migration(Box<migration::MigrationBenchArgs>),
}

/// `flotilla-lab bench`.
pub async fn run(common: &GlobalArgs, args: BenchArgs) -> Result<()> {
    match args.command {
        None => Box::pin(load::run(common, args.load)).await,
        Some(BenchCommand::Matrix(args)) => Box::pin(matrix::run(common, *args)).await,
        Some(BenchCommand::Restart(args)) => Box::pin(restart::run(common, args)).await,
        Some(BenchCommand::Migration(args)) => Box::pin(migration::run(common, *args)).await,
        Some(BenchCommand::Move(args)) => Box::pin(shard_move::run(common, args)).await,
    }
}

/// An error of the benchmark with its exit code.
fn to_exit_error(error: BenchError) -> anyhow::Error {
    match &error {
        BenchError::InvalidPlan(message) => exit::usage_error(message),
        BenchError::Connect { .. } | BenchError::Fill { .. } => exit::unreachable(error.to_string()),
        BenchError::File { .. } | BenchError::Move(_) | BenchError::ReadBack { .. } => {
            exit::failure(error.to_string())
        }
    }
}

/// The end of a line, if the nodes' memory was measured.
fn format_memory(mib: Option<f64>) -> String {
    mib.map_or(String::new(), |mib| format!("; at most {mib:.0} MiB more memory in any node"))
}
