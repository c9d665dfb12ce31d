//! Readiness, and the standard gRPC health and reflection services for load balancers and grpcurl.
//!
//! A node is `SERVING` while every replica that it hosts knows a leader and keeps up with it.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_raft_store::{Group, Store};
use flotilla_types::StateMachine;
use tokio::time::sleep_until;
use tonic::service::RoutesBuilder;
use tonic_health::ServingStatus;
use tracing::error;

use crate::controller::topology::Topology;
use crate::replica::{HostedReplica, Replicas};

/// The maximum number of committed but unapplied entries at which a replica counts as ready. A busy group
/// always has some.
pub const READY_LAG_MAX: u64 = 1000;
/// The maximum size of a health check. It holds a service name, and anyone may send one.
const HEALTH_REQUEST_BYTES_MAX: usize = 1024;
/// The services whose health can be checked. The empty name stands for the node.
const HEALTH_SERVICES: [&str; 4] =
    ["", "flotilla.v1.Kv", "flotilla.kv.v1.ShardKvService", "flotilla.ctrl.v1.ShardCtrlerService"];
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
pub fn services(
    replicas: &Replicas,
    topology: &Topology,
    store: &Arc<Store>,
    spawner: &Spawner,
) -> RoutesBuilder {
    let mut routes = REFLECTION.clone();
    let (reporter, health) = tonic_health::server::health_reporter();
    routes.add_service(health.max_decoding_message_size(HEALTH_REQUEST_BYTES_MAX));
    let (replicas, topology, store) = (replicas.clone(), topology.clone(), store.clone());
    spawner.spawn(async move {
        let mut last_ready = None;
        loop {
            let ready = not_ready_reason(&replicas, &topology).is_none();
            // Set the status only when it changes, because every call wakes the health watchers.
            if last_ready.replace(ready) != Some(ready) {
                let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
                for service in HEALTH_SERVICES {
                    reporter.set_service_status(service, status).await;
                }
            }
            sleep_until(store.aligned_deadline(POLL_INTERVAL)).await;
        }
    });
    routes
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_file_descriptor_set(flotilla_auth::client_descriptors())
        .register_encoded_file_descriptor_set(flotilla_gateway::ERROR_DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// Returns why the node is not ready, or `None` if it is. A rolling restart should wait for readiness before
/// it stops the next node.
pub fn not_ready_reason(replicas: &Replicas, topology: &Topology) -> Option<String> {
    if let Some(reason) = topology.waiting_reason() {
        return Some(reason);
    }
    if topology.current().registry.revision == 0 {
        return Some("the node has not received the cluster topology yet".to_owned());
    }
    let stopped = replicas.errors().into_keys().map(|gid| (gid, "has stopped".to_owned()));
    let running = replicas.all().into_iter().filter_map(|(id, hosted)| {
        let reason = match hosted {
            HostedReplica::Controller(group) => replica_not_ready_reason(&group),
            HostedReplica::Shards(group) => replica_not_ready_reason(&group),
        };
        Some((id.gid, reason?))
    });
    stopped.chain(running).next().map(|(gid, reason)| format!("the replica of group {gid} {reason}"))
}

fn replica_not_ready_reason<M: StateMachine>(group: &Group<M>) -> Option<String> {
    match group.apply_lag() {
        None => Some("is receiving a snapshot".to_owned()),
        Some(_) if group.leader().is_none() => Some("has no leader".to_owned()),
        Some(lag) => (lag > READY_LAG_MAX).then(|| format!("is {lag} entries behind")),
    }
}
