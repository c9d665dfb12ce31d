//! Polls the controller for a config that the topology watch has not delivered.
//!
//! Groups learn of a new config only from the topology cache. Its source may lag without showing it, like a
//! local controller replica that is far behind. One poll per node bounds the delay for all of its groups.

use std::sync::Arc;
use std::time::Duration;

use flotilla_node_data::NodeContext;
use flotilla_raft_store::Group;
use tokio::time::sleep_until;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Polls while this node leads a shard group. Runs until the node stops.
pub async fn run(context: Arc<NodeContext>) {
    let NodeContext { topology, replicas, controller, store, .. } = &*context;
    loop {
        sleep_until(store.aligned_deadline(POLL_INTERVAL)).await;
        if !replicas.shard_groups().iter().any(Group::is_leader) {
            continue;
        }
        let mut known = topology.current().config.number();
        while let Ok(Some((config, registry))) = controller.config(known.next()).await
            && topology.update(Some(config), Some(registry))
        {
            known = known.next().max(topology.current().config.number());
        }
    }
}
