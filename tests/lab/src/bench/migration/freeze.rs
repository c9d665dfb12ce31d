//! Measures the write outage caused by a freeze, both from the job's timestamps and as writers experience it.

use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_bench::GapMonitor;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::JobOptions;
use serde::Serialize;

use super::testbed::Testbed;

/// The length of the baseline window before each freeze.
const BASELINE_DURATION: Duration = Duration::from_secs(1);

/// The timings of one freeze that ends as soon as every group holds a checkpoint.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct FreezeResult {
    /// The number of frozen groups.
    pub groups: usize,
    /// The time from the start of the freeze until every group had acknowledged it.
    pub barrier_ms: f64,
    /// The time from the start of the freeze until every group was thawed.
    pub read_only_ms: f64,
    /// The longest time that any writer went without an acknowledgement.
    pub client_gap_ms: f64,
    /// The longest such gap in the baseline window.
    pub baseline_gap_ms: f64,
}

/// Starts a migration, measures its freeze, and cancels it after the thaw.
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
    // With little data the job may already be done, in which case there is nothing to cancel.
    testbed.cancel(id).await?;
    testbed.wait_until_finished(id).await?;
    testbed.delete_dump(&format!("freeze-{number}")).await?;
    let freeze = job.freeze.context("the thawed job has no freeze record")?;
    let since = |at: u64| at.saturating_sub(freeze.started_ms) as f64;
    let result = FreezeResult {
        groups: job.groups.len(),
        barrier_ms: since(freeze.complete_ms),
        read_only_ms: since(freeze.thawed_ms),
        client_gap_ms: during.gap_ms,
        baseline_gap_ms: baseline.gap_ms,
    };
    testbed.println(format_args!(
        "freeze {number}: frozen after {:.0} ms, thawed after {:.0} ms; longest write gap {:.0} ms (baseline \
         {:.0} ms)",
        result.barrier_ms, result.read_only_ms, result.client_gap_ms, result.baseline_gap_ms
    ));
    Ok(result)
}
