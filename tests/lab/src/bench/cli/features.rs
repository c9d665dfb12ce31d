//! `flotilla-lab bench features`: the table of all features.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use flotilla_cli::{GlobalArgs, ShutdownSignals, duration, exit, output};

use super::load::{parse_duration_or_zero, probe_disk};
use crate::bench::features::rows::{ROWS, Row};
use crate::bench::features::tools::{Tools, version};
use crate::bench::features::{Settings, measure_row, table};
use crate::bench::host::HostInfo;
use crate::bench::results::today;
use crate::node_binary::NodeBinary;

/// The flags of `bench features`.
#[derive(Args, Debug)]
pub struct FeaturesArgs {
    /// Names of rows, in which * stands for any text
    #[arg(value_name = "PATTERN", default_value = "*", value_delimiter = ',')]
    patterns: Vec<String>,
    /// Print the names of the selected rows, and measure nothing
    #[arg(long)]
    list: bool,
    /// Length of each measurement
    #[arg(long, default_value = "1s", value_parser = duration::parse)]
    duration: Duration,
    /// Unmeasured load before each measurement
    #[arg(long, default_value = "200ms", value_parser = parse_duration_or_zero)]
    warm_up: Duration,
    /// Measurements of each system; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    #[command(flatten)]
    binary: NodeBinary,
    /// Another flotilla binary, which takes turns with the first [default: none]
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Do not run etcd and Valkey
    #[arg(long)]
    no_peer: bool,
    /// The servers listen on the 500 ports after this one
    #[arg(long, value_name = "PORT", default_value_t = 17100, value_parser = value_parser!(u16).range(1024..65000))]
    base_port: u16,
    /// Directory on a disk in which to keep the servers' data until they stop
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Flotilla's repository, for scripts/tool.sh and the Python client
    #[arg(long, value_name = "DIR", default_value = ".")]
    repository: PathBuf,
    /// Flags for `flotilla up`, such as --groups 2
    #[arg(last = true, value_name = "FLAG")]
    cluster_flags: Vec<String>,
}

/// Runs `flotilla-lab bench features`.
pub async fn run(global: &GlobalArgs, args: FeaturesArgs) -> Result<()> {
    if global.json {
        return Err(exit::usage_error("`bench features` prints only a table: omit --json"));
    }
    if let Some(pattern) = args.patterns.iter().find(|pattern| !ROWS.iter().any(|row| row.matches(pattern))) {
        return Err(exit::usage_error(format!("no row matches {pattern:?}: see `bench features --list`")));
    }
    let is_selected = |row: &&Row| args.patterns.iter().any(|pattern| row.matches(pattern));
    let rows: Vec<_> = ROWS.iter().filter(is_selected).collect();
    if args.list {
        return rows.iter().try_for_each(|row| output::line(row.name));
    }
    let dir = args.dir.canonicalize().and_then(|parent| tempfile::TempDir::with_prefix_in("bench.", parent));
    let dir = dir.with_context(|| format!("cannot write to {}", args.dir.display()))?;
    let settings = Settings {
        binary: args.binary.path()?,
        baseline: args.baseline.map(std::path::absolute).transpose()?,
        has_peer: !args.no_peer,
        cluster_flags: args.cluster_flags,
        base_port: args.base_port,
        dir: dir.path().to_owned(),
        duration: args.duration,
        warm_up: args.warm_up,
        rounds: args.rounds,
        tools: Tools::new(std::path::absolute(args.repository)?),
    };
    let mut signals = ShutdownSignals::listen()?.with_hangup()?;
    tokio::select! {
        result = Box::pin(print_table(&rows, &settings)) => result,
        signal = signals.next() => Err(exit::failure(format!("interrupted by {signal}"))),
    }
}

/// Prints each row when it is finished. A row that fails does not stop the others.
async fn print_table(rows: &[&Row], settings: &Settings) -> Result<()> {
    let host = HostInfo::detect();
    let disk = probe_disk(&settings.dir)?;
    let mut versions = Vec::new();
    for binary in [&settings.binary].into_iter().chain(&settings.baseline) {
        versions.push([&[version(binary).await?], &settings.cluster_flags[..]].concat().join(" "));
    }
    output::line(table::header(settings))?;
    let mut failed = Vec::new();
    for row in rows {
        match Box::pin(measure_row(row, settings)).await {
            Ok(samples) => output::line(table::row_line(row, &samples, settings))?,
            Err(error) => {
                output::stderr_line(format_args!("{} has failed: {error:#}", row.name));
                failed.push(row.name);
            }
        }
    }
    versions.extend(settings.tools.peer_versions().await?);
    output::line(format_args!("\n- date: {}\n- host: {}", today(), host.describe()))?;
    output::line(format_args!("- fsync: {} us (p50) on {}", disk.fsync_p50_us, disk.file_system))?;
    output::line(format_args!(
        "- {} rounds of {:?}: {}",
        settings.rounds,
        settings.duration,
        versions.join("; ")
    ))?;
    if failed.is_empty() {
        Ok(())
    } else {
        Err(exit::failure(format!("rows have failed: {}", failed.join(", "))))
    }
}
