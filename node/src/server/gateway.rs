//! Connects the gateway to the node's topology.

use std::sync::Arc;

use flotilla_client::TopologyView;
use flotilla_gateway::relay::Relay;
use flotilla_gateway::{Gateway, GatewayOptions};
use flotilla_node_data::NodeContext;
use futures::StreamExt;
use tokio_stream::wrappers::WatchStream;

/// Creates the relay, through which others call the nodes in this node's cached registry.
pub fn relay(context: &NodeContext) -> Relay {
    let topology = context.topology.clone();
    Relay {
        node: context.identity.node,
        env: context.direct.clone(),
        registry: Arc::new(move || topology.current().registry),
        stop: context.replicas.shutdown_token().clone(),
    }
}

/// Returns the task that passes the fence of a cutover from the topology to the listeners.
pub fn close_connections_while_fenced(context: &NodeContext) -> impl Future<Output = ()> + use<> {
    let quota = context.quota.clone();
    WatchStream::new(context.topology.watch()).for_each(move |cached| {
        quota.fence.set(cached.registry.fence.is_some());
        std::future::ready(())
    })
}

/// Creates the node's gateway. It routes by the node's cached topology, which survives a restart, so it
/// serves keys without a controller.
pub fn create(context: &NodeContext) -> Gateway {
    let NodeContext { identity, topology, env, .. } = context;
    let views = WatchStream::new(topology.watch())
        .map(|cached| TopologyView { config: cached.config, registry: cached.registry });
    Gateway::new(
        GatewayOptions { cluster: identity.cluster, node: identity.node, topology: views.boxed() },
        env,
    )
}
