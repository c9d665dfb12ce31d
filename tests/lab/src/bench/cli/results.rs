//! Saves the results of a benchmark as JSON, and draws saved results (`bench plot`).

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use flotilla_cli::{GlobalArgs, exit, output};
use serde_json::json;

use super::load::{check_runs, probe_disk};
use super::{show, to_exit_error};
use crate::bench::error::BenchError;
use crate::bench::host::HostInfo;
use crate::bench::plan::BenchPlan;
use crate::bench::results::{Measurements, Results, today};
use crate::bench::target::Target;

/// The flags that save a benchmark's results.
#[derive(Args, Debug)]
pub struct ResultsArgs {
    /// Save the results of all runs in this JSON file, for `bench plot`
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Description of a target's version and configuration to save with the results; repeat the flag for each
    /// target
    #[arg(long = "describe", value_name = "TARGET=TEXT", value_parser = parse_description)]
    descriptions: Vec<(Target, String)>,
}

/// The flags of `bench plot`.
#[derive(Args, Debug)]
pub struct PlotArgs {
    /// Files that --results wrote. The plot of NAME.json is written to NAME.svg
    #[arg(required = true)]
    results: Vec<PathBuf>,
}

fn parse_description(text: &str) -> Result<(Target, String), String> {
    let (target, description) =
        text.split_once('=').ok_or_else(|| format!("expected TARGET=TEXT, got {text:?}"))?;
    Ok((target.parse()?, description.to_owned()))
}

impl ResultsArgs {
    /// Awaits `measuring` between two probes of the disk that holds `disk_dir`, and then saves and prints the
    /// results. Fails if they are invalid.
    pub async fn record(
        &self,
        global: &GlobalArgs,
        plan: &BenchPlan,
        disk_dir: &Path,
        measuring: impl Future<Output = Result<Measurements, BenchError>>,
    ) -> Result<()> {
        if let Some(path) = &self.results {
            // Fail now rather than after the benchmark, but keep earlier results until there are new ones.
            let opened = fs::File::options().create(true).append(true).open(path);
            opened.with_context(|| format!("cannot write {}", path.display()))?;
        }
        let host = HostInfo::detect();
        let before = probe_disk(disk_dir)?;
        let measurements = tokio::select! {
            measurements = measuring => measurements.map_err(to_exit_error)?,
            _ = tokio::signal::ctrl_c() => return Err(exit::failure("interrupted: no results were saved")),
        };
        let results = Results {
            date: today(),
            host,
            disks: [before, probe_disk(disk_dir)?],
            run_seconds: plan.duration.as_secs_f64(),
            warm_up_seconds: plan.warm_up.as_secs_f64(),
            targets: self.descriptions.clone(),
            measurements,
        };
        if let Some(path) = &self.results {
            write_file(path, &format!("{}\n", json!(results)))?;
        }
        check_runs(&results.runs())?;
        match results.measurements {
            _ if global.json => output::json(&json!(results)),
            // A matrix prints each row when it is finished.
            Measurements::Matrix(_) => show::environment(&results.disks[1], &results.host),
            _ => output::line(results.render().text),
        }
    }
}

/// Runs `flotilla-lab bench plot`. It refuses results with a consistency violation.
pub fn plot(args: &PlotArgs) -> Result<()> {
    for path in &args.results {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let results: Results = serde_json::from_str(&text).map_err(|error| {
            exit::usage_error(format!("{} is not a file that --results wrote: {error}", path.display()))
        })?;
        check_runs(&results.runs())?;
        let rendered = results.render();
        write_file(&path.with_extension("svg"), &rendered.svg)?;
        output::line(rendered.text)?;
    }
    Ok(())
}

fn write_file(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
