//! `flotilla migration status --wait`: follows a job and shows its progress, rate and remaining time.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::rpc::with_timeout;
use flotilla_proto::migration_v1::{GetWorkerStatusResponse, Job, JobState, WatchRequest, WatchResponse};

use super::client::MigrationClient;
use super::{get, show};
use crate::GlobalArgs;
use crate::progress::Progress;
use crate::{exit, output, table};

/// The delay before the next endpoint is tried after a watch stream has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// The time after which an idle watch stream is dropped. Nodes send an update twice per second.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time without cleanup progress after which the command returns. Cleanup on a dead node or an
/// unreachable object store may never finish.
const CLEANUP_STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Follows job `id` until it has finished and its cleanup is complete or stalled. With `--json`, prints one
/// line per change. Fails unless the job succeeded.
pub async fn follow(global: &GlobalArgs, client: &MigrationClient, id: u64) -> Result<()> {
    let Some(first) = get(client, id).await?.job else {
        return Err(exit::failure(if id == 0 {
            "no migrations".to_owned()
        } else {
            format!("migration {id} not found")
        }));
    };
    let mut printer = ProgressPrinter { json: global.json, ..ProgressPrinter::default() };
    let id = first.id;
    printer.update(&first, &[])?;
    let mut attempt = 0usize;
    let mut last = first;
    while printer.should_continue(&last) {
        let endpoints = client.endpoints().await?;
        let address = &endpoints[attempt % endpoints.len()];
        attempt = attempt.wrapping_add(1);
        if let Some(newest) = watch_node(client, address, id, &mut printer).await? {
            last = newest;
        }
        if printer.should_continue(&last) {
            tokio::time::sleep(RECONNECT_DELAY).await;
            // The watched node may be down. Query the leader, which fails if the whole cluster is
            // unreachable.
            last = get(client, id).await?.job.ok_or_else(|| {
                exit::failure(format!("migration {id} was removed by `flotilla migration forget`"))
            })?;
            printer.update(&last, &[])?;
        }
    }
    drop(printer);
    report_result(global, &last)
}

/// Prints the updates of one node until its stream ends or idles, and returns the last state of the job.
async fn watch_node(
    client: &MigrationClient,
    address: &str,
    id: u64,
    printer: &mut ProgressPrinter,
) -> Result<Option<Job>> {
    let Ok(node) = client.connect(address) else { return Ok(None) };
    let opened = with_timeout(STREAM_IDLE_TIMEOUT, node.open(WatchRequest { id })).await;
    let Ok(mut stream) = opened else { return Ok(None) };
    let mut last = None;
    while let Ok(Ok(Some(WatchResponse { job: Some(job), workers }))) =
        tokio::time::timeout(STREAM_IDLE_TIMEOUT, stream.message()).await
    {
        printer.update(&job, &workers)?;
        if !printer.should_continue(last.insert(job)) {
            break;
        }
    }
    Ok(last)
}

fn report_result(global: &GlobalArgs, job: &Job) -> Result<()> {
    if !global.json {
        output::raw(&[show::text(job, &[]).as_bytes()])?;
    }
    if job.state() == JobState::Done { Ok(()) } else { Err(exit::silent_failure()) }
}

#[derive(Default)]
struct ProgressPrinter {
    json: bool,
    bar: Option<Progress>,
    last: Option<Job>,
    /// The last job state for which a line was printed.
    printed_state: Option<JobState>,
    /// The current job state, the time at which it was first seen, and the byte count at that time.
    rate_baseline: Option<(JobState, Instant, u64)>,
    /// The number of pending cleanup steps, and the time at which that number last changed.
    cleanup_pending: Option<(usize, Instant)>,
    /// Whether a worker had an error at the last update.
    was_failing: bool,
}

impl ProgressPrinter {
    /// Returns whether to keep watching. A pending thaw is always awaited, because the job's owner ensures
    /// that it completes.
    fn should_continue(&mut self, job: &Job) -> bool {
        if !job.state().is_terminal() || job.holds_freeze() {
            return true;
        }
        let pending = job.compensations.len();
        self.cleanup_pending.take_if(|(before, _)| *before != pending);
        pending > 0
            && self.cleanup_pending.get_or_insert((pending, Instant::now())).1.elapsed()
                < CLEANUP_STALL_TIMEOUT
    }

    fn update(&mut self, job: &Job, workers: &[GetWorkerStatusResponse]) -> Result<()> {
        let stale = self.last.as_ref().is_some_and(|last| last.revision > job.revision);
        if stale {
            return Ok(());
        }
        let failing = workers.iter().find(|node| !node.last_error.is_empty() && !job.state().is_terminal());
        let began_failing = !std::mem::replace(&mut self.was_failing, failing.is_some()) && failing.is_some();
        let changed = began_failing || self.last.as_ref() != Some(job);
        self.last = Some(job.clone());
        if self.json {
            return if changed { output::json(&show::json(job, workers)) } else { Ok(()) };
        }
        let mut line = self.format_line(job, workers);
        if let Some(node) = failing {
            line += &format!("  node {}: {}", node.node, node.last_error);
        }
        let bar = self.bar.get_or_insert_with(Progress::spinner);
        // Without a terminal, print only one line per state, and one when a worker begins to fail.
        if self.printed_state.replace(job.state()) == Some(job.state()) && !began_failing {
            bar.set_label(line);
        } else {
            bar.set_status(line);
        }
        Ok(())
    }

    fn format_line(&mut self, job: &Job, workers: &[GetWorkerStatusResponse]) -> String {
        let totals = job.totals();
        let state = job.state();
        let (done, total) = match state {
            JobState::Dump => (totals.bytes_dumped, totals.bytes_planned),
            JobState::Upload => (totals.bytes_uploaded, totals.bytes_files),
            _ => {
                let pending = job.compensations.len();
                let cleanup =
                    if pending > 0 { format!(", {pending} cleanup steps pending") } else { String::new() };
                return format!("{:>3} %  {state}{cleanup}", job.progress);
            }
        };
        let filled = (job.progress as usize * BAR_WIDTH / 100).min(BAR_WIDTH);
        let bar = format!("{}{}", "#".repeat(filled), "-".repeat(BAR_WIDTH - filled));
        let (speed, eta) = self.rate_and_eta(state, done, total);
        let retries: u64 = workers.iter().map(|node| node.part_retries).sum();
        let retries = if retries > 0 { format!("  {retries} retries") } else { String::new() };
        let done = table::format_bytes(done);
        let total = table::format_bytes(total);
        format!(
            "[{bar}] {:>3} %  {state}  {done}/{total}  {}/s  eta {eta}{retries}",
            job.progress,
            table::format_bytes(speed)
        )
    }

    /// Returns the average rate in the current state, in bytes per second, and the remaining time at that
    /// rate.
    fn rate_and_eta(&mut self, state: JobState, done: u64, total: u64) -> (u64, String) {
        let fresh = (state, Instant::now(), done);
        let (_, since, from) = *match &mut self.rate_baseline {
            Some(baseline) if baseline.0 == state => baseline,
            baseline => baseline.insert(fresh),
        };
        let speed = (done.saturating_sub(from) as f64 / since.elapsed().as_secs_f64().max(0.1)) as u64;
        let remaining_seconds = total.saturating_sub(done).checked_div(speed);
        (speed, remaining_seconds.map_or("?".to_owned(), |seconds| format!("{seconds} s")))
    }
}

/// The width of the progress bar, in characters.
const BAR_WIDTH: usize = 30;
