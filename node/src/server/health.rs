//! `/readyz`, and the standard gRPC health and reflection services for load balancers and grpcurl.
//!
//! `status::readiness` in the data path makes the decisions.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::http::StatusCode;
use flotilla_node_data::NodeContext;
use flotilla_proto::format;
use flotilla_server::auth::Caller;
use tokio::time::sleep_until;
use tonic::service::RoutesBuilder;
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

/// The gRPC reflection service, in both versions that clients use. It is built once per process, because that
/// parses all descriptors and tests start many nodes.
static REFLECTION: LazyLock<RoutesBuilder> = LazyLock::new(|| {
    let mut routes = RoutesBuilder::default();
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

/// Returns the routes of the health and reflection services, and spawns the task that updates the health
/// status.
pub fn services(context: &Arc<NodeContext>) -> RoutesBuilder {
    let mut routes = REFLECTION.clone();
    let (reporter, health) = tonic_health::server::health_reporter();
    routes.add_service(health.max_decoding_message_size(HEALTH_REQUEST_BYTES_MAX));
    let node = context.clone();
    context.env.spawner.spawn(async move {
        let status = |is_up| if is_up { ServingStatus::Serving } else { ServingStatus::NotServing };
        let mut was_ready = None;
        let mut was_serving = None;
        loop {
            let is_ready = node.not_ready_reason().is_none();
            let is_serving = node.not_serving_reason().is_none();
            // Set a status only when it changes, because every call wakes the health watchers.
            if was_ready.replace(is_ready) != Some(is_ready) {
                for service in READY_SERVICES {
                    reporter.set_service_status(service, status(is_ready)).await;
                }
            }
            if was_serving.replace(is_serving) != Some(is_serving) {
                reporter.set_service_status(GATEWAY_SERVICE, status(is_serving)).await;
            }
            sleep_until(node.store.aligned_deadline(POLL_INTERVAL)).await;
        }
    });
    routes
}

/// Answers `/readyz` with the query string `query`. The route takes no credentials, so only a node without
/// access control gives the reason, which may name nodes, addresses and paths.
pub fn readyz(node: &NodeContext, caller: &Caller, query: Option<&str>) -> (StatusCode, String) {
    let check = query.unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("check="));
    let reason = match check {
        None => node.not_ready_reason(),
        Some("serving") => node.not_serving_reason(),
        Some(_) => {
            let message = "there is no such check: use /readyz or /readyz?check=serving\n";
            return (StatusCode::BAD_REQUEST, message.to_owned());
        }
    };
    let broken = node.links.broken_ms();
    let warning = match caller.is_admin() && !broken.is_empty() {
        true => format!("warning: {}\n", format::broken_links(node.identity.node.get(), broken.into_keys())),
        false => String::new(),
    };
    let page = match reason {
        None => return (StatusCode::OK, format!("ready\n{warning}")),
        Some(reason) if caller.is_admin() => format!("not ready: {reason}\n{warning}"),
        Some(_) => "not ready; see flotilla status\n".to_owned(),
    };
    (StatusCode::SERVICE_UNAVAILABLE, page)
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_file_descriptor_set(flotilla_server::auth::client_descriptors())
        .register_encoded_file_descriptor_set(flotilla_gateway::ERROR_DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
