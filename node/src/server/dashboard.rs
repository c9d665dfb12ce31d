//! What the dashboard needs from the node: its status and jobs, and a history of its traffic.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::health::ClusterView;
use flotilla_cloud_migration::view::JobView;
use flotilla_dashboard::{HISTORY, Host, SAMPLE_INTERVAL};
use flotilla_node_data::NodeContext;
use flotilla_node_data::status::redact;
use flotilla_proto::kv_v1::GetStatusResponse;
use flotilla_proto::monitor_v1::TrafficSample;
use flotilla_raft_store::Store;
use flotilla_resources::histogram::HistogramSnapshot;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::metrics::Metrics;

/// The most migrations that the dashboard lists.
const MIGRATIONS_MAX: usize = 20;

/// Implements [`Host`].
pub struct DashboardHost {
    pub context: Arc<NodeContext>,
}

impl Host for DashboardHost {
    fn status(&self) -> GetStatusResponse {
        self.context.full_status(None)
    }

    fn migrations(&self) -> serde_json::Value {
        let jobs = self.context.jobs.current().jobs;
        jobs.values()
            .rev()
            .take(MIGRATIONS_MAX)
            .map(|job| serde_json::json!(JobView::from_job(job)))
            .collect()
    }

    fn redact(&self, view: &mut ClusterView) {
        view.nodes.iter_mut().filter_map(|probed| probed.status.as_mut().ok()).for_each(redact::status);
        redact::registry(&mut view.registry);
        view.backups = None;
    }
}

/// The node's requests during the last [`HISTORY`], so that a page has charts as soon as it is opened. Cheap
/// to clone.
#[derive(Clone, Default)]
pub struct TrafficHistory(Arc<Mutex<VecDeque<(Instant, TrafficSample)>>>);

impl TrafficHistory {
    /// Returns the samples, oldest first.
    pub fn samples(&self) -> Vec<TrafficSample> {
        let now = Instant::now();
        let aged = |(end, sample): &(Instant, TrafficSample)| TrafficSample {
            age_ms: millis(now - *end),
            ..sample.clone()
        };
        self.0.lock().iter().map(aged).collect()
    }

    /// Samples `metrics` until the node stops.
    pub async fn record(self, metrics: Metrics, store: Arc<Store>) {
        let mut start = Instant::now();
        let mut before = metrics.traffic();
        loop {
            sleep_until(store.aligned_deadline(SAMPLE_INTERVAL)).await;
            let end = Instant::now();
            let after = metrics.traffic();
            let sample = TrafficSample {
                age_ms: 0,
                duration_ms: millis(end - start),
                read_buckets: increase(&before.reads, &after.reads),
                write_buckets: increase(&before.writes, &after.writes),
                failed: after.failed - before.failed,
            };
            let mut samples = self.0.lock();
            samples.retain(|(sampled, _)| end - *sampled < HISTORY);
            samples.push_back((end, sample));
            start = end;
            before = after;
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the increase of each bucket, without trailing zeros.
fn increase(before: &HistogramSnapshot, after: &HistogramSnapshot) -> Vec<u64> {
    let pairs = || after.buckets.iter().zip(&before.buckets);
    let len = pairs().rposition(|(after, before)| after != before).map_or(0, |last| last + 1);
    pairs().take(len).map(|(after, before)| after - before).collect()
}
