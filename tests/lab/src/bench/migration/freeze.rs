//! How long nobody can write: from pin to thaw as the record says, and as writers see it.

use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_bench::Gaps;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::Options;
use serde::Serialize;

use super::testbed::Testbed;

/// How long nothing happens before each, for comparison.
const PEACE: Duration = Duration::from_secs(1);

/// One freeze that ended when every group was pinned.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Frozen {
    /// How many groups.
    pub groups: usize,
    /// From the pin until every group had acknowledged that it is read-only.
    pub barrier_ms: f64,
    /// From the pin until every group was writable again.
    pub read_only_ms: f64,
    /// The longest time that any writer went without an acknowledgement.
    pub client_gap_ms: f64,
    /// The same in a second before.
    pub peace_gap_ms: f64,
}

/// Freezes the cluster once.
pub async fn measure(testbed: &Testbed<'_>, gaps: &Gaps, number: u32) -> Result<Frozen> {
    gaps.open();
    tokio::time::sleep(PEACE).await;
    let peace = gaps.seen();
    gaps.open();
    let options = Options { freeze_until: FreezeUntil::Pinned.into(), ..testbed.options() };
    let id = testbed.start(&format!("freeze-{number}"), options).await?;
    let thawed = |record: &flotilla_proto::migration_v1::Record| {
        record.freeze.as_ref().is_some_and(|freeze| freeze.thawed_ms > 0)
    };
    let record = testbed.until(id, thawed).await?;
    gaps.all_acknowledged(PEACE).await;
    let seen = gaps.seen();
    // Nothing is to be cancelled if it was over before: then there was little to carry.
    testbed.cancel(id).await?;
    testbed.over(id).await?;
    testbed.remove(&format!("freeze-{number}")).await?;
    let freeze = record.freeze.context("it was just there")?;
    let since = |at: u64| at.saturating_sub(freeze.started_ms) as f64;
    let frozen = Frozen {
        groups: record.groups.len(),
        barrier_ms: since(freeze.complete_ms),
        read_only_ms: since(freeze.thawed_ms),
        client_gap_ms: seen.gap_ms,
        peace_gap_ms: peace.gap_ms,
    };
    testbed.note(format_args!(
        "freeze {number}: all read-only after {:.0} ms, writable after {:.0} ms; writers waited {:.0} ms ({:.0} ms without)",
        frozen.barrier_ms, frozen.read_only_ms, frozen.client_gap_ms, frozen.peace_gap_ms
    ));
    Ok(frozen)
}
