//! The workload of transactions across shards and of watchers, which [`flotilla_checker::txn`] checks.
//!
//! ```text
//! TxnWorkload::start   list clients: append to a few hot lists and read them     (list_append)
//!                      bank clients: transfer, rename, audit and write leases    (bank)
//!                        `-> send one-shot transactions and closures, abandon
//!                            some of them, and record their steps                (client)
//!                      watchers: follow those keys, stop and resume              (watcher)
//! TxnWorkload::finish  reads every key, and lets the watchers catch up
//! ```

mod bank;
mod client;
mod gateway_watch;
mod list_append;
mod watcher;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::txn::LIST_PREFIX;
use flotilla_env::Rng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::context::WorkloadContext;
use crate::keys::KeyPool;
use crate::options::WorkloadOptions;
use crate::worker_pool::{StalledError, WorkerControl, Workload, WorkloadStats};
use client::TxnClient;
use watcher::Watcher;

/// The number of lists in use at a time.
const LISTS: usize = 6;
/// The number of reads and appends after which a list is replaced by a fresh one.
const OPS_PER_LIST: u64 = 60;
/// The number of lists in one transaction of the final reads.
const FINAL_READ_KEYS: usize = 32;
/// The delay before a failed final read or a failed watch is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The options of a [`TxnWorkload`]. A cluster can run only one such workload, because its keys are fixed.
#[derive(Clone, Debug)]
pub struct TxnOptions {
    /// The seed for all random choices.
    pub seed: u64,
    /// The first client number. The workload uses one for each client and watcher, and one more.
    pub first_client: u64,
    /// The number of clients that append to lists and read them.
    pub list_clients: usize,
    /// The number of clients that use the bank's accounts and the keys with a short TTL.
    pub bank_clients: usize,
    /// The number of watchers. In turn, they watch everything, keep a cache, watch a prefix and watch one
    /// key.
    pub watchers: usize,
    /// Whether each watcher has a counterpart that uses the gateway. Those cannot follow a cutover.
    pub watches_gateway: bool,
    /// The range from which the minimum interval between the starts of a client's operations is drawn.
    pub think_time: Range<Duration>,
    /// The share of calls, per mille, that get a very short timeout or are dropped while they are in flight.
    pub short_timeout_per_mille: u32,
    /// How long a watcher stays stopped before it resumes from its cursor.
    pub watcher_pause: Range<Duration>,
    /// How long the cluster is certain to retain events. Pass zero if its clocks may jump far, or if the
    /// limit in bytes may be reached.
    pub retention: Duration,
    /// Whether every second client sends its one-shot transactions and scans through the gateway.
    pub uses_gateway: bool,
    /// Whether some transactions are repeated with an idempotency key.
    pub uses_idempotency_keys: bool,
    /// Whether the cluster has had version 3 from its start, so that events say where their transaction ends,
    /// and short scans and counts are read at one instant.
    pub marks_transactions: bool,
}

impl TxnOptions {
    /// Returns the default options with this seed.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            first_client: 700,
            list_clients: 3,
            bank_clients: 2,
            watchers: 4,
            watches_gateway: false,
            think_time: Duration::ZERO..Duration::from_millis(100),
            short_timeout_per_mille: 50,
            watcher_pause: Duration::ZERO..Duration::from_secs(1),
            retention: Duration::ZERO,
            uses_gateway: false,
            uses_idempotency_keys: true,
            marks_transactions: false,
        }
    }

    fn writers(&self) -> usize {
        self.list_clients + self.bank_clients
    }
}

/// A handle to the running clients and watchers.
///
/// Dropping it aborts them. Check a history only after [`TxnWorkload::finish`].
#[derive(Debug)]
pub struct TxnWorkload {
    options: Arc<TxnOptions>,
    context: WorkloadContext,
    lists: Arc<KeyPool>,
    /// `None` once they have been stopped.
    writers: Option<Workload>,
    finishing: CancellationToken,
    watchers: JoinSet<()>,
}

