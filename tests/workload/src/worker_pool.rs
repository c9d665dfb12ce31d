//! Starts, throttles and stops the workers of a client workload.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::WorkloadContext;
use crate::keys::KeyPool;
use crate::options::WorkloadOptions;
use crate::rate_limit::RateLimiter;
use crate::worker::Worker;

/// A handle to the running workers.
///
/// Dropping it aborts them, and their operations in flight are then missing from the history. Check a history
/// only after [`Workload::stop`] or [`Workload::join`].
#[derive(Debug)]
pub struct Workload {
    keys: Vec<Arc<KeyPool>>,
    rate_limiter: Arc<RateLimiter>,
    stop: CancellationToken,
    acks: watch::Receiver<u64>,
    workers: JoinSet<WorkloadStats>,
}

/// The handles through which a [`Workload`] paces, stops and observes one worker.
#[derive(Clone)]
pub(crate) struct WorkerControl {
    pub rate_limiter: Arc<RateLimiter>,
    pub stop: CancellationToken,
    /// The number of acknowledged operations of all workers.
    pub acks: watch::Sender<u64>,
}

/// The outcomes of a workload's operations. A transaction or a scan counts as one operation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WorkloadStats {
    /// The number of acknowledged operations.
    pub ok: u64,
    /// The number of operations that were definitely not applied.
    pub failed: u64,
    /// The number of operations with an unknown outcome.
    pub unknown: u64,
    /// Every key that was used.
    pub keys: Vec<String>,
    /// Coverage counters: `shard_txns_done`, `shard_txns_else` (a comparison in the transaction failed),
    /// `scans`, `increments`, `repeats` (a write with an idempotency key succeeded in a later call) and
    /// `expired` (a worker saw a value with a short TTL and later found it gone).
    ///
    /// `gateway_ops` counts the acknowledged requests through the gateway, and `gateway_repeats` those that
    /// succeeded after an earlier call had an unknown outcome.
    pub counters: BTreeMap<&'static str, u64>,
}

impl WorkloadStats {
    pub(crate) fn increment(&mut self, name: &'static str) {
        *self.counters.entry(name).or_default() += 1;
    }
}

/// The error returned when too few operations are acknowledged in time.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("only {acked} of {expected} operations were acknowledged within {:.1} s", timeout.as_secs_f64())]
pub struct StalledError {
    /// The number of operations acknowledged during the wait.
    pub acked: u64,
    /// The number of operations waited for.
    pub expected: u64,
    /// The timeout that expired.
    pub timeout: Duration,
}

impl Workload {
    /// Spawns the workers. Each keeps trying to connect until it succeeds or is stopped.
    pub fn start(options: WorkloadOptions, context: &WorkloadContext) -> Self {
        let options = Arc::new(options);
        let pool_count = options.clients.div_ceil(options.workers_per_key());
        let keys: Vec<_> =
            (0..pool_count).map(|pool_index| Arc::new(KeyPool::new(&options, pool_index))).collect();
        Self::spawn(&options, keys.clone(), |number, control| {
            let client_number = options.first_client + number as u64;
            let redis =
                context.redis("keys", number, client_number, options.seed).filter(|_| options.uses_gateway);
            let gateway = (options.uses_gateway && redis.is_none() && number % 2 == 1).then(|| {
                let rng = flotilla_env::Rng::new(options.seed).fork("gateway", number as u64);
                context.gateway(client_number, options.repeat_per_mille > 0, rng)
            });
            let worker = Worker {
                gateway,
                redis,
                number: number as u64,
                options: options.clone(),
                context: context.clone(),
                keys: keys[number / options.workers_per_key()].clone(),
                control,
            };
            worker.run()
        })
    }

    /// Spawns `options.clients` workers, which `new_worker` creates from their number.
    pub(crate) fn spawn<F: Future<Output = WorkloadStats> + Send + 'static>(
        options: &WorkloadOptions,
        keys: Vec<Arc<KeyPool>>,
        new_worker: impl Fn(usize, WorkerControl) -> F,
    ) -> Self {
        let rate_limiter = Arc::new(RateLimiter::new(options));
        let stop = CancellationToken::new();
        let (counter, acks) = watch::channel(0);
        let control = WorkerControl { rate_limiter: rate_limiter.clone(), stop: stop.clone(), acks: counter };
        let workers = (0..options.clients).map(|number| new_worker(number, control.clone())).collect();
        Self { keys, rate_limiter, stop, acks, workers }
    }

    /// Limits all workers together to `rate` operations per second, from `after` from now until
    /// the next call.
    pub fn throttle_after(&self, after: Duration, rate: u32) {
        self.rate_limiter.throttle_from(Instant::now() + after, rate);
    }

    /// Returns the number of operations acknowledged so far.
    pub fn acked(&self) -> u64 {
        *self.acks.borrow()
    }

    /// Waits until `count` more operations have been acknowledged.
    ///
    /// # Errors
    /// Returns a [`StalledError`] if that takes longer than `max_wait` or all workers exit first.
    pub async fn wait_for_acks(&self, count: u64, max_wait: Duration) -> Result<(), StalledError> {
        let mut acks = self.acks.clone();
        let before = *acks.borrow_and_update();
        let reached = timeout(max_wait, acks.wait_for(|acked| *acked >= before + count)).await;
        match reached {
            Ok(Ok(_)) => Ok(()),
            _ => Err(StalledError { acked: self.acked() - before, expected: count, timeout: max_wait }),
        }
    }

    /// Waits until every worker has finished its `ops_per_client` operations, and returns the totals.
    pub async fn join(mut self) -> WorkloadStats {
        let mut total = WorkloadStats::default();
        while let Some(stats) = self.workers.join_next().await {
            // Propagate a worker's panic instead of reporting it as a worker that did nothing.
            let stats = stats.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
            total.ok += stats.ok;
            total.failed += stats.failed;
            total.unknown += stats.unknown;
            for (name, count) in stats.counters {
                *total.counters.entry(name).or_default() += count;
            }
        }
        total.keys = self.keys.iter().flat_map(|keys| keys.used_keys()).collect();
        total
    }

    /// Stops the workers after their operations in flight, and returns the totals.
    pub async fn stop(self) -> WorkloadStats {
        self.stop.cancel();
        self.join().await
    }
}
