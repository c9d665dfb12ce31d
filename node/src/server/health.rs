//! The checks of load balancers: `/readyz`, the standard gRPC health service, and what Redis's `PING` asks.
//! The gRPC reflection service is here too.
//!
//! `status::readiness` in the data path makes the decisions. This module adds whether the gateway reaches any
//! shards, which the node's replicas cannot always tell.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::http::StatusCode;
use flotilla_env::net::Routes;
use flotilla_gateway::{Gateway, Size};
use flotilla_node_data::NodeContext;
use flotilla_proto::format;
use flotilla_server::auth::Caller;
use flotilla_types::GroupId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tonic_health::ServingStatus;
use tracing::error;

/// The maximum size of a health check. It holds a service name, and anyone may send one.
const HEALTH_REQUEST_BYTES_MAX: usize = 1024;
/// The services that are healthy while the node is ready. The empty name stands for the node.
const READY_SERVICES: [&str; 3] =
    ["", "flotilla.kv.v1.ShardKvService", "flotilla.ctrl.v1.ShardCtrlerService"];
/// The service that is healthy while the node can take client requests.
const GATEWAY_SERVICE: &str = "flotilla.v1.Kv";
/// How often the gRPC health status is updated.
const POLL_INTERVAL: Duration = Duration::from_millis(600);
/// How long a node may take to say which groups it leads.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a successful probe, for each [`NODES_PER_PAUSE`] nodes that it has asked.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
const NODES_PER_PAUSE: usize = 8;
/// For how much longer than two elections all probes must fail before the node stops serving.
const OUTAGE_MARGIN: Duration = Duration::from_secs(2);

/// The gRPC reflection service, in both versions that clients use. It is built once per process, because that
/// parses all descriptors and tests start many nodes.
static REFLECTION: LazyLock<Routes> = LazyLock::new(|| {
    let mut routes = Routes::default();
    match reflection().build_v1() {
        Ok(service) => drop(routes.add_service(service)),
        Err(error) => error!(
            %error,
            "failed to build the gRPC reflection service (v1); continuing without it"
        ),
    }
    match reflection().build_v1alpha() {
        Ok(service) => drop(routes.add_service(service)),
        Err(error) => error!(
            %error,
            "failed to build the gRPC reflection service (v1alpha); continuing without it"
        ),
    }
    routes
});

/// Answers the health checks of all ports.
pub struct Health {
    node: Arc<NodeContext>,
    /// Whether the node can use any group that has shards. `None` until the first probes have told.
    reaches_shards: Mutex<Option<bool>>,
    /// Whether the node was serving at the latest update of the gRPC health status.
    was_serving: AtomicBool,
}

impl Health {
    /// Spawns the task that finds out whether `gateway` reaches any shards.
    pub fn start(node: &Arc<NodeContext>, gateway: &Gateway) -> Arc<Self> {
        let was_serving = AtomicBool::new(false);
        let health = Arc::new(Self { node: node.clone(), reaches_shards: Mutex::default(), was_serving });
        node.env.spawner.spawn(Box::pin(health.clone().monitor_shards(gateway.clone())));
        health
    }

    fn not_serving_reason(&self) -> Option<String> {
        let reaches_shards = *self.reaches_shards.lock();
        self.node.not_serving_reason(reaches_shards)
    }

    /// Returns a function that says why the node is not serving. It is cheap enough for every `PING`.
    pub fn serving_check(self: &Arc<Self>) -> impl Fn() -> Option<String> + use<> {
        let health = self.clone();
        move || if health.was_serving.load(Ordering::Relaxed) { None } else { health.not_serving_reason() }
    }

