//! All figures of a run.

use anyhow::Result;
use flotilla_bench::{Machine, middle};
use flotilla_cli::output;
use serde::Serialize;

use super::cancel::Cancelled;
use super::freeze::Frozen;
use super::restore::Restored;
use super::upload::Carried;
use crate::bench::memory;

/// All figures of a run.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Report {
    /// How many nodes the cluster has.
    pub nodes: usize,
    /// Freezes with `freeze_until` at `pinned`.
    pub freezes: Vec<Frozen>,
    /// Cancellations.
    pub cancels: Vec<Cancelled>,
    /// Whole migrations.
    pub carries: Vec<Carried>,
    /// The way back; none: it was not asked for.
    pub restore: Option<Restored>,
    /// Writes acknowledged.
    pub writes: u64,
    /// Writes refused, because of a freeze, or failed.
    pub refused: u64,
    /// Keys that were not as acknowledged.
    pub complaints: Vec<String>,
    /// What it was measured on.
    pub machine: Option<Machine>,
}

impl Report {
    /// For people.
    pub fn show(&self) -> Result<()> {
        self.show_freezes()?;
        for one in &self.cancels {
            output::line(format_args!(
                "called off in {:<8} answered after {:.0} ms, writable after {:.0} ms, tidied up after {:.0} ms",
                one.state, one.answered_ms, one.writable_ms, one.tidied_ms
            ))?;
        }
        self.show_carries()?;
        if let Some(restored) = &self.restore {
            let Restored { groups, served_s, replicated_s, mib_per_s, .. } = restored;
            output::line(format_args!(
                "restored into {groups} groups: served after {served_s:.1} s, on every replica after {replicated_s:.1} s: {mib_per_s:.0} MiB/s{}{}",
                cores(restored.cores),
                memory(restored.memory_mib)
            ))?;
        }
        output::line(format_args!(
            "{} writes acknowledged, {} refused or failed",
            self.writes, self.refused
        ))?;
        match &self.machine {
            Some(machine) => output::line(machine.words()),
            None => Ok(()),
        }
    }

    fn show_freezes(&self) -> Result<()> {
        let Some(first) = self.freezes.first() else { return Ok(()) };
        let shown = |figure: fn(&Frozen) -> f64| {
            let all: Vec<f64> = self.freezes.iter().map(figure).collect();
            let worst = all.iter().copied().fold(0.0, f64::max);
            format!("{:.0} ms (p50), {worst:.0} ms (worst)", middle(all))
        };
        let (count, groups) = (self.freezes.len(), first.groups);
        output::line(format_args!("{count} freezes of {groups} groups, until pinned"))?;
        output::line(format_args!("  all read-only after   {}", shown(|one| one.barrier_ms)))?;
        output::line(format_args!("  writable after        {}", shown(|one| one.read_only_ms)))?;
        output::line(format_args!("  writers waited        {}", shown(|one| one.client_gap_ms)))?;
        output::line(format_args!("  without a freeze      {}", shown(|one| one.peace_gap_ms)))
    }

    fn show_carries(&self) -> Result<()> {
        for one in &self.carries {
            let core =
                one.dump_mib_per_core_s.map_or(String::new(), |figure| format!(", {figure:.0} MiB/s a core"));
            output::line(format_args!(
                "dump    {:>6.0} MiB/s of keys and values{core}{}",
                one.dump_mib_per_s,
                cores(one.dump_cores)
            ))?;
            output::line(format_args!(
                "upload  {:>6.0} MiB/s of files{}; a plain client {:.0} MiB/s: ratio {:.2}",
                one.upload_mib_per_s,
                cores(one.upload_cores),
                one.plain_mib_per_s,
                one.upload_ratio
            ))?;
            output::line(format_args!(
                "        {:.0} MiB of keys and values in {} files of {:.0} MiB{}",
                one.raw_mib,
                one.files,
                one.files_mib,
                memory(one.memory_mib)
            ))?;
        }
        Ok(())
    }
}

fn cores(used: Option<f64>) -> String {
    used.map_or(String::new(), |used| format!(", {used:.1} cores"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_of_nothing_says_so() {
        let text = serde_json::to_value(Report::default()).expect("it is plain");
        assert_eq!(text["writes"], 0);
        Report::default().show().expect("stdout takes it");
    }
}
