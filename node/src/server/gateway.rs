//! Connects the gateway to the node's topology.

use std::sync::Arc;

use flotilla_client::TopologyView;
use flotilla_env::Environment;
use flotilla_gateway::relay::Relay;
use flotilla_gateway::{Gateway, GatewayOptions};
use futures::StreamExt;
use tokio_stream::wrappers::WatchStream;

use crate::controller::topology::Topology;
use crate::options::NodeIdentity;
use crate::replica::Replicas;

/// Creates the relay, through which others call the nodes in this node's cached registry.
pub fn relay(identity: &NodeIdentity, topology: &Topology, replicas: &Replicas, env: &Environment) -> Relay {
    let topology = topology.clone();
    Relay {
        node: identity.node,
        env: env.clone(),
        registry: Arc::new(move || topology.current().registry),
        stop: replicas.shutdown_token().clone(),
    }
}

/// Creates the node's gateway. It routes by the node's cached topology, which survives a restart, so it
/// serves keys without a controller.
pub fn create(identity: &NodeIdentity, topology: &Topology, env: &Environment) -> Gateway {
    let views = WatchStream::new(topology.watch())
        .map(|cached| TopologyView { config: cached.config, registry: cached.registry });
    Gateway::new(
        GatewayOptions { cluster: identity.cluster, node: identity.node, topology: views.boxed() },
        env,
    )
}
