//! Executes one run against one target: prefill, warm-up, measurement and verification.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use crate::bench::error::BenchError;
use crate::bench::op::Op;
use crate::bench::pacer::Pacer;
use crate::bench::plan::{BenchPlan, LoadMode};
use crate::bench::prefill::{self, prefill};
use crate::bench::processes::{Processes, ResourceUsage};
use crate::bench::progress::RunProgress;
use crate::bench::report::{BenchReport, RawResults};
use crate::bench::stats::{LatencyRecorder, histogram};
use crate::bench::store::Store;
use crate::bench::target_state::{TargetState, WATCHED_KEYS};
use crate::bench::verify::Verifier;
use crate::bench::worker::{RunState, Worker};

/// The time between two progress updates.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The number of concurrent operations while reading back.
const READ_BACK_CONCURRENCY: usize = 64;

/// A callback that receives progress updates.
pub type ProgressCallback<'a> = &'a dyn Fn(&RunProgress);

/// Runs `plan`, which must have been validated. The clients share the connections in `stores`, which must not
/// be empty.
///
/// # Errors
/// Returns [`BenchError::Fill`] if the keys for a read workload cannot be written.
pub async fn run<S: Store>(
    target_state: &mut TargetState,
    stores: &[S],
    plan: &BenchPlan,
    servers: &Processes,
    on_progress: ProgressCallback<'_>,
) -> Result<BenchReport, BenchError> {
    if plan.op.needs_existing_keys() && !target_state.filled {
        let fill_plan = BenchPlan { load_mode: LoadMode::ClosedLoop, ..plan.clone() };
        let shared = Arc::new(new_run_state(target_state, &fill_plan, Duration::ZERO));
        let workers = new_workers(target_state, stores, &shared, prefill::WORKERS);
        prefill(workers, plan, servers, on_progress).await?;
        target_state.filled = true;
    }
    let shared = Arc::new(new_run_state(target_state, plan, plan.duration));
    let workers = new_workers(target_state, stores, &shared, plan.clients);
    let clients = workers.into_iter().map(Worker::run).collect();
    let measurement = measure(&shared, clients, servers, on_progress).await;
    on_progress(&RunProgress::Verifying);
    read_back(target_state, stores, &shared).await;
    Ok(BenchReport::new(target_state.target, plan, collect_results(&shared, measurement)))
}

fn new_run_state(target_state: &mut TargetState, plan: &BenchPlan, duration: Duration) -> RunState {
    let is_append = plan.op == Op::Append;
    let keys = if is_append { target_state.append_keys(plan) } else { TargetState::keys(plan) };
    let verifier = match is_append {
        true => Arc::new(Verifier::new(plan.keys, WATCHED_KEYS)),
        false => target_state.verifier.clone(),
    };
    let begin = Instant::now();
    let measured_from = begin + plan.warm_up;
    let nanos = measured_from.saturating_duration_since(target_state.epoch).as_nanos();
    RunState {
        keys,
        inserts: target_state.inserts.clone(),
        values: target_state.codec.clone(),
        verifier,
        recorder: LatencyRecorder::new(u64::try_from(nanos).unwrap_or(u64::MAX)),
        pacer: Pacer::new(plan.load_mode, begin, measured_from + duration),
        epoch: target_state.epoch,
        measured_from,
        acknowledged: AtomicU64::new(0),
        plan: plan.clone(),
    }
}

fn new_workers<S: Store>(
    target_state: &mut TargetState,
    stores: &[S],
    shared: &Arc<RunState>,
    count: usize,
) -> Vec<Worker<S>> {
    let new_worker = |index: usize| {
        let store = stores[index % stores.len()].clone();
        Worker::new(store, shared.clone(), index, target_state.allocate_client_id())
    };
    (0..count).map(new_worker).collect()
}

/// The data that [`measure`] samples while the clients run.
struct Measurement {
    latencies: Histogram<u64>,
    ops_by_second: Vec<u64>,
    client_usage: (ResourceUsage, ResourceUsage),
    server_usage: Option<(ResourceUsage, ResourceUsage)>,
    elapsed: Duration,
}

