//! `flotilla-lab bench matrix`: compares targets across workloads and client counts, and writes the results
//! as Markdown, SVG and JSON.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use flotilla_bench::{
    BenchPlan, BenchTarget, ComparisonRow, HostInfo, Matrix, Op, ResultsPage, Target, plot,
    replace_results_section, today,
};
use flotilla_cli::{GlobalArgs, duration, exit, output};
use serde_json::json;

use super::load::{TargetArgs, WorkloadArgs, check_runs};
use super::status_line::StatusLine;
use super::{show, to_exit_error};

/// The flags of `bench matrix`.
#[derive(Args, Debug)]
pub struct MatrixArgs {
    #[command(flatten)]
    targets: TargetArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Workloads, separated by commas: put, get, append, mixed, scan
    #[arg(long, value_delimiter = ',', default_value = "put,get")]
    ops: Vec<Op>,
    /// Client counts, separated by commas. The largest count below 100 is also measured with one connection
    /// per client
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Markdown file whose generated section is replaced with the results, such as wiki/Performance.md
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Write a plot of the results to this SVG file, which should be in the same directory as --page
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Write the results of all runs to this JSON file
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Description of a target's version and configuration, for --page; repeat the flag for each target
    #[arg(long = "describe", value_name = "TARGET=TEXT", value_parser = parse_description)]
    descriptions: Vec<(Target, String)>,
}

fn parse_description(text: &str) -> Result<(Target, String), String> {
    let (target, description) =
        text.split_once('=').ok_or_else(|| format!("expected TARGET=TEXT, got {text:?}"))?;
    Ok((target.parse()?, description.to_owned()))
}

/// Runs `flotilla-lab bench matrix`.
pub async fn run(global: &GlobalArgs, args: MatrixArgs) -> Result<()> {
    let plan = args.workload.plan();
    let matrix = Matrix::new(&args.ops, &args.clients);
    let mut bench_targets = args.targets.bench_targets(global, &plan)?;
    validate(&matrix, &bench_targets, &plan, &args)?;
    let (host, before) = (HostInfo::detect(), args.targets.measure_disk()?);
    let rows = measure(&matrix, &mut bench_targets, &plan, args.workload.rounds(), global.json).await?;
    let results = ResultsPage {
        date: today(),
        host,
        disks: [before, args.targets.measure_disk()?],
        runs_description: describe_runs(&plan, args.workload.rounds()),
        targets: args.descriptions.clone(),
        rows,
    };
    write_outputs(&args, &results)?;
    if global.json {
        output::json(&results_json(&results))?;
    } else {
        show::environment(&results.disks[1], &results.host)?;
    }
    let all: Vec<_> = results.rows.iter().flat_map(|row| row.runs.clone()).collect();
    check_runs(&all)
}

/// Validates every cell and the `--page` file up front, because a full matrix can run for hours.
fn validate(
    matrix: &Matrix,
    bench_targets: &[BenchTarget],
    plan: &BenchPlan,
    args: &MatrixArgs,
) -> Result<()> {
    for cell in &matrix.cells {
        let plan =
            BenchPlan { op: cell.op, clients: cell.clients, connections: cell.connections, ..plan.clone() };
        let supported: Vec<_> = bench_targets
            .iter()
            .filter(|bench_target| bench_target.target().unsupported_reason(cell.op).is_none())
            .collect();
        supported
            .iter()
            .try_for_each(|bench_target| plan.validate(bench_target.target()).map_err(to_exit_error))?;
        if supported.is_empty() {
            return Err(exit::usage_error(format!(
                "none of the targets supports {}: remove it from --ops",
                cell.op
            )));
        }
    }
    let Some(page) = &args.page else { return Ok(()) };
    let text = fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
    match replace_results_section(&text, "") {
        Some(_) => Ok(()),
        None => Err(exit::usage_error(format!(
            "{} has no results section: copy the `measured` markers from wiki/Performance.md",
            page.display()
        ))),
    }
}

async fn measure(
    matrix: &Matrix,
    bench_targets: &mut [BenchTarget],
    plan: &BenchPlan,
    rounds: usize,
    quiet: bool,
) -> Result<Vec<ComparisonRow>> {
    let line = StatusLine::new();
    let on_progress = |live: &_| line.show("matrix", live);
    let mut on_row = |row: &ComparisonRow| {
        let printed = if quiet { Ok(()) } else { show::row(row) };
        // Continue if stdout is closed, so that the output files are still written.
        printed.unwrap_or_else(|error| line.println(error));
    };
    let measuring = Box::pin(matrix.run(bench_targets, plan, rounds, &on_progress, &mut on_row));
    tokio::select! {
        rows = measuring => rows.map_err(to_exit_error),
        _ = tokio::signal::ctrl_c() => Err(exit::failure("interrupted: no result files were written")),
    }
}

fn describe_runs(plan: &BenchPlan, rounds: usize) -> String {
    format!(
        "Each row shows the run with the median throughput out of {rounds}, and the targets take turns. Each \
         run is measured for {} after a warm-up of {}. Values have {} bytes, and {} keys are drawn from a {} \
         distribution.",
        duration::format(plan.duration),
        duration::format(plan.warm_up),
        plan.value_bytes,
        plan.keys,
        plan.distribution
    )
}

fn results_json(results: &ResultsPage) -> serde_json::Value {
    json!({ "date": results.date, "host": results.host, "disks": results.disks, "rows": results.rows })
}

fn write_outputs(args: &MatrixArgs, results: &ResultsPage) -> Result<()> {
    if let Some(path) = &args.plot {
        write_file(path, &plot(&results.rows))?;
    }
    if let Some(path) = &args.results {
        write_file(path, &format!("{}\n", results_json(results)))?;
    }
    let Some(path) = &args.page else { return Ok(()) };
    // The page links to the plot by file name, so both must be in the same directory.
    let plot_name =
        args.plot.as_deref().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned();
    let page = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let page = replace_results_section(&page, &results.to_markdown(&plot_name))
        .context("the markers were removed from the --page file during the benchmark")?;
    write_file(path, &page)
}

fn write_file(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
