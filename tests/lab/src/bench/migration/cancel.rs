//! Measures how long it takes to cancel a migration in each of its states.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_bench::GapMonitor;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::{Job, JobOptions, JobState};
use serde::Serialize;

use super::testbed::{Testbed, event_time_ms};

/// The approximate time to which rate limits stretch the dump or upload, so that the cancellation arrives
/// during it.
const PHASE_SECONDS_MIN: u64 = 3;
/// The time within which writes must succeed again after a cancellation.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The timings of one cancellation, in milliseconds since the cancel request was sent.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct CancelResult {
    /// The state in which the job was cancelled.
    pub state: String,
    /// The time until the response to the cancel request.
    pub response_ms: f64,
    /// The time until every writer had received an acknowledgement again.
    pub writable_ms: f64,
    /// The time until the job had removed its local files, uploads and objects.
    pub cleanup_ms: f64,
}

/// Cancels one migration each in the setup, dump and upload states. The jobs keep the cluster frozen until
/// they end, so writes resume only because of the cancellation.
pub async fn measure(testbed: &Testbed<'_>, gaps: &GapMonitor, number: u32) -> Result<Vec<CancelResult>> {
    let mut results = Vec::new();
    for state in [JobState::Setup, JobState::Dump, JobState::Upload] {
        let cancelled = measure_one(testbed, gaps, &format!("cancel-{number}-{state}"), state).await?;
        testbed.println(format_args!(
            "cancelled in {}: response after {:.0} ms, writable after {:.0} ms, cleaned up after {:.0} ms",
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
        // The uploaded files are compressed to half the size of the data.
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
        all.then(ms).context("some writers were still blocked a minute after the cancellation")
    };
    let cleanup = async {
        let job = testbed.wait_until_finished(id).await?;
        anyhow::Ok((job, ms()))
    };
    let (writable_ms, (job, cleanup_ms)) = tokio::try_join!(writing, cleanup)?;
    Ok(CancelResult { state: cancelled_in_state(&job), response_ms, writable_ms, cleanup_ms })
}

/// Returns whether `job` is in `state` or past it. Setup counts only once a group is frozen.
fn has_reached(job: &Job, state: JobState) -> bool {
    let frozen = job.groups.iter().any(|group| group.ack.is_some());
    match state {
        _ if job.state() > state => true,
        JobState::Setup => frozen,
        _ => job.state() == state,
    }
}

/// Returns the state in which `job` was cancelled, or its final state if the cancellation came too late.
fn cancelled_in_state(job: &Job) -> String {
    if job.state() != JobState::Cancelled {
        return format!("{} (cancelled too late)", job.state());
    }
    let states = [JobState::Upload, JobState::Dump, JobState::Setup];
    let last = states.into_iter().find(|state| event_time_ms(job, &state.to_string()) > 0);
    last.unwrap_or(JobState::Init).to_string()
}
