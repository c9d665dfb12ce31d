//! `flotilla-lab bench interference`: measures how much expensive requests or expiry slow down a writer.

use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use flotilla_bench::{Disturbance, measure_interference};
use flotilla_cli::{GlobalArgs, duration, output};
use serde_json::json;

use super::to_exit_error;

/// The flags of `bench interference`.
#[derive(Args, Debug)]
pub struct InterferenceArgs {
    /// The work that runs beside the measured writer
    case: Case,
    /// Time to measure the writer alone, and again beside that work
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    duration: Duration,
    /// Number of keys that expire together
    #[arg(long, value_name = "N", default_value_t = 640_000)]
    keys: u32,
    /// Time from the first write of those keys to their expiry
    #[arg(long, default_value = "40s", value_parser = duration::parse)]
    expire_after: Duration,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Case {
    /// Transactions of 1024 one-byte appends to a value of 7 MB in another group
    Appends,
    /// A thousand concurrent readers of a value of 7 MB in another group
    Gets,
    /// Many keys in all groups expire at the same moment
    Expiry,
}

/// Runs `flotilla-lab bench interference`.
pub async fn run(global: &GlobalArgs, args: InterferenceArgs) -> Result<()> {
    let (disturbance, work) = match args.case {
        Case::Appends => (Disturbance::Appends, "transactions applied"),
        Case::Gets => (Disturbance::Gets, "values read"),
        Case::Expiry => (Disturbance::Expiry { keys: args.keys, after: args.expire_after }, "keys removed"),
    };
    let measuring =
        measure_interference(&global.endpoints.0, &global.credentials, disturbance, args.duration);
    let report = Box::pin(measuring).await;
    let report = report.map_err(to_exit_error)?;
    if global.json {
        return output::json(&json!(report));
    }
    for (label, puts) in [("alone", report.alone), ("disturbed", report.disturbed)] {
        let (p50, p99, max) = (puts.p50_ms, puts.p99_ms, puts.max_ms);
        output::line(format_args!(
            "{label:<9} put: {p50:.1} ms (p50), {p99:.1} ms (p99), {max:.1} ms (worst)"
        ))?;
    }
    let ratio = report.disturbed.p50_ms / report.alone.p50_ms;
    let (elections, done) = (report.elections, report.work_done);
    output::line(format_args!("{ratio:.1} times the median; {elections} elections; {done} {work}"))
}
