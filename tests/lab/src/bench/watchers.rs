//! Watches keys of a Flotilla cluster while a workload writes them, and measures how soon events arrive.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, ClientError, ClientOptions, ScanRange, Watch, WatchItem, WatchOptions};
use flotilla_env::Credentials;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::bench::compare::median;
use crate::bench::error::BenchError;
use crate::bench::plan::BenchPlan;
use crate::bench::target_state::TargetState;

const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
const WATCHERS_PER_CONNECTION: usize = 100;
/// The pause between two puts of the prober.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// What [`Watchers`] have measured.
#[derive(Debug, Serialize)]
pub struct WatchReport {
    /// The number of events that the watchers of the workload's keys received.
    pub events: u64,
    /// The median latency of the prober's puts, in milliseconds.
    pub put_p50_ms: f64,
    /// The median time from the start of such a put to the arrival of its event, in milliseconds.
    pub event_p50_ms: f64,
}

#[derive(Debug, Default)]
struct Samples {
    events: u64,
    puts_ms: Vec<f64>,
    events_ms: Vec<f64>,
}

/// Watchers of one key each, and a *prober* that writes and watches a key of its own.
#[derive(Debug)]
pub struct Watchers {
    /// They end only with an error.
    tasks: JoinSet<Result<(), ClientError>>,
    samples: Arc<Mutex<Samples>>,
}

impl Watchers {
    /// Starts to watch the first `count` keys of `plan`.
    pub(crate) async fn start(
        endpoints: &[String],
        credentials: &Credentials,
        plan: &BenchPlan,
        count: u32,
    ) -> Result<Self, BenchError> {
        let keys = TargetState::keys(plan);
        let mut watchers = Self { tasks: JoinSet::new(), samples: Arc::default() };
        for first in (0..count).step_by(WATCHERS_PER_CONNECTION) {
            let client = connect(endpoints, credentials).await?;
            for number in (first..count).take(WATCHERS_PER_CONNECTION) {
                let mut watch = open(&client, keys.name(number)).await?;
                let samples = watchers.samples.clone();
                watchers.tasks.spawn(async move {
                    loop {
                        next_event(&mut watch).await?;
                        samples.lock().events += 1;
                    }
                });
            }
        }
        let client = connect(endpoints, credentials).await?;
        let key = format!("{}watch-probe", plan.prefix);
        let watch = open(&client, key.clone().into()).await?;
        watchers.tasks.spawn(probe(client, key, watch, watchers.samples.clone()));
        Ok(watchers)
    }

    /// Stops all watchers.
    ///
    /// # Errors
    /// Fails if a watch or a put of the prober has failed, or if the prober has received no event.
    pub fn stop(mut self) -> Result<WatchReport, BenchError> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended.expect("watchers do not panic").map_err(failed)?;
        }
        let Samples { events, puts_ms, events_ms } = std::mem::take(&mut *self.samples.lock());
        if puts_ms.is_empty() {
            return Err(BenchError::Watch("no event arrived during the run".to_owned()));
        }
        Ok(WatchReport { events, put_p50_ms: median(puts_ms), event_p50_ms: median(events_ms) })
    }
}

async fn open(client: &Client, key: bytes::Bytes) -> Result<Watch, BenchError> {
    Box::pin(client.watch(ScanRange::Key(key), WatchOptions::default())).await.map_err(failed)
}

fn failed(error: ClientError) -> BenchError {
    BenchError::Watch(error.to_string())
}

async fn next_event(watch: &mut Watch) -> Result<(), ClientError> {
    while !matches!(watch.next().await?, WatchItem::Event(_)) {}
    Ok(())
}

async fn probe(
    client: Client,
    key: String,
    mut watch: Watch,
    samples: Arc<Mutex<Samples>>,
) -> Result<(), ClientError> {
    loop {
        let started = Instant::now();
        let elapsed_ms = || started.elapsed().as_secs_f64() * 1000.0;
        let put = async { Box::pin(client.put(key.clone(), "value")).await.map(|_| elapsed_ms()) };
        let event = async { next_event(&mut watch).await.map(|()| elapsed_ms()) };
        let (put_ms, event_ms) = tokio::try_join!(put, event)?;
        samples.lock().puts_ms.push(put_ms);
        samples.lock().events_ms.push(event_ms);
        // Keep polling during the pause, so that the next event finds a poll waiting.
        tokio::select! {
            () = sleep(PROBE_INTERVAL) => {}
            result = next_event(&mut watch) => result?,
        }
    }
}

/// Connects a Rust client.
pub async fn connect(endpoints: &[String], credentials: &Credentials) -> Result<Client, BenchError> {
    let options = ClientOptions::new(endpoints.iter().cloned());
    let client = Client::connect_with(options, &credentials.environment()).await;
    let client = client.map_err(|error| BenchError::Connect {
        target: "flotilla",
        endpoints: endpoints.join(","),
        reason: error.to_string(),
    })?;
    Ok(client.with_timeout(OPERATION_TIMEOUT))
}
