//! Where load is put: a cluster, and the world that clients reach it from.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_checker::history::{Event, HistoryLine};
use flotilla_client::{Client, ClientError, ClientOptions};
use flotilla_env::Environment;

use crate::sink::HistorySink;
use crate::stopwatch::Stopwatch;

/// Makes the environment of the client with this number.
type EnvFactory = Arc<dyn Fn(u64) -> Environment + Send + Sync>;

/// A cluster to put load on, and where to write down what became of it. Cheap to clone.
#[derive(Clone)]
pub struct WorkloadContext {
    options: ClientOptions,
    env_factory: EnvFactory,
    stopwatch: Stopwatch,
    sink: Arc<dyn HistorySink>,
    next_client_id: Arc<AtomicU64>,
}

impl WorkloadContext {
    /// A cluster behind these options. `env_factory` gives each client of the library, by number from 0, an environment of its own;
    /// all that is recorded goes to `sink` with the stopwatch's stamps.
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
        }
    }

    /// The run's clock.
    pub fn stopwatch(&self) -> &Stopwatch {
        &self.stopwatch
    }

    /// Where lines go.
    pub fn sink(&self) -> &Arc<dyn HistorySink> {
        &self.sink
    }

    /// Connects the client with this number.
    pub async fn connect(&self, number: u64) -> Result<Client, ClientError> {
        Client::connect_with(self.options.clone(), &(self.env_factory)(number)).await
    }

    /// The id of a new logical client: never given twice.
    pub(crate) fn new_client_id(&self) -> u64 {
        self.next_client_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes an event down, stamped now.
    pub(crate) fn record_event(&self, event: Event) {
        self.sink.put(HistoryLine::Event(Event { at_ns: self.stopwatch.now_ns(), ..event }));
    }
}

impl std::fmt::Debug for WorkloadContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Site").field("options", &self.options).finish_non_exhaustive()
    }
}