    /// Updates `reaches_shards` for ever. The node asks others only while none of its own replicas can tell.
    async fn monitor_shards(self: Arc<Self>, gateway: Gateway) {
        let election = Duration::from_millis(self.node.options.settings.election_max_ms);
        let mut failing_since = None;
        loop {
            sleep_until(self.node.store.aligned_deadline(POLL_INTERVAL)).await;
            let view = gateway.topology();
            if view.config.shards.iter().all(|gid| *gid == GroupId::UNASSIGNED.get()) {
                continue;
            }
            let needs_probe = !self.node.has_serving_replica();
            if needs_probe && !reaches_any_leader(&gateway, &view.config.shards).await {
                if failing_since.get_or_insert_with(Instant::now).elapsed() >= 2 * election + OUTAGE_MARGIN {
                    *self.reaches_shards.lock() = Some(false);
                }
                continue;
            }
            failing_since = None;
            *self.reaches_shards.lock() = Some(true);
            if needs_probe {
                sleep(PROBE_PAUSE.mul_f64(view.registry.nodes.len().div_ceil(NODES_PER_PAUSE) as f64)).await;
            }
        }
    }

    /// Returns the routes of the health and reflection services, and spawns the task that updates the health
    /// status.
    pub fn services(self: &Arc<Self>) -> Routes {
        let mut routes = REFLECTION.clone();
        let (reporter, service) = tonic_health::server::health_reporter();
        routes.add_service(service.max_decoding_message_size(HEALTH_REQUEST_BYTES_MAX));
        let health = self.clone();
        self.node.env.spawner.spawn(async move {
            let status = |is_up| if is_up { ServingStatus::Serving } else { ServingStatus::NotServing };
            let mut was_ready = None;
            let mut was_serving = None;
            loop {
                let is_ready = health.node.not_ready_reason().is_none();
                let is_serving = health.not_serving_reason().is_none();
                // Set a status only when it changes, because every call wakes the health watchers.
                if was_ready.replace(is_ready) != Some(is_ready) {
                    for service in READY_SERVICES {
                        reporter.set_service_status(service, status(is_ready)).await;
                    }
                }
                if was_serving.replace(is_serving) != Some(is_serving) {
                    health.was_serving.store(is_serving, Ordering::Relaxed);
                    reporter.set_service_status(GATEWAY_SERVICE, status(is_serving)).await;
                }
                sleep_until(health.node.store.aligned_deadline(POLL_INTERVAL)).await;
            }
        });
        routes
    }

    /// Answers `/readyz` with the query string `query`. The route takes no credentials, so only a node
    /// without access control gives the reason, which may name nodes, addresses and paths.
    pub fn readyz(&self, caller: &Caller, query: Option<&str>) -> (StatusCode, String) {
        let node = &self.node;
        let check = query.unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("check="));
        let reason = match check {
            None => node.not_ready_reason(),
            Some("serving") => self.not_serving_reason(),
            Some(_) => {
                let message = "there is no such check: use /readyz or /readyz?check=serving\n";
                return (StatusCode::BAD_REQUEST, message.to_owned());
            }
        };
        let broken = node.links.broken_ms();
        let warning = match caller.is_admin() && !broken.is_empty() {
            true => {
                format!("warning: {}\n", format::broken_links(node.identity.node.get(), broken.into_keys()))
            }
            false => String::new(),
        };
        let page = match reason {
            None => return (StatusCode::OK, format!("ready\n{warning}")),
            Some(reason) if caller.is_admin() => format!("not ready: {reason}\n{warning}"),
            Some(_) => "not ready; see flotilla status\n".to_owned(),
        };
        (StatusCode::SERVICE_UNAVAILABLE, page)
    }
}

/// Returns whether a node that answers `gateway` leads one of the groups in `owners`.
async fn reaches_any_leader(gateway: &Gateway, owners: &[u64]) -> bool {
    let Ok(client) = gateway.client(Size::Small, Instant::now() + PROBE_TIMEOUT) else { return false };
    let led = client.led_groups().await;
    // The controller has the id that marks a shard as unassigned.
    led.values().flatten().any(|gid| *gid != GroupId::CONTROLLER.get() && owners.contains(gid))
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_file_descriptor_set(flotilla_server::auth::client_descriptors())
        .register_encoded_file_descriptor_set(flotilla_gateway::ERROR_DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
