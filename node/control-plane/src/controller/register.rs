//! Registers this node with the controller.
//!
//! The node registers again whenever the registry stops showing its disk id, addresses and highest cluster
//! version. The controller then restores the record, or refuses because the node was replaced or removed or
//! is too old, and the node exits.

use std::time::Duration;

use flotilla_env::connections::is_misdirected;
use flotilla_node_base::controller::topology::TopologySnapshot;
use flotilla_node_base::error::NodeError;
use flotilla_node_data::BACKOFF;
use flotilla_node_data::NodeContext;
use flotilla_proto::ctrl_v1::{Code, NodeRecord, Register, Registry};
use flotilla_proto::identity::is_other_bootstrap;
use flotilla_types::cluster_version::THIRD;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

/// How long the controller may report heartbeats from this node's predecessor before this node exits. It
/// is well above the heartbeat timeout, so the predecessor has sent a heartbeat since this node started.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(15);

/// Marks the node as waiting, unless the cached registry has its disk.
pub fn mark_if_unregistered(context: &NodeContext) {
    let NodeContext { identity, topology, .. } = context;
    if !topology.current().is_registered(identity.node, identity.disk) {
        topology.set_waiting_reason(Some("the node has not registered with the controller yet".to_owned()));
    }
}

/// Registers the node, retrying with backoff, and registers it again whenever its record is overwritten.
///
/// # Errors
/// Returns [`NodeError::RegistrationRefused`] if the controller rejects the node permanently.
pub async fn keep_registered(context: &NodeContext) -> Result<(), NodeError> {
    let NodeContext { identity, controller, topology, env, .. } = context;
    let mut register = Register {
        cluster: identity.cluster.to_string(),
        node: identity.node.get(),
        disk: identity.disk.get(),
        address: identity.address.clone(),
        peer_address: identity.peer_address.clone(),
        redis_address: identity.redis_address.clone(),
        etcd_address: String::new(),
        zone: context.options.zone.clone(),
        cluster_version_min: identity.cluster_versions.min,
        cluster_version_max: identity.cluster_versions.max,
    };
    // The registry has no such field before cluster version 3.
    let etcd_address = |cached: &TopologySnapshot| {
        if cached.config.cluster_version >= THIRD { identity.etcd_address.as_str() } else { "" }
    };
    let mut topology_rx = topology.watch();
    let mut backoff = BACKOFF;
    let mut first_refusal = None;
    let mut logged = None;
    loop {
        register.etcd_address = etcd_address(&topology.current()).to_owned();
        match controller.register(&register).await {
            Ok(response) if response.code() == Code::Ok => {
                info!(node = register.node, revision = response.revision, "node registered");
                topology.set_waiting_reason(None);
                let superseded =
                    |cached: &TopologySnapshot| is_superseded(&cached.registry, &register, response.revision);
                let is_outdated = |cached: &TopologySnapshot| etcd_address(cached) != register.etcd_address;
                if topology_rx.wait_for(|cached| superseded(cached) || is_outdated(cached)).await.is_err() {
                    return Ok(());
                }
                first_refusal = None;
                if is_outdated(&topology.current()) {
                    continue;
                }
                warn!(
                    node = register.node,
                    "the registry no longer has this node's record; registering again"
                );
            }
            Ok(response) => {
                let should_retry = match response.code() {
                    Code::Paused => true,
                    Code::Refused => {
                        first_refusal.get_or_insert_with(Instant::now).elapsed() < PREDECESSOR_TIMEOUT
                    }
                    _ => false,
                };
                if !should_retry {
                    return Err(NodeError::RegistrationRefused { message: response.message });
                }
                topology.set_waiting_reason(Some(response.message));
            }
            // A node that has joined its cluster has the right ids. A name leads elsewhere for the moment.
            Err(status) if is_misdirected(&status) && topology.current().registry.revision > 0 => {
                debug!(message = status.message(), "the wrong node answered the registration; retrying")
            }
            // The certificate is that of a removed node.
            Err(status) if status.code() == tonic::Code::PermissionDenied => {
                return Err(NodeError::RegistrationRefused { message: status.message().to_owned() });
            }
            // The certificate is revoked, and the node loads a new one without a restart.
            Err(status) if flotilla_server::auth::is_denial(&status) => {
                topology.set_waiting_reason(Some(status.message().to_owned()));
            }
            // Which side of two bootstraps has to stop is for `self_checks` to decide.
            Err(status)
                if status.code() == tonic::Code::FailedPrecondition && !is_other_bootstrap(&status) =>
            {
                let message = status.message().to_owned();
                return Err(NodeError::RegistrationRefused { message });
            }
            Err(status) => {
                debug!(message = status.message(), "cannot reach the controller to register; retrying")
            }
        }
        let reason = topology.waiting_reason();
        if let Some(reason) = reason.as_ref().filter(|_| reason != logged) {
            info!("waiting: {reason}");
        }
        logged = reason;
        sleep(backoff.next_delay(&*env.random)).await;
    }
}

/// Returns whether a registry newer than `revision` lacks what this node has registered.
fn is_superseded(registry: &Registry, own: &Register, revision: u64) -> bool {
    let record = registry.node(own.node);
    let is_own = |it: &NodeRecord| {
        is_recorded(it, own)
            && it.cluster_version_max == own.cluster_version_max
            && it.etcd_address == own.etcd_address
    };
    registry.revision > revision && !record.is_some_and(is_own)
}

/// Returns whether `record` has the disk id and the addresses of `request`. The etcd address does not count,
/// because a running node adds it when the cluster reaches version 3.
pub fn is_recorded(record: &NodeRecord, request: &Register) -> bool {
    record.disk == request.disk
        && record.addresses() == [&request.address, &request.peer_address]
        && record.redis_address == request.redis_address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reregisters_only_after_newer_conflicting_record() {
        let own = Register { node: 2, disk: 7, address: "a:1".to_owned(), ..Register::default() };
        let registry = |revision, disk, address: &str| Registry {
            revision,
            nodes: vec![NodeRecord { node: 2, disk, address: address.to_owned(), ..NodeRecord::default() }],
            ..Registry::default()
        };
        assert!(is_superseded(&registry(6, 3, "a:1"), &own, 5));
        assert!(is_superseded(&registry(6, 7, "b:1"), &own, 5), "same disk, other address");
        assert!(!is_superseded(&registry(6, 7, "a:1"), &own, 5), "the record matches");
        assert!(!is_superseded(&registry(5, 3, "a:1"), &own, 5), "the record predates the registration");
        assert!(is_superseded(&registry(6, 3, "b:1"), &own, 5), "another process has the node id");
        assert!(is_superseded(&Registry { revision: 6, ..Registry::default() }, &own, 5), "it was removed");
        assert!(!is_superseded(&Registry::default(), &own, 0));
        let upgraded = Register { cluster_version_max: 2, ..own.clone() };
        assert!(is_superseded(&registry(6, 7, "a:1"), &upgraded, 5), "the record is from another build");
        let with_redis = Register { redis_address: "a:3".to_owned(), ..own };
        assert!(is_superseded(&registry(6, 7, "a:1"), &with_redis, 5), "the Redis address is missing");
    }
}
