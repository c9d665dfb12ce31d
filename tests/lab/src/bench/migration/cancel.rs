//! How long a cancellation takes, at several moments.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_bench::GapMonitor;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::{Job, JobOptions, JobState};
use serde::Serialize;

use super::testbed::{Testbed, event_time_ms};

/// About how long dump and upload are made to last at least, so that they are met.
const PHASE_SECONDS_MIN: u64 = 3;
/// How long writers may take to be acknowledged again.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// One migration that was called off.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct CancelResult {
    /// In which state.
    pub state: String,
    /// Until the command was answered.
    pub response_ms: f64,
    /// Until every writer was acknowledged again.
    pub writable_ms: f64,
    /// Until everything was undone: files on the nodes, uploads and objects at the store.
    pub cleanup_ms: f64,
}

/// Calls off three migrations, each of which keeps the cluster read-only until its end.
pub async fn measure(testbed: &Testbed<'_>, gaps: &GapMonitor, number: u32) -> Result<Vec<CancelResult>> {
    let mut results = Vec::new();
    for state in [JobState::Setup, JobState::Dump, JobState::Upload] {
        let cancelled = measure_one(testbed, gaps, &format!("cancel-{number}-{state}"), state).await?;
        testbed.println(format_args!(
            "called off in {}: answered after {:.0} ms, writers were acknowledged after {:.0} ms, tidied up after {:.0} ms",
            cancelled.state, cancelled.response_ms, cancelled.writable_ms, cancelled.cleanup_ms
        ));
        results.push(cancelled);
    }
    Ok(results)
}

async fn measure_one(
    testbed: &Testbed<'_>,
    gaps: &GapMonitor,
    name: &str,
    state: JobState,
) -> Result<CancelResult> {
    let rate = testbed.args.bytes / testbed.nodes.len().max(1) as u64 / PHASE_SECONDS_MIN;
    let options = JobOptions {
        freeze_until: FreezeUntil::Done.into(),
        dump_bytes_per_second: if state == JobState::Dump { rate.max(1) } else { 0 },
        // What is sent has shrunk to half.
        upload_bytes_per_second: if state == JobState::Upload { (rate / 2).max(1) } else { 0 },
        ..testbed.options()
    };
    let id = testbed.start(name, options).await?;
    testbed.wait_for(id, |job| has_reached(job, state)).await?;
    let started = Instant::now();
    let ms = || started.elapsed().as_secs_f64() * 1e3;
    testbed.cancel(id).await?;
    let response_ms = ms();
    let writing = async {
        let all = gaps.wait_all_acknowledged(WRITABLE_TIMEOUT).await;
        all.then(ms).context("not every writer was acknowledged within a minute of the cancellation")
    };
    let cleanup = async {
        let job = testbed.wait_until_finished(id).await?;
        anyhow::Ok((job, ms()))
    };
    let (writable_ms, (job, cleanup_ms)) = tokio::try_join!(writing, cleanup)?;
    Ok(CancelResult { state: cancelled_in_state(&job), response_ms, writable_ms, cleanup_ms })
}

/// In the middle of it, as far as a record shows that.
fn has_reached(job: &Job, state: JobState) -> bool {
    let frozen = job.groups.iter().any(|group| group.ack.is_some());
    match state {
        _ if job.state() > state => true,
        JobState::Setup => frozen,
        _ => job.state() == state,
    }
}

/// The state that it was called off in.
fn cancelled_in_state(job: &Job) -> String {
    if job.state() != JobState::Cancelled {
        return format!("{}: too late", job.state());
    }
    let states = [JobState::Upload, JobState::Dump, JobState::Setup];
    let last = states.into_iter().find(|state| event_time_ms(job, &state.to_string()) > 0);
    last.unwrap_or(JobState::Init).to_string()
}
