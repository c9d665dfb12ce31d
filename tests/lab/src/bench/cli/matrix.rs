//! `flotilla-lab bench matrix`: compares targets across workloads and client counts.

use anyhow::Result;
use clap::Args;
use flotilla_cli::{GlobalArgs, exit};

use super::load::{TargetArgs, WorkloadArgs};
use super::results::ResultsArgs;
use super::status_line::StatusLine;
use super::{show, to_exit_error};
use crate::bench::compare::{BenchTarget, compare_targets};
use crate::bench::matrix;
use crate::bench::op::Op;
use crate::bench::plan::BenchPlan;
use crate::bench::results::Measurements;

/// The flags of `bench matrix`.
#[derive(Args, Debug)]
pub struct MatrixArgs {
    #[command(flatten)]
    targets: TargetArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Workloads, separated by commas: put, get, append, mixed, scan, txn, ycsb-a to ycsb-f
    #[arg(long, value_delimiter = ',', default_value = "put,get")]
    ops: Vec<Op>,
    /// Client counts, separated by commas. For puts and gets, the largest count below 100 is also measured
    /// with one connection per client
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Numbers of rows that each scan reads, separated by commas
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "10,100")]
    scan_rows: Vec<usize>,
    #[command(flatten)]
    output: ResultsArgs,
}

/// Runs `flotilla-lab bench matrix`.
pub async fn run(global: &GlobalArgs, args: MatrixArgs) -> Result<()> {
    let plan = args.workload.plan(1);
    let cells = matrix::cells(&plan, &args.ops, &args.clients, &args.scan_rows);
    let mut bench_targets = args.targets.bench_targets(global, &plan)?;
    validate(&cells, &bench_targets)?;
    let measuring = Box::pin(async {
        let line = StatusLine::new();
        let on_progress = |live: &_| line.show("matrix", live);
        let mut rows = Vec::new();
        for cell in &cells {
            let row = compare_targets(&mut bench_targets, cell, args.workload.rounds(), &on_progress).await?;
            let printed = if global.json { Ok(()) } else { show::row(&row) };
            // Continue if stdout is closed, so that the results are still saved.
            printed.unwrap_or_else(|error| line.println(error));
            rows.push(row);
        }
        Ok(Measurements::Matrix(rows))
    });
    args.output.record(global, &plan, &args.targets.disk, measuring).await
}

/// Validates every cell up front, because a full matrix can run for hours.
fn validate(cells: &[BenchPlan], bench_targets: &[BenchTarget]) -> Result<()> {
    for cell in cells {
        let targets = bench_targets.iter().map(BenchTarget::target);
        let supported: Vec<_> =
            targets.filter(|target| target.unsupported_reason(cell.op).is_none()).collect();
        supported.iter().try_for_each(|target| cell.validate(*target).map_err(to_exit_error))?;
        if supported.is_empty() {
            return Err(exit::usage_error(format!(
                "none of the targets supports {}: remove it from --ops",
                cell.op
            )));
        }
    }
    Ok(())
}
