//! `flotilla-lab`: benchmarks, chaos runs, history checks and reports.
//!
//! These commands are a separate binary so that the shipped `flotilla` contains no test harness. The
//! benchmarks are in this crate; `flotilla-chaos` and `flotilla-checker` do the work of the other commands.
//! Global flags and exit codes are the same as in `flotilla`. Nodes never run in this process: commands that
//! start them use the binary that [`node_binary`] finds.

mod bench;
mod chaos;
mod check;
mod node_binary;
mod report;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use flotilla_cli::GlobalArgs;

// Use the same allocator as `flotilla`. The load generator shares CPUs with the nodes, so its allocator
// affects the results.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Benchmarks and fault tests for Flotilla clusters.
#[derive(Parser, Debug)]
#[command(name = "flotilla-lab", version, max_term_width = 110)]
struct Args {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Benchmark a cluster, alone or against etcd and Redis: throughput, latency, pauses during shard moves
    Bench(Box<bench::cli::BenchArgs>),
    /// Inject faults into a cluster of real processes on this host, and check its history
    Chaos(Box<chaos::ChaosArgs>),
    /// Check the history of a recorded run
    Check(check::CheckArgs),
    /// Render a recorded run as an HTML page
    Report(report::ReportArgs),
}

fn main() -> ExitCode {
    ExitCode::from(flotilla_cli::run(None, dispatch(Args::parse())))
}

async fn dispatch(Args { mut global, command }: Args) -> Result<()> {
    if matches!(command, Command::Bench(_)) {
        global.load_credentials()?;
        if global.relay != flotilla_client::Relay::Auto {
            return Err(flotilla_cli::exit::usage_error("benchmarks support only --relay auto"));
        }
    }
    match command {
        Command::Bench(args) => Box::pin(bench::cli::run(&global, *args)).await,
        Command::Chaos(args) => Box::pin(chaos::run(&global, *args)).await,
        Command::Check(args) => check::run(&global, &args),
        Command::Report(args) => report::run(&global, &args),
    }
}
