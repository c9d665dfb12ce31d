//! The results of `bench migration` and their text output.

use anyhow::Result;
use flotilla_bench::{HostInfo, median};
use flotilla_cli::output;
use serde::Serialize;

use super::cancel::CancelResult;
use super::freeze::FreezeResult;
use super::restore::RestoreResult;
use super::upload::BackupResult;
use crate::bench::format_memory;

/// The results of `bench migration`. This is also its JSON output.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct MigrationReport {
    /// The number of nodes in the cluster.
    pub nodes: usize,
    /// The measured freezes, all with `freeze_until` set to `pinned`.
    pub freezes: Vec<FreezeResult>,
    /// The measured cancellations.
    pub cancels: Vec<CancelResult>,
    /// The measured full backups.
    pub backups: Vec<BackupResult>,
    /// The measured restore, or `None` without `--restore-into`.
    pub restore: Option<RestoreResult>,
    /// The number of acknowledged writes during freezes and cancellations.
    pub writes: u64,
    /// The number of writes that failed or were refused because of a freeze.
    pub refused: u64,
    /// A description of each key that failed verification.
    pub violations: Vec<String>,
    /// The host on which the benchmark ran.
    pub host: Option<HostInfo>,
}

impl MigrationReport {
    /// Prints the results as text.
    pub fn show(&self) -> Result<()> {
        self.show_freezes()?;
        for result in &self.cancels {
            output::line(format_args!(
                "cancelled in {:<8} response after {:.0} ms, writable after {:.0} ms, cleaned up after {:.0} \
                 ms",
                result.state, result.response_ms, result.writable_ms, result.cleanup_ms
            ))?;
        }
        self.show_backups()?;
        if let Some(restored) = &self.restore {
            let RestoreResult { groups, served_s, replicated_s, mib_per_s, .. } = restored;
            output::line(format_args!(
                "restored into {groups} groups: serving after {served_s:.1} s, fully replicated after \
                 {replicated_s:.1} s, {mib_per_s:.0} MiB/s{}{}",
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
        output::line(format_args!("{count} freezes of {groups} groups (--freeze-until pinned)"))?;
        output::line(format_args!("  all frozen after      {}", summarize(|result| result.barrier_ms)))?;
        output::line(format_args!("  all thawed after      {}", summarize(|result| result.read_only_ms)))?;
        output::line(format_args!("  longest write gap     {}", summarize(|result| result.client_gap_ms)))?;
        output::line(format_args!("  baseline gap          {}", summarize(|result| result.baseline_gap_ms)))
    }

    fn show_backups(&self) -> Result<()> {
        for result in &self.backups {
            let core = result
                .dump_mib_per_core_s
                .map_or(String::new(), |metric| format!(", {metric:.0} MiB/s per core"));
            output::line(format_args!(
                "dump    {:>6.0} MiB/s of keys and values{core}{}",
                result.dump_mib_per_s,
                format_cores(result.dump_cores)
            ))?;
            output::line(format_args!(
                "upload  {:>6.0} MiB/s of files{}; baseline S3 client {:.0} MiB/s, ratio {:.2}",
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
        let text = serde_json::to_value(MigrationReport::default()).expect("the report serializes");
        assert_eq!(text["writes"], 0);
        MigrationReport::default().show().expect("the report prints");
    }
}
