//! Collects the state of all nodes, and shares each collection among all requests that arrive meanwhile.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::Prober;
use flotilla_admin::health::{ClusterView, ProbedNode};
use flotilla_client::TopologyView;
use flotilla_env::net::ConnectionClass;
use flotilla_gateway::Gateway;
use flotilla_proto::ctrl_v1::NodeRecord;
use flotilla_proto::monitor_v1::monitor_service_client::MonitorServiceClient;
use flotilla_proto::monitor_v1::{Event, GetActivityRequest, GetActivityResponse};
use futures::future::{BoxFuture, FutureExt, Shared, join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::Host;
use crate::traffic::{self, NodeTraffic, Point};

/// How long a collection is reused, unless the cluster is large. It is below the page's polling interval of
/// one second.
const REUSE_FOR: Duration = Duration::from_millis(800);
/// How long a node may take to respond before it is shown as unreachable.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The most events that are shown.
const EVENTS_MAX: usize = 200;
/// The fewest events that each node is asked for, however many nodes there are.
const NODE_EVENTS_MIN: usize = 20;

/// The state of the cluster at one time.
pub struct Collection {
    pub view: ClusterView,
    /// The operations per second on each shard that a leader has measured.
    pub shard_rates: BTreeMap<u32, f64>,
    /// The requests per second of each node that has answered.
    pub node_rates: BTreeMap<u64, f64>,
    pub traffic: Vec<Point>,
    /// The events of all nodes, each with its node, newest first.
    pub events: Vec<(u64, Event)>,
    finished: Instant,
}

/// What a node last reported. It is kept so that the history of a node does not vanish when it fails.
#[derive(Default)]
struct History {
    traffic: NodeTraffic,
    /// Newest first.
    events: Vec<Event>,
}

/// A collection that may be in progress. Its result is `None` if the node has stopped.
type Pending = Shared<BoxFuture<'static, Option<Arc<Collection>>>>;

/// Provides recent [`Collection`]s.
pub struct Collector {
    source: Arc<Source>,
    latest: Mutex<Option<Pending>>,
}

struct Source {
    gateway: Gateway,
    host: Arc<dyn Host>,
    histories: Mutex<BTreeMap<u64, History>>,
}

impl Collector {
    pub fn new(gateway: Gateway, host: Arc<dyn Host>) -> Self {
        let source = Source { gateway, host, histories: Mutex::default() };
        Self { source: Arc::new(source), latest: Mutex::default() }
    }

    /// Returns the collection that is in progress or has just finished, and otherwise starts one. Returns
    /// `None` if the node is shutting down.
    pub fn recent(&self) -> Pending {
        let mut latest = self.latest.lock();
        let is_usable = |pending: &Pending| match pending.clone().now_or_never() {
            None => true,
            Some(result) => result.is_some_and(|it| it.finished.elapsed() < it.view.poll_delay(REUSE_FOR)),
        };
        if let Some(pending) = latest.clone().filter(is_usable) {
            return pending;
        }
        // It runs in its own task, because a request that is abandoned must not stall it.
        let collecting = self.source.gateway.env().spawner.run(Box::pin(self.source.clone().collect()));
        latest.insert(collecting.boxed().shared()).clone()
    }
}

impl Source {
    async fn collect(self: Arc<Self>) -> Arc<Collection> {
        let topology = self.gateway.topology();
        let nodes = &topology.registry.nodes;
        let events_max = (EVENTS_MAX / nodes.len().max(1)).max(NODE_EVENTS_MIN);
        let activities = join_all(nodes.iter().map(|record| self.activity(record, events_max)));
        let (view, activities) = join(self.view(&topology), activities).await;

        let mut histories = self.histories.lock();
        histories.retain(|node, _| topology.registry.node(*node).is_some());
        let mut shard_rates = BTreeMap::new();
        let mut node_rates = BTreeMap::new();
        let mut complete_until_ms = view.now_ms;
        for (node, received_ms, activity) in activities.into_iter().flatten() {
            let history = histories.entry(node).or_default();
            if let Some(latest) = activity.traffic.last() {
                complete_until_ms = complete_until_ms.min(received_ms.saturating_sub(latest.age_ms));
            }
            history.traffic.update(activity.traffic, received_ms);
            node_rates.extend(history.traffic.latest_rate().map(|rate| (node, rate)));
            // A node that has restarted no longer has its earlier events.
            let oldest_ms = activity.events.last().map_or(u64::MAX, |event| event.at_ms);
            history.events.retain(|event| event.at_ms < oldest_ms);
            history.events.splice(..0, activity.events);
            history.events.truncate(events_max);
            for (shard, rate) in activity.shard_ops_per_second {
                // For a few seconds after a failover, both the old and the new leader report the shard.
                shard_rates
                    .entry(shard)
                    .and_modify(|known: &mut f64| *known = known.max(rate))
                    .or_insert(rate);
            }
        }
        let traffic = traffic::combine(histories.values().map(|it| &it.traffic), complete_until_ms);
        let events =
            histories.iter().flat_map(|(node, it)| it.events.iter().map(|event| (*node, event.clone())));
        let mut events: Vec<_> = events.collect();
        events.sort_by_key(|(_, event)| Reverse(event.at_ms));
        events.truncate(EVENTS_MAX);
        Arc::new(Collection { view, shard_rates, node_rates, traffic, events, finished: Instant::now() })
    }

    async fn view(&self, topology: &TopologyView) -> ClusterView {
        let env = self.gateway.env();
        if topology.registry.nodes.is_empty() {
            let status = self.host.status();
            let cluster = status.cluster.clone();
            let node = status.node;
            let address = status.address.clone();
            let nodes = vec![ProbedNode { node, address, status: Ok(status) }];
            return ClusterView { cluster, now_ms: env.clock.now_ms(), nodes, ..ClusterView::default() };
        }
        let prober = Prober::new(env.clone(), RPC_TIMEOUT);
        let mut view = prober.view_from(&topology.config, &topology.registry).await;
        prober.add_details(&mut view).await;
        view
    }

    /// Returns the node's id, the time of its response and the response. The view reports any failure.
    async fn activity(
        &self,
        record: &NodeRecord,
        events_max: usize,
    ) -> Option<(u64, u64, GetActivityResponse)> {
        let env = self.gateway.env();
        let service = env.network.connect(&record.address, ConnectionClass::Client).ok()?;
        let mut monitor = MonitorServiceClient::new(service);
        let request = GetActivityRequest { events_max: u32::try_from(events_max).ok()? };
        let response = Box::pin(timeout(RPC_TIMEOUT, monitor.get_activity(request))).await.ok()?.ok()?;
        Some((record.node, env.clock.now_ms(), response.into_inner()))
    }
}
