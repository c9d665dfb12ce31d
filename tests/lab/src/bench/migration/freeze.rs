//! How long nobody can write: from pin to thaw as the record says, and as writers see it.

use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_bench::GapMonitor;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::JobOptions;
use serde::Serialize;

use super::testbed::Testbed;

/// How long nothing happens before each, for comparison.
const BASELINE_DURATION: Duration = Duration::from_secs(1);

/// One freeze that ended when every group was pinned.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct FreezeResult {
    /// How many groups.
    pub groups: usize,
    /// From the pin until every group had acknowledged that it is read-only.
    pub barrier_ms: f64,
    /// From the pin until every group was writable again.
    pub read_only_ms: f64,
    /// The longest time that any writer went without an acknowledgement.
    pub client_gap_ms: f64,
    /// The same in a second before.
    pub baseline_gap_ms: f64,
}

/// Freezes the cluster once.
pub async fn measure(testbed: &Testbed<'_>, gaps: &GapMonitor, number: u32) -> Result<FreezeResult> {
    gaps.reset_window();
    tokio::time::sleep(BASELINE_DURATION).await;
    let baseline = gaps.stats();
    gaps.reset_window();
    let options = JobOptions { freeze_until: FreezeUntil::Pinned.into(), ..testbed.options() };
    let id = testbed.start(&format!("freeze-{number}"), options).await?;
    let thawed = |job: &flotilla_proto::migration_v1::Job| {
        job.freeze.as_ref().is_some_and(|freeze| freeze.thawed_ms > 0)
    };
    let job = testbed.wait_for(id, thawed).await?;
    gaps.wait_all_acknowledged(BASELINE_DURATION).await;
    let during = gaps.stats();
    // Nothing is to be cancelled if it was over before: then there was little to carry.
    testbed.cancel(id).await?;
    testbed.wait_until_finished(id).await?;
    testbed.remove(&format!("freeze-{number}")).await?;
    let freeze = job.freeze.context("it was just there")?;
    let since = |at: u64| at.saturating_sub(freeze.started_ms) as f64;
    let result = FreezeResult {
        groups: job.groups.len(),
        barrier_ms: since(freeze.complete_ms),
        read_only_ms: since(freeze.thawed_ms),
        client_gap_ms: during.gap_ms,
        baseline_gap_ms: baseline.gap_ms,
    };
    testbed.println(format_args!(
        "freeze {number}: all read-only after {:.0} ms, writable after {:.0} ms; writers waited {:.0} ms ({:.0} ms without)",
        result.barrier_ms, result.read_only_ms, result.client_gap_ms, result.baseline_gap_ms
    ));
    Ok(result)
}