async fn measure(
    shared: &RunState,
    mut clients: JoinSet<()>,
    servers: &Processes,
    on_progress: ProgressCallback<'_>,
) -> Measurement {
    let begin = tokio::time::Instant::from_std(shared.measured_from);
    warm_up(shared, begin, on_progress).await;
    shared.pacer.skip_backlog(shared.measured_from);
    let this_process = Processes::current();
    let before = (this_process.usage(), servers.usage());
    let mut latencies = histogram();
    let mut ops_by_second = Vec::new();
    let end = begin + shared.plan.duration;
    let mut tick = begin;
    while tick < end {
        tick = (tick + PROGRESS_INTERVAL).min(end);
        tokio::time::sleep_until(tick).await;
        let mut latest = histogram();
        shared.recorder.drain_into(&mut latest);
        on_progress(&measuring_progress(shared, &latest));
        if (ops_by_second.len() as u64) < shared.plan.duration.as_secs() {
            ops_by_second.push(latest.len());
        }
        latencies.add(&latest).expect("the histograms have the same bounds");
    }
    let after = (this_process.usage(), servers.usage());
    // A panic in a client is a bug in the benchmark, so propagate it.
    while clients.join_next().await.transpose().expect("clients do not panic").is_some() {}
    shared.recorder.drain_into(&mut latencies);
    Measurement {
        latencies,
        ops_by_second,
        client_usage: (before.0, after.0),
        server_usage: (!servers.is_empty()).then_some((before.1, after.1)),
        elapsed: shared.measured_from.elapsed(),
    }
}

async fn warm_up(shared: &RunState, deadline: tokio::time::Instant, on_progress: ProgressCallback<'_>) {
    let mut previous = 0;
    while tokio::time::Instant::now() < deadline {
        tokio::time::sleep_until(deadline.min(tokio::time::Instant::now() + PROGRESS_INTERVAL)).await;
        let acknowledged = shared.acknowledged.load(Ordering::Relaxed);
        on_progress(&RunProgress::WarmingUp { ops_per_s: acknowledged - previous });
        previous = acknowledged;
    }
}

fn measuring_progress(shared: &RunState, latest: &Histogram<u64>) -> RunProgress {
    RunProgress::Measuring {
        second: shared.measured_from.elapsed().as_secs_f64().round() as u64,
        total: shared.plan.duration.as_secs_f64().round() as u64,
        ops_per_s: latest.len(),
        p50_us: latest.value_at_quantile(0.5),
        p99_us: latest.value_at_quantile(0.99),
        errors: shared.recorder.errors(),
    }
}

fn collect_results(shared: &RunState, measurement: Measurement) -> RawResults {
    let end = shared.measured_from + shared.plan.duration;
    // Count the gap between the last acknowledgement and the end of the run.
    shared.recorder.record_gap_until(shared.nanos_since_epoch(end));
    let unstarted: Vec<_> =
        shared.pacer.unstarted().into_iter().filter(|due| *due >= shared.measured_from).collect();
    unstarted.iter().for_each(|due| shared.recorder.record_incomplete(end.saturating_duration_since(*due)));
    let mut latencies = measurement.latencies;
    shared.recorder.drain_into(&mut latencies);
    RawResults {
        latencies,
        ops_by_second: measurement.ops_by_second,
        unstarted: unstarted.len() as u64,
        errors: shared.recorder.errors(),
        first_error: shared.recorder.first_error(),
        longest_gap: shared.recorder.longest_gap(),
        elapsed: measurement.elapsed,
        client_usage: measurement.client_usage,
        server_usage: measurement.server_usage,
        findings: shared.verifier.finish_run(),
    }
}

/// Reads every watched key after the clients have stopped.
async fn read_back<S: Store>(target_state: &mut TargetState, stores: &[S], shared: &Arc<RunState>) {
    let is_append = shared.plan.op == Op::Append;
    let id = target_state.allocate_client_id();
    let verify_key = |(index, key): (usize, u32)| {
        let mut store = stores[index % stores.len()].clone();
        let shared = shared.clone();
        async move {
            let result = if is_append {
                let found = store.get(shared.keys.name(key)).await;
                found.map(|value| {
                    shared.verifier.check_appended(key, &value.unwrap_or_default(), &shared.values)
                })
            } else {
                Worker::new(store, shared.clone(), index, id).get(key).await
            };
            if let Err(error) = result {
                shared
                    .verifier
                    .record_violation(format_args!("key {key} could not be read back: {}", error.message));
            }
        }
    };
    stream::iter(shared.verifier.watched_keys().enumerate().map(verify_key))
        .buffer_unordered(READ_BACK_CONCURRENCY)
        .collect::<()>()
        .await;
}
