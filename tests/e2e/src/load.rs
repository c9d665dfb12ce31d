//! Background traffic that records a history for checking: appenders with one key each, and random clients on
//! shared keys. `flotilla-workload` runs and records each operation, and `flotilla-checker` checks them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_checker::check_appends;
use flotilla_checker::history::{Action, ByteString, Expected, OpOutcome, Operation};
use flotilla_client::Client;
use flotilla_workload::{Stopwatch, execute};
use rand::Rng;
use tokio::sync::{RwLock, RwLockWriteGuard};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;

/// The delay between two operations of one client. Ten clients still make thousands of operations in a test,
/// and leave most of the CPU to the cluster.
const OPERATION_INTERVAL: Duration = Duration::from_millis(3);

/// Running appenders, each with its own client and key.
pub struct Appenders {
    stop: CancellationToken,
    acked: Arc<AtomicU64>,
    /// Each append holds this lock in shared mode.
    appending: Arc<RwLock<()>>,
    tasks: JoinSet<AppendHistory>,
}

/// The appends of one appender.
pub struct AppendHistory {
    key: String,
    stopwatch: Stopwatch,
    operations: Vec<Operation>,
}

impl Appenders {
    /// Starts `count` appenders, which run until they are stopped.
    pub async fn start(cluster: &Cluster, count: usize) -> Self {
        let keys = (0..count).map(|index| format!("appender-{index}"));
        Self::start_on_keys(cluster, keys, OPERATION_INTERVAL).await
    }

    /// Starts one appender per key, each sleeping for `interval` between appends.
    pub async fn start_on_keys(
        cluster: &Cluster,
        keys: impl IntoIterator<Item = String>,
        interval: Duration,
    ) -> Self {
        let stop = CancellationToken::new();
        let acked = Arc::<AtomicU64>::default();
        let appending = Arc::<RwLock<()>>::default();
        let mut tasks = JoinSet::new();
        for key in keys {
            let appender = Appender { client: cluster.client().await, key, interval };
            tasks.spawn(appender.run(stop.clone(), acked.clone(), appending.clone()));
        }
        Self { stop, acked, appending, tasks }
    }

    /// Waits for the appends in flight. No others start until the guard is dropped.
    pub async fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.appending.write().await
    }

    /// Returns the number of appends acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.acked.load(Ordering::Relaxed)
    }

    /// Waits until `count` more appends have been acknowledged, which shows that traffic gets through.
    pub async fn wait_for_acks(&self, count: u64) {
        let expected = self.acked() + count;
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.acked() < expected {
            let acked = self.acked();
            assert!(
                Instant::now() < deadline,
                "{acked} appends acknowledged, {count} more were expected within 60 s"
            );
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops the appenders and returns their histories.
    pub async fn stop(self) -> Vec<AppendHistory> {
        self.stop.cancel();
        self.tasks.join_all().await
    }

    /// Stops the appenders and asserts that every acknowledged append was applied once and in order.
    pub async fn stop_and_verify(self, client: &Client) {
        verify_appends(client, &self.stop().await).await;
    }
}

/// Reads each appender's key and checks the value against its history.
pub async fn verify_appends(client: &Client, histories: &[AppendHistory]) {
    for AppendHistory { key, stopwatch, operations } in histories {
        assert!(
            operations.iter().any(is_acked),
            "{key}: no append was acknowledged, so the check is vacuous"
        );
        let read = Box::pin(execute(client, stopwatch, 0, key, Action::Get)).await;
        assert!(is_acked(&read), "get {key}: {:?}", read.outcome);
        let verdict = check_appends(&[&operations[..], &[read]].concat());
        assert!(verdict.passed() && verdict.keys == 1 && verdict.undecided.is_empty(), "{key}: {verdict:?}");
    }
}

fn is_acked(operation: &Operation) -> bool {
    matches!(operation.outcome, OpOutcome::Ok(_))
}

struct Appender {
    client: Client,
    key: String,
    interval: Duration,
}

impl Appender {
    async fn run(
        self,
        stop: CancellationToken,
        acked: Arc<AtomicU64>,
        appending: Arc<RwLock<()>>,
    ) -> AppendHistory {
        let Self { client, key, interval } = self;
        let stopwatch = Stopwatch::start();
        let mut operations = Vec::new();
        for index in 0.. {
            if stop.is_cancelled() {
                break;
            }
            let append = Action::Append { value: format!("{key}.{index};").into() };
            let guard = appending.read().await;
            let operation = Box::pin(execute(&client, &stopwatch, 0, &key, append)).await;
            drop(guard);
            if is_acked(&operation) {
                acked.fetch_add(1, Ordering::Relaxed);
            }
            operations.push(operation);
            sleep(interval).await;
        }
        AppendHistory { key, stopwatch, operations }
    }
}

/// Clients that run random operations on a few shared keys and record a history for the checkers.
pub struct RandomClients {
    stop: CancellationToken,
    tasks: JoinSet<Vec<Operation>>,
}

impl RandomClients {
    /// Starts `clients` clients on `keys`. Each runs at most `ops_per_client` operations, because the cost of
    /// checking grows with the length of the history.
    pub async fn start(cluster: &Cluster, clients: usize, keys: &[String], ops_per_client: usize) -> Self {
        let stop = CancellationToken::new();
        let stopwatch = Stopwatch::start();
        let mut tasks = JoinSet::new();
        for id in 0..clients {
            let random_client = RandomClient {
                client: cluster.client().await,
                id,
                stopwatch: stopwatch.clone(),
                keys: keys.to_vec(),
            };
            tasks.spawn(random_client.run(ops_per_client, stop.clone()));
        }
        Self { stop, tasks }
    }

    /// Stops the clients and returns the history.
    pub async fn stop(self) -> Vec<Operation> {
        self.stop.cancel();
        self.tasks.join_all().await.concat()
    }
}

struct RandomClient {
    client: Client,
    id: usize,
    stopwatch: Stopwatch,
    keys: Vec<String>,
}

impl RandomClient {
    async fn run(self, ops_per_client: usize, stop: CancellationToken) -> Vec<Operation> {
        let mut history = Vec::new();
        // Used as the expected value of compare-and-set operations, so that some of them succeed.
        let mut last_read: Option<ByteString> = None;
        for index in 0..ops_per_client {
            if stop.is_cancelled() {
                break;
            }
            let (key, roll) = {
                let mut rng = rand::rng();
                (self.keys[rng.random_range(0..self.keys.len())].clone(), rng.random_range(0..100))
            };
            let action = choose_action(roll, format!("{}.{index};", self.id), &last_read);
            let operation =
                Box::pin(execute(&self.client, &self.stopwatch, self.id as u64, &key, action)).await;
            if let (Action::Get, OpOutcome::Ok(response)) = (&operation.action, &operation.outcome) {
                last_read.clone_from(&response.value);
            }
            history.push(operation);
            sleep(OPERATION_INTERVAL).await;
        }
        history
    }
}

fn choose_action(roll: u32, text: String, last_read: &Option<ByteString>) -> Action {
    let value = ByteString::from(text);
    match roll {
        0..40 => Action::Get,
        40..70 => Action::Append { value },
        70..85 => Action::Put { value },
        85..90 => Action::Delete,
        _ => {
            let expected = last_read.clone().map_or(Expected::Absent, Expected::Value);
            Action::Swap { expected, new: Some(value) }
        }
    }
}
