//! Load on a cluster, from its start to its end.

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

/// Workers at work. Dropping it ends them at once, and what was in flight is then missing in the record: a record is
/// only good for a verdict after [`Workload::stop`].
#[derive(Debug)]
pub struct Workload {
    keys: Vec<Arc<KeyPool>>,
    rate_limiter: Arc<RateLimiter>,
    stop: CancellationToken,
    acks: watch::Receiver<u64>,
    workers: JoinSet<WorkloadStats>,
}

/// What became of the operations of a load.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WorkloadStats {
    /// Acknowledged.
    pub ok: u64,
    /// Certainly not done.
    pub failed: u64,
    /// Of unknown outcome.
    pub unknown: u64,
    /// Every key that was used.
    pub keys: Vec<String>,
    /// What happened how often: `batches_done`, `batches_undone` (a compare failed), `scans`, `expired` (a value was seen, and
    /// gone later).
    pub counters: BTreeMap<&'static str, u64>,
}

impl WorkloadStats {
    pub(crate) fn increment(&mut self, name: &'static str) {
        *self.counters.entry(name).or_default() += 1;
    }
}

/// Too few operations were acknowledged in time.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{acked} of {expected} operations were acknowledged within {:.1} s", timeout.as_secs_f64())]
pub struct StalledError {
    /// How many were.
    pub acked: u64,
    /// How many were waited for.
    pub expected: u64,
    /// How long.
    pub timeout: Duration,
}

impl Workload {
    /// Starts the plan's workers. They connect by themselves, for as long as it takes.
    pub fn start(options: WorkloadOptions, context: &WorkloadContext) -> Self {
        let (options, stop) = (Arc::new(options), CancellationToken::new());
        let rate_limiter = Arc::new(RateLimiter::new(&options));
        let (counter, acks) = watch::channel(0);
        let key_groups = options.clients.div_ceil(options.workers_per_key());
        let keys: Vec<_> =
            (0..key_groups).map(|key_group| Arc::new(KeyPool::new(&options, key_group))).collect();
        let mut workers = JoinSet::new();
        for number in 0..options.clients {
            let worker = Worker {
                number: number as u64,
                options: options.clone(),
                rate_limiter: rate_limiter.clone(),
                context: context.clone(),
                keys: keys[number / options.workers_per_key()].clone(),
                stop: stop.clone(),
                acks: counter.clone(),
            };
            workers.spawn(worker.run());
        }
        Self { keys, rate_limiter, stop, acks, workers }
    }

    /// When so much time has passed, all workers together do `rate` operations a second at most, until [`Workload::unthrottle`].
    pub fn throttle_after(&self, after: Duration, rate: u32) {
        self.rate_limiter.throttle_from(Instant::now() + after, rate);
    }

    /// Each worker is as fast as planned again, at once.
    pub fn unthrottle(&self) {
        self.rate_limiter.unthrottle();
    }

    /// How many operations have been acknowledged so far.
    pub fn acked(&self) -> u64 {
        *self.acks.borrow()
    }

    /// The same number, to be watched.
    pub fn acks(&self) -> watch::Receiver<u64> {
        self.acks.clone()
    }

    /// Waits until so many more operations have been acknowledged: there is traffic, and it gets through.
    pub async fn wait_for_acks(&self, count: u64, max_wait: Duration) -> Result<(), StalledError> {
        let mut acks = self.acks.clone();
        let before = *acks.borrow_and_update();
        let reached = timeout(max_wait, acks.wait_for(|acked| *acked >= before + count)).await;
        match reached {
            Ok(Ok(_)) => Ok(()),
            _ => Err(StalledError { acked: self.acked() - before, expected: count, timeout: max_wait }),
        }
    }

    /// Waits until all workers have done what the plan limits them to.
    pub async fn join(mut self) -> WorkloadStats {
        let mut total = WorkloadStats::default();
        while let Some(stats) = self.workers.join_next().await {
            // A worker that panicked must not look like one with nothing to tell.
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

    /// Lets each worker finish the operation in flight, and no further one.
    pub async fn stop(self) -> WorkloadStats {
        self.stop.cancel();
        self.join().await
    }
}
