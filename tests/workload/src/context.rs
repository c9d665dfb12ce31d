//! The state shared by all workloads of a run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_checker::history::{Event, HistoryLine};
use flotilla_client::{Client, ClientError, ClientOptions};
use flotilla_env::Environment;
use tokio_util::sync::CancellationToken;

use crate::gateway::GatewayClient;
use crate::http::HttpTarget;
use crate::redis::{RedisClient, RedisTarget};
use crate::sink::HistorySink;
use crate::stopwatch::Stopwatch;

/// The delay between connection attempts.
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// Creates the environment for a client number (see the crate documentation).
type EnvFactory = Arc<dyn Fn(u64) -> Environment + Send + Sync>;

/// The connection options, clock and history sink of a run. Cheap to clone.
#[derive(Clone)]
pub struct WorkloadContext {
    options: ClientOptions,
    env_factory: EnvFactory,
    stopwatch: Stopwatch,
    sink: Arc<dyn HistorySink>,
    next_client_id: Arc<AtomicU64>,
    redis: Option<Arc<RedisTarget>>,
    http: Option<Arc<HttpTarget>>,
}

impl WorkloadContext {
    /// Creates a context for the cluster that `options` point to. `env_factory` returns a separate
    /// environment for each client number. History lines are timestamped by `stopwatch` and written to
    /// `sink`.
    pub fn new(
        options: ClientOptions,
        env_factory: impl Fn(u64) -> Environment + Send + Sync + 'static,
        stopwatch: Stopwatch,
        sink: Arc<dyn HistorySink>,
    ) -> Self {
        Self {
            options,
            env_factory: Arc::new(env_factory),
            stopwatch,
            sink,
            next_client_id: Arc::new(AtomicU64::new(1)),
            redis: None,
            http: None,
        }
    }

    /// Makes four of every five clients speak the Redis protocol to `target`, in all workloads that use the
    /// gateway.
    #[must_use]
    pub fn with_redis(self, target: Option<Arc<RedisTarget>>) -> Self {
        Self { redis: target, ..self }
    }

    /// Makes the clients of the gateway send about half of their operations on one key over HTTP.
    #[must_use]
    pub fn with_http(self, target: Option<Arc<HttpTarget>>) -> Self {
        Self { http: target, ..self }
    }

    pub(crate) fn has_redis_clients(&self) -> bool {
        self.redis.is_some()
    }

    /// Returns the Redis client for client `number`, which is at `index` in `workload`, if it is to have one.
    pub(crate) fn redis(
        &self,
        workload: &'static str,
        index: usize,
        number: u64,
        seed: u64,
    ) -> Option<RedisClient> {
        let target = self.redis.clone().filter(|_| !index.is_multiple_of(5))?;
        let rng = flotilla_env::Rng::new(seed).fork(workload, index as u64);
        Some(RedisClient::new(target, number, self.stopwatch.clone(), workload, rng))
    }

    /// Returns the run's clock.
    pub fn stopwatch(&self) -> &Stopwatch {
        &self.stopwatch
    }

    /// Returns the history sink.
    pub fn sink(&self) -> &Arc<dyn HistorySink> {
        &self.sink
    }

    /// Connects a client, using the environment for client `number`.
    ///
    /// # Errors
    /// Returns the error of [`Client::connect_with`], for example if no node is reachable.
    pub async fn connect(&self, number: u64) -> Result<Client, ClientError> {
        Client::connect_with(self.options.clone(), &(self.env_factory)(number)).await
    }

    /// Connects client `number`, retrying on errors. Returns `None` if `stop` is cancelled first.
    pub(crate) async fn connect_until(&self, number: u64, stop: &CancellationToken) -> Option<Client> {
        loop {
            let connecting = Box::pin(self.connect(number));
            let connected = tokio::select! {
                () = stop.cancelled() => return None,
                connected = connecting => connected,
            };
            if let Ok(client) = connected {
                return Some(client);
            }
            tokio::time::sleep(CONNECT_INTERVAL).await;
        }
    }

    /// Returns connections to the gateways of the endpoints, using the environment for client `number`.
    pub(crate) fn gateway(
        &self,
        number: u64,
        uses_idempotency_keys: bool,
        rng: flotilla_env::Rng,
    ) -> GatewayClient {
        let ClientOptions { endpoints, tls, token, .. } = &self.options;
        let env = (self.env_factory)(number).with_credentials(tls.as_ref(), token.as_ref());
        GatewayClient::new(&env, endpoints, self.http.clone(), uses_idempotency_keys, rng)
    }

    /// Allocates a unique id for a logical client in the history.
    pub(crate) fn new_client_id(&self) -> u64 {
        self.next_client_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Records `event` with the current timestamp.
    pub(crate) fn record_event(&self, event: Event) {
        self.sink.put(HistoryLine::Event(Event { at_ns: self.stopwatch.now_ns(), ..event }));
    }
}

impl std::fmt::Debug for WorkloadContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkloadContext").field("options", &self.options).finish_non_exhaustive()
    }
}