impl TxnWorkload {
    /// Spawns the clients and watchers. Each keeps trying to connect until it succeeds.
    pub fn start(options: TxnOptions, context: &WorkloadContext) -> Self {
        let pool_options = WorkloadOptions {
            clients: options.writers(),
            prefix: LIST_PREFIX.to_owned(),
            append_keys: LISTS,
            shared_keys: 0,
            ops_per_key: OPS_PER_LIST,
            ..WorkloadOptions::new(options.seed)
        };
        let options = Arc::new(options);
        let lists = Arc::new(KeyPool::new(&pool_options, 0));
        let writers = Workload::spawn(&pool_options, Vec::new(), |number, control| {
            run_writer(options.clone(), context.clone(), lists.clone(), number, control)
        });
        let finishing = CancellationToken::new();
        let mut watchers = JoinSet::new();
        for number in 0..options.watchers {
            watchers.spawn(Watcher::new(&options, context, number, finishing.clone()).run());
            if options.watches_gateway {
                watchers.spawn(
                    Watcher::new(&options, context, number, finishing.clone()).through_gateway().run(),
                );
            }
        }
        Self { options, context: context.clone(), lists, writers: Some(writers), finishing, watchers }
    }

    /// See [`Workload::throttle_after`].
    pub fn throttle_after(&self, after: Duration, rate: u32) {
        self.writers.iter().for_each(|writers| writers.throttle_after(after, rate));
    }

    /// Waits until `count` more operations have been acknowledged. Returns at once if no client is running.
    ///
    /// # Errors
    /// Returns a [`StalledError`] if that takes longer than `max_wait`.
    pub async fn wait_for_acks(&self, count: u64, max_wait: Duration) -> Result<(), StalledError> {
        match &self.writers {
            Some(writers) if self.options.writers() > 0 => writers.wait_for_acks(count, max_wait).await,
            _ => Ok(()),
        }
    }

    /// Stops the clients after their operations in flight. The watchers go on.
    pub async fn stop_writers(&mut self) {
        if let Some(writers) = self.writers.take() {
            writers.stop().await;
        }
    }

    /// Stops the clients, reads every list and account, and stops each watcher once it has caught up. Call it
    /// after all faults are healed.
    ///
    /// # Errors
    /// Names the step that had not completed after `timeout`.
    pub async fn finish(mut self, timeout: Duration) -> Result<(), String> {
        let deadline = Instant::now() + timeout;
        let late = |step: &str| format!("{step} did not complete within {timeout:?}");
        timeout_at(deadline, self.stop_writers()).await.map_err(|_| late("a transaction"))?;
        if self.options.writers() > 0 {
            let reading = timeout_at(deadline, Box::pin(self.read_all_keys())).await;
            reading.map_err(|_| late("the final read of the lists and accounts"))?;
        }
        self.finishing.cancel();
        let joining = timeout_at(deadline, self.watchers.join_all()).await;
        joining.map(drop).map_err(|_| late("the final sync of a watcher"))
    }

    async fn read_all_keys(&self) {
        let options =
            TxnOptions { short_timeout_per_mille: 0, uses_gateway: false, ..(*self.options).clone() };
        let number = options.writers() + options.watchers;
        let never = CancellationToken::new();
        let Some(client) = TxnClient::connect(Arc::new(options), &self.context, number, &never).await else {
            return;
        };
        let lists = self.lists.used_keys();
        let accounts = bank::all_keys();
        for keys in lists.chunks(FINAL_READ_KEYS).chain([&accounts[..]]) {
            while client.read(keys).await.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn run_writer(
    options: Arc<TxnOptions>,
    context: WorkloadContext,
    lists: Arc<KeyPool>,
    number: usize,
    control: WorkerControl,
) -> WorkloadStats {
    let rng = Rng::new(options.seed).fork("txn writer", number as u64);
    if let Some(client) = TxnClient::connect(options.clone(), &context, number, &control.stop).await {
        while !control.stop.is_cancelled() {
            let started = Instant::now();
            let is_acknowledged = match number < options.list_clients {
                true => Box::pin(list_append::run_one(&client, &lists, &rng)).await,
                false => Box::pin(bank::run_one(&client, &rng)).await,
            };
            control.acks.send_modify(|acks| *acks += u64::from(is_acknowledged));
            // A call that is refused at once must not turn this into a busy loop.
            let think_time = rng.duration(options.think_time.clone()).max(Duration::from_millis(1));
            control.stop.run_until_cancelled(control.rate_limiter.wait(started, think_time)).await;
        }
    }
    WorkloadStats::default()
}
