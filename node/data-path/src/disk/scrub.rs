//! Schedules the scrub, which verifies the checksums of all replicas and of the Raft log, and reports on it.

use std::sync::Arc;
use std::time::Duration;

use flotilla_node_base::options::NodeSettings;
use flotilla_proto::kv_v1::ScrubStatus;
use flotilla_raft_store::{DiskPressure, Scrubber, Store, StoreError};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{debug, error};

use crate::replica::{HostedReplica, Replicas};

/// The longest wait for the first pass, and for the pass after a failed one. A node that restarts often would
/// otherwise never be scrubbed.
const SHORT_INTERVAL: Duration = Duration::from_secs(600);

/// The scrub of one node.
pub struct Scrub {
    interval: Duration,
    bytes_per_second: u64,
    state: Mutex<ScrubState>,
}

#[derive(Default)]
struct ScrubState {
    /// The pass in progress.
    running: Option<Scrubber>,
    /// When the last pass ended.
    finished: Option<Instant>,
    /// The results of the last pass.
    last: ScrubStatus,
}

impl Scrub {
    pub fn new(settings: &NodeSettings) -> Self {
        let interval = Duration::from_millis(settings.scrub_interval_ms);
        Self { interval, bytes_per_second: settings.scrub_bytes_per_second, state: Mutex::default() }
    }

    pub fn status(&self) -> ScrubStatus {
        let state = self.state.lock();
        ScrubStatus {
            running_bytes: state.running.as_ref().map(Scrubber::bytes),
            finished_ago_ms: state
                .finished
                .map(|at| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)),
            ..state.last.clone()
        }
    }

    /// Runs passes until the node stops.
    pub async fn run(self: Arc<Self>, store: Arc<Store>, replicas: Replicas) {
        let mut is_verified = false;
        while !self.interval.is_zero() {
            sleep(if is_verified { self.interval } else { self.interval.min(SHORT_INTERVAL) }).await;
            let scrubber = Scrubber::new(self.bytes_per_second);
            self.state.lock().running = Some(scrubber.clone());
            let mut last = ScrubStatus::default();
            for (_, hosted) in replicas.all().into_iter().filter(|(_, hosted)| !hosted.has_stopped()) {
                // The scrub's checkpoints would delay the return of deleted data's space.
                drop(store.space().watch().wait_for(|pressure| *pressure != DiskPressure::Full).await);
                let result = match &hosted {
                    HostedReplica::Controller(group) => scrubber.scrub_replica(group).await,
                    HostedReplica::Shards(group) => scrubber.scrub_replica(group).await,
                };
                record(&mut last, result);
            }
            record(&mut last, scrubber.scrub_log(&store).await);
            last.bytes = scrubber.bytes();
            debug!(bytes = last.bytes, "scrub finished");
            is_verified = last.error.is_empty();
            *self.state.lock() = ScrubState { running: None, finished: Some(Instant::now()), last };
        }
    }
}

/// Keeps the most serious error of a pass.
fn record(status: &mut ScrubStatus, result: Result<(), StoreError>) {
    match result {
        // A stopped replica reports its own error.
        Ok(()) | Err(StoreError::Stopped { .. }) => {}
        Err(error) => {
            error!(%error, "the scrub failed");
            if !status.corrupt {
                status.corrupt = matches!(error, StoreError::Corrupt { .. });
                status.error = match error {
                    StoreError::Corrupt { what, detail, .. } => format!("{what} is corrupt: {detail}"),
                    error => error.to_string(),
                };
            }
        }
    }
}
