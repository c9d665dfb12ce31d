//! Many shapes of load, a table, a page and a picture.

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

/// What `bench matrix` takes.
#[derive(Args, Debug)]
pub struct MatrixArgs {
    #[command(flatten)]
    targets: TargetArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// What clients do, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "put,get")]
    ops: Vec<Op>,
    /// How many clients, separated by commas. The largest number below 100 is measured once more with a connection for each
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Write the figures into this page, between its marks
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Write the picture to this file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Write every figure to this file, as JSON
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// What a target is, in words for the page: flotilla=..., etcd=...
    #[arg(long = "say", value_name = "TARGET=WORDS", value_parser = parse_description)]
    descriptions: Vec<(Target, String)>,
}

fn parse_description(text: &str) -> Result<(Target, String), String> {
    let (target, description) =
        text.split_once('=').ok_or_else(|| format!("{text:?} is not TARGET=WORDS"))?;
    Ok((target.parse()?, description.to_owned()))
}

/// `flotilla-lab bench matrix`.
pub async fn run(common: &GlobalArgs, args: MatrixArgs) -> Result<()> {
    let plan = args.workload.plan();
    let matrix = Matrix::new(&args.ops, &args.clients);
    let mut contenders = args.targets.contenders(common, &plan)?;
    validate(&matrix, &contenders, &plan, &args)?;
    let (host, before) = (HostInfo::detect(), args.targets.measure_disk()?);
    let rows = measure(&matrix, &mut contenders, &plan, args.workload.rounds(), common.json).await?;
    let sheet = ResultsPage {
        date: today(),
        host,
        disks: [before, args.targets.measure_disk()?],
        runs_description: describe_runs(&plan, args.workload.rounds()),
        targets: args.descriptions.clone(),
        rows,
    };
    write_outputs(&args, &sheet)?;
    if common.json {
        output::json(&results_json(&sheet))?;
    } else {
        show::environment(&sheet.disks[1], &sheet.host)?;
    }
    let all: Vec<_> = sheet.rows.iter().flat_map(|row| row.runs.clone()).collect();
    check_runs(&all)
}

/// Everything that can be wrong is found before hours of measuring.
fn validate(matrix: &Matrix, contenders: &[BenchTarget], plan: &BenchPlan, args: &MatrixArgs) -> Result<()> {
    for cell in &matrix.cells {
        let plan =
            BenchPlan { op: cell.op, clients: cell.clients, connections: cell.connections, ..plan.clone() };
        let supported: Vec<_> = contenders
            .iter()
            .filter(|contender| contender.target().unsupported_reason(cell.op).is_none())
            .collect();
        supported
            .iter()
            .try_for_each(|contender| plan.validate(contender.target()).map_err(to_exit_error))?;
        if supported.is_empty() {
            return Err(exit::usage_error(format!(
                "none of the targets can {}: leave it out of --ops",
                cell.op
            )));
        }
    }
    let Some(page) = &args.page else { return Ok(()) };
    let text = fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
    match replace_results_section(&text, "") {
        Some(_) => Ok(()),
        None => Err(exit::usage_error(format!(
            "{} has no place for figures: it needs the marks of wiki/Performance.md",
            page.display()
        ))),
    }
}

async fn measure(
    matrix: &Matrix,
    contenders: &mut [BenchTarget],
    plan: &BenchPlan,
    rounds: usize,
    quiet: bool,
) -> Result<Vec<ComparisonRow>> {
    let line = StatusLine::new();
    let on_progress = |live: &_| line.show("matrix", live);
    let mut on_row = |row: &ComparisonRow| {
        let printed = if quiet { Ok(()) } else { show::row(row) };
        // If nobody reads any more, the files are still wanted.
        printed.unwrap_or_else(|error| line.println(error));
    };
    let measuring = Box::pin(matrix.run(contenders, plan, rounds, &on_progress, &mut on_row));
    tokio::select! {
        rows = measuring => rows.map_err(to_exit_error),
        _ = tokio::signal::ctrl_c() => Err(exit::failure("stopped before the end: nothing was written")),
    }
}

fn describe_runs(plan: &BenchPlan, rounds: usize) -> String {
    format!(
        "Each figure is the middle one of {rounds} runs of {} after {} of warm-up, targets in turn; values of {} bytes, {} keys, {}.",
        duration::format(plan.duration),
        duration::format(plan.warm_up),
        plan.value_bytes,
        plan.keys,
        plan.distribution
    )
}

fn results_json(sheet: &ResultsPage) -> serde_json::Value {
    json!({ "date": sheet.date, "machine": sheet.host, "disks": sheet.disks, "rows": sheet.rows })
}

fn write_outputs(args: &MatrixArgs, sheet: &ResultsPage) -> Result<()> {
    if let Some(path) = &args.plot {
        write_file(path, &plot(&sheet.rows))?;
    }
    if let Some(path) = &args.results {
        write_file(path, &format!("{}\n", results_json(sheet)))?;
    }
    let Some(path) = &args.page else { return Ok(()) };
    // The picture is named as it is seen from the page: they stand in one folder.
    let plot_name =
        args.plot.as_deref().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned();
    let page = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let page = replace_results_section(&page, &sheet.to_markdown(&plot_name))
        .context("the page lost its marks while it was measured")?;
    write_file(path, &page)
}

fn write_file(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
