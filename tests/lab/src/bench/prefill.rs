//! Writes every key once, in batches, before a workload that reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::bench::error::BenchError;
use crate::bench::plan::BenchPlan;
use crate::bench::processes::Processes;
use crate::bench::progress::RunProgress;
use crate::bench::run::{PROGRESS_INTERVAL, ProgressCallback};
use crate::bench::store::Store;
use crate::bench::worker::Worker;

/// The number of workers that prefill concurrently.
pub const WORKERS: usize = 4;
/// The most keys, and the most bytes of values, that a worker writes at once.
const CHUNK_KEYS_MAX: usize = 4096;
const CHUNK_BYTES_MAX: usize = 2 << 20;
/// The maximum number of attempts to write one chunk.
const ATTEMPTS_MAX: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// The servers count as idle if they use less than a quarter of a core for this long.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// Writes the keys of `plan` through `workers`. It then waits for the servers to finish their compactions,
/// but no longer than the writes took, so that the next run is not charged for them.
pub async fn prefill<S: Store>(
    workers: Vec<Worker<S>>,
    plan: &BenchPlan,
    servers: &Processes,
    on_progress: ProgressCallback<'_>,
) -> Result<(), BenchError> {
    let started = Instant::now();
    let next = Arc::new(AtomicU64::new(0));
    let chunk_keys = (CHUNK_BYTES_MAX / plan.value_bytes).clamp(1, CHUNK_KEYS_MAX) as u32;
    let mut tasks: JoinSet<_> =
        workers.into_iter().map(|worker| write_chunks(worker, next.clone(), plan.keys, chunk_keys)).collect();
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            joined = tasks.join_next() => match joined {
                Some(result) => result.expect("workers do not panic")?,
                None => break,
            },
            _ = tick.tick() => {
                let done = next.load(Ordering::Relaxed).min(u64::from(plan.keys));
                on_progress(&RunProgress::Filling { done, total: plan.keys });
            }
        }
    }
    let deadline = Instant::now() + started.elapsed();
    while Instant::now() + IDLE_INTERVAL < deadline {
        let before = servers.usage().cpu;
        tokio::time::sleep(IDLE_INTERVAL).await;
        if servers.usage().cpu.saturating_sub(before) < IDLE_INTERVAL / 4 {
            break;
        }
    }
    Ok(())
}

async fn write_chunks<S: Store>(
    mut worker: Worker<S>,
    next: Arc<AtomicU64>,
    keys: u32,
    chunk_keys: u32,
) -> Result<(), BenchError> {
    loop {
        let first = u32::try_from(next.fetch_add(chunk_keys.into(), Ordering::Relaxed));
        let Some(first) = first.ok().filter(|first| *first < keys) else { return Ok(()) };
        let chunk = first..first.saturating_add(chunk_keys).min(keys);
        let mut result = worker.put_many(chunk.clone()).await;
        for _ in 1..ATTEMPTS_MAX {
            if result.is_ok() {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            result = worker.put_many(chunk.clone()).await;
        }
        let failed = chunk.len() as u64;
        result.map_err(|error| BenchError::Fill { failed, keys, first_error: error.message })?;
    }
}
