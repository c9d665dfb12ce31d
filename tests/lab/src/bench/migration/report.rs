//! All figures of a run.

use anyhow::Result;
use flotilla_bench::{HostInfo, median};
use flotilla_cli::output;
use serde::Serialize;

use super::cancel::CancelResult;
use super::freeze::FreezeResult;
use super::restore::RestoreResult;
use super::upload::BackupResult;
use crate::bench::format_memory;

/// All figures of a run.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct MigrationReport {
    /// How many nodes the cluster has.
    pub nodes: usize,
    /// Freezes with `freeze_until` at `pinned`.
    pub freezes: Vec<FreezeResult>,
    /// Cancellations.
    pub cancels: Vec<CancelResult>,
    /// Whole migrations.
    pub backups: Vec<BackupResult>,
    /// The way back; none: it was not asked for.
    pub restore: Option<RestoreResult>,
    /// Writes acknowledged.
    pub writes: u64,
    /// Writes refused, because of a freeze, or failed.
    pub refused: u64,
    /// Keys that were not as acknowledged.
    pub violations: Vec<String>,
    /// What it was measured on.
    pub host: Option<HostInfo>,
}

impl MigrationReport {
    /// For people.
    pub fn show(&self) -> Result<()> {
        self.show_freezes()?;
        for result in &self.cancels {
            output::line(format_args!(
                "called off in {:<8} answered after {:.0} ms, writable after {:.0} ms, tidied up after {:.0} ms",
                result.state, result.response_ms, result.writable_ms, result.cleanup_ms
            ))?;
        }
        self.show_backups()?;
        if let Some(restored) = &self.restore {
            let RestoreResult { groups, served_s, replicated_s, mib_per_s, .. } = restored;
            output::line(format_args!(
                "restored into {groups} groups: served after {served_s:.1} s, on every replica after {replicated_s:.1} s: {mib_per_s:.0} MiB/s{}{}",
                format_cores(restored.cores),
                format_memory(restored.memory_mib)
            ))?;
        }
        output::line(format_args!(
            "{} writes acknowledged, {} refused or failed",
            self.writes, self.refused
        ))?;
        match &self.host {
            Some(host) => output::line(host.describe()),
            None => Ok(()),
        }
    }

    fn show_freezes(&self) -> Result<()> {
        let Some(first) = self.freezes.first() else { return Ok(()) };
        let summarize = |metric: fn(&FreezeResult) -> f64| {
            let all: Vec<f64> = self.freezes.iter().map(metric).collect();
            let worst = all.iter().copied().fold(0.0, f64::max);
            format!("{:.0} ms (p50), {worst:.0} ms (worst)", median(all))
        };
        let (count, groups) = (self.freezes.len(), first.groups);
        output::line(format_args!("{count} freezes of {groups} groups, until pinned"))?;
        output::line(format_args!("  all read-only after   {}", summarize(|result| result.barrier_ms)))?;
        output::line(format_args!("  writable after        {}", summarize(|result| result.read_only_ms)))?;
        output::line(format_args!("  writers waited        {}", summarize(|result| result.client_gap_ms)))?;
        output::line(format_args!("  without a freeze      {}", summarize(|result| result.baseline_gap_ms)))
    }

    fn show_backups(&self) -> Result<()> {
        for result in &self.backups {
            let core = result
                .dump_mib_per_core_s
                .map_or(String::new(), |metric| format!(", {metric:.0} MiB/s a core"));
            output::line(format_args!(
                "dump    {:>6.0} MiB/s of keys and values{core}{}",
                result.dump_mib_per_s,
                format_cores(result.dump_cores)
            ))?;
            output::line(format_args!(
                "upload  {:>6.0} MiB/s of files{}; a plain client {:.0} MiB/s: ratio {:.2}",
                result.upload_mib_per_s,
                format_cores(result.upload_cores),
                result.baseline_mib_per_s,
                result.upload_ratio
            ))?;
            output::line(format_args!(
                "        {:.0} MiB of keys and values in {} files of {:.0} MiB{}",
                result.raw_mib,
                result.files,
                result.files_mib,
                format_memory(result.memory_mib)
            ))?;
        }
        Ok(())
    }
}

fn format_cores(used: Option<f64>) -> String {
    used.map_or(String::new(), |used| format!(", {used:.1} cores"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_report_serializes_and_prints() {
        let text = serde_json::to_value(MigrationReport::default()).expect("it is plain");
        assert_eq!(text["writes"], 0);
        MigrationReport::default().show().expect("stdout takes it");
    }
}
