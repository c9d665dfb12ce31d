//! A normal client that runs during an attack: it repeats a put and a get and records their latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::Client;
use tokio::task::JoinHandle;

/// The delay between two put-and-get pairs.
const OPERATION_INTERVAL: Duration = Duration::from_millis(5);

/// A handle to the running client.
pub struct WellBehavedClient {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Vec<Duration>>,
}

impl WellBehavedClient {
    /// Starts writing keys and reading them back in the background. Every operation must succeed.
    pub fn start(client: Client) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut latencies = Vec::new();
            for nth in 0u64.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let key = format!("honest-{}", nth % 16);
                let value = format!("{nth}");
                let started = Instant::now();
                client
                    .put(key.clone(), value.clone())
                    .await
                    .unwrap_or_else(|error| panic!("put {nth}: {error}"));
                let found = client.get(key).await.unwrap_or_else(|error| panic!("get {nth}: {error}"));
                assert_eq!(found.map(|found| found.value), Some(value.into()), "operation {nth}");
                latencies.push(started.elapsed());
                tokio::time::sleep(OPERATION_INTERVAL).await;
            }
            latencies
        });
        Self { stop, task }
    }

    /// Stops the client and returns the latency of each put-and-get pair, in ascending order.
    pub async fn stop(self) -> Vec<Duration> {
        self.stop.store(true, Ordering::Relaxed);
        let mut latencies = self.task.await.expect("every operation succeeds");
        latencies.sort_unstable();
        latencies
    }
}
