//! Background traffic that records a history for checking: appenders with one key each, and random clients on
//! shared keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_checker::history::{Action, ByteString, Expected, OpOutcome, OpReply, Operation};
use flotilla_client::{CasResult, Client, ClientError, WriteResult};
use rand::Rng;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::oracle::{AppendHistory, AppendOutcome, encode_token};

/// The delay between two operations of one client. Ten clients still make thousands of operations in a test,
/// and leave most of the CPU to the cluster.
const OPERATION_INTERVAL: Duration = Duration::from_millis(3);

/// Running appenders, each with its own client and key.
pub struct Appenders {
    stop: CancellationToken,
    acked: Arc<AtomicU64>,
    tasks: JoinSet<(String, AppendHistory)>,
}

/// Each appender's key and history.
pub type AppendHistories = Vec<(String, AppendHistory)>;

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
        let mut tasks = JoinSet::new();
        for key in keys {
            let appender = Appender { client: cluster.client().await, key, interval };
            tasks.spawn(appender.run(stop.clone(), acked.clone()));
        }
        Self { stop, acked, tasks }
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
            let (acked, count) = (self.acked(), count);
            assert!(
                Instant::now() < deadline,
                "{acked} appends acknowledged, {count} more were expected within 60 s"
            );
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops the appenders and returns their histories.
    pub async fn stop(self) -> AppendHistories {
        self.stop.cancel();
        self.tasks.join_all().await
    }

    /// Stops the appenders and asserts that every acknowledged append was applied once and in order.
    pub async fn stop_and_verify(self, client: &Client) {
        let histories = self.stop().await;
        let acked: usize = histories.iter().map(|(_, history)| history.count(AppendOutcome::Acked)).sum();
        let unknown: usize = histories.iter().map(|(_, history)| history.count(AppendOutcome::Unknown)).sum();
        println!("{} appenders: {acked} appends acknowledged, {unknown} of unknown outcome", histories.len());
        verify_appends(client, &histories).await;
    }
}

/// Reads each appender's key and checks the value against its history.
pub async fn verify_appends(client: &Client, histories: &AppendHistories) {
    for (key, history) in histories {
        assert!(
            history.count(AppendOutcome::Acked) > 0,
            "{key}: no append was acknowledged, so the check would be vacuous"
        );
        let found = client.get(key.clone()).await.unwrap_or_else(|error| panic!("get {key}: {error}"));
        let value = found.map(|found| found.value).unwrap_or_default();
        history.verify(&value).unwrap_or_else(|reason| panic!("{key}: {reason}"));
    }
}

struct Appender {
    client: Client,
    key: String,
    interval: Duration,
}

impl Appender {
    async fn run(self, stop: CancellationToken, acked: Arc<AtomicU64>) -> (String, AppendHistory) {
        let Self { client, key, interval } = self;
        let mut history = AppendHistory::default();
        for index in 0.. {
            if stop.is_cancelled() {
                break;
            }
            let token = format!("{key}.{index}");
            let outcome = match client.append(key.clone(), encode_token(&token)).await {
                Ok(_) => AppendOutcome::Acked,
                Err(error) if error.is_indeterminate() => AppendOutcome::Unknown,
                Err(_) => AppendOutcome::Refused,
            };
            if outcome == AppendOutcome::Acked {
                acked.fetch_add(1, Ordering::Relaxed);
            }
            history.record(token, outcome);
            sleep(interval).await;
        }
        (key, history)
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
        let started = Instant::now();
        let mut tasks = JoinSet::new();
        for id in 0..clients {
            let random_client =
                RandomClient { client: cluster.client().await, id, started, keys: keys.to_vec() };
            tasks.spawn(random_client.run(ops_per_client, stop.clone()));
        }
        Self { stop, tasks }
    }

    /// Waits until every client has run all its operations, and returns the history.
    pub async fn join(self) -> Vec<Operation> {
        self.tasks.join_all().await.concat()
    }

    /// Stops the clients early and returns the history.
    pub async fn stop(self) -> Vec<Operation> {
        self.stop.cancel();
        self.join().await
    }
}

struct RandomClient {
    client: Client,
    id: usize,
    started: Instant,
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
            let operation = self.run_operation(key, action).await;
            if let (Action::Get, OpOutcome::Ok(response)) = (&operation.action, &operation.outcome) {
                last_read.clone_from(&response.value);
            }
            history.push(operation);
            sleep(OPERATION_INTERVAL).await;
        }
        history
    }

    /// Runs one operation and returns its history entry.
    async fn run_operation(&self, key: String, action: Action) -> Operation {
        let called_ns = self.now();
        let response = self.execute(key.clone(), &action).await;
        let returned_ns = Some(self.now());
        let (returned_ns, outcome) = match response {
            Ok(response) => (returned_ns, OpOutcome::Ok(response)),
            Err(error) if error.is_indeterminate() => {
                (None, OpOutcome::Unknown { reason: error.to_string() })
            }
            Err(error) => (returned_ns, OpOutcome::Fail { reason: error.to_string() }),
        };
        Operation { client: self.id as u64, key: key.into(), action, called_ns, returned_ns, outcome }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).expect("the elapsed time fits in u64")
    }

    async fn execute(&self, key: String, action: &Action) -> Result<OpReply, ClientError> {
        match action {
            Action::Get => {
                let read = self.client.read(key).await?;
                let (value, version) = (read.value.map(ByteString), Some(read.version));
                Ok(OpReply {
                    value,
                    done: true,
                    version,
                    config: Some(read.config),
                    gid: Some(read.gid),
                    ..OpReply::default()
                })
            }
            Action::Put { value } => Ok(write_response(self.client.put(key, value.0.clone()).await?)),
            Action::Append { value } => Ok(write_response(self.client.append(key, value.0.clone()).await?)),
            Action::Delete => Ok(self.client.delete(key).await?.map(write_response).unwrap_or_default()),
            Action::Increment { .. } | Action::Expire { .. } => unreachable!("this load has no counters"),
            Action::Swap { expected, new } => {
                let (expected, new) = (to_client_expected(expected), new.as_ref().map(|text| text.0.clone()));
                Ok(match self.client.compare_and_set(key, expected, new).await? {
                    CasResult::Done(done) => write_response(done),
                    CasResult::Failed { version } => OpReply { version: Some(version), ..OpReply::default() },
                })
            }
        }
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

fn to_client_expected(expected: &Expected) -> flotilla_client::Expected {
    match expected {
        Expected::Absent => flotilla_client::Expected::Absent,
        Expected::Value(text) => flotilla_client::Expected::Value(text.0.clone()),
        Expected::Version(version) => flotilla_client::Expected::Version(*version),
    }
}

fn write_response(write_response: WriteResult) -> OpReply {
    let WriteResult { version, config, gid } = write_response;
    OpReply { done: true, version: Some(version), config: Some(config), gid: Some(gid), ..OpReply::default() }
}
