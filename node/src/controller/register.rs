//! Registers this node with the controller.
//!
//! The node registers again whenever the registry shows another disk id or address for it. A registration
//! from before a wipe or an address change may arrive after the current one, and groups would then wait for
//! replicas on a disk that no longer exists.

use std::sync::Arc;

use flotilla_env::Random;
use flotilla_proto::ctrl_v1::{Code, Register, Registry};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::BACKOFF;
use crate::controller::client::ControllerClient;
use crate::controller::topology::Topology;
use crate::controller::topology::TopologySnapshot;
use crate::error::NodeError;
use crate::options::NodeIdentity;

/// Registers the node, retrying with backoff, and registers it again whenever its record is overwritten.
///
/// # Errors
/// Returns [`NodeError::RegistrationRefused`] if the controller rejects the node permanently.
pub async fn keep_registered(
    identity: NodeIdentity,
    zone: String,
    controller: ControllerClient,
    topology: Topology,
    random: Arc<dyn Random>,
) -> Result<(), NodeError> {
    let NodeIdentity { cluster, node, disk, address } = identity;
    let register =
        Register { cluster: cluster.to_string(), node: node.get(), disk: disk.get(), address, zone };
    let mut topology_rx = topology.watch();
    let mut backoff = BACKOFF;
    loop {
        match controller.register(&register).await {
            Ok(response) if response.code() == Code::Ok => {
                info!(node = register.node, revision = response.revision, "node registered");
                let superseded =
                    |cached: &TopologySnapshot| is_superseded(&cached.registry, &register, response.revision);
                if topology_rx.wait_for(superseded).await.is_err() {
                    return Ok(());
                }
                warn!(
                    node = register.node,
                    "the registry has another disk id or address for this node; registering again"
                );
            }
            // The cluster is not bootstrapped yet. The controller's first leader is about to do that.
            Ok(response) if response.code() == Code::Refused => {
                debug!(message = response.message, "registration refused; retrying")
            }
            Ok(response) => {
                return Err(NodeError::RegistrationRefused { message: response.message });
            }
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                let message = status.message().to_owned();
                return Err(NodeError::RegistrationRefused { message });
            }
            Err(status) => {
                debug!(message = status.message(), "cannot reach the controller to register; retrying")
            }
        }
        sleep(backoff.next_delay(&*random)).await;
    }
}

/// Returns whether a registry newer than `revision` has another disk id at this node's address, or this
/// node's disk id at another address.
///
/// If both differ, a new process on another host has taken over the node id, and this process must not take
/// it back.
fn is_superseded(registry: &Registry, own: &Register, revision: u64) -> bool {
    let record = registry.node(own.node);
    registry.revision > revision
        && record.is_some_and(|record| (record.address == own.address) != (record.disk == own.disk))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::NodeRecord;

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
        assert!(
            !is_superseded(&registry(6, 3, "b:1"), &own, 5),
            "another process has taken over the node id"
        );
        assert!(!is_superseded(&Registry::default(), &own, 0));
    }
}
