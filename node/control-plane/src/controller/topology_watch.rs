//! Keeps the topology cache current.
//!
//! The watcher reads the local controller replica while that replica has a leader. Otherwise it opens a
//! `WatchTopology` stream to another node, and moves on to the next node when the stream breaks.
//!
//! A stream that delivers nothing for a second is replaced by one to the controller's leader. The watched
//! node may be partitioned, or may have been removed from the controller without knowing it, and two such
//! nodes would watch each other forever.
//!
//! Every group reports every config, so the registry changes in bursts that grow with the cluster. Two things
//! bound their cost: a stream carries deltas, and a node takes registries from its controller replica only
//! once per [`update_interval`], which paces all streams that it serves.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_node_base::controller::topology::Topology;
use flotilla_node_base::controller::topology::update_interval;
use flotilla_node_data::NodeContext;
use flotilla_proto::ctrl_v1::WatchTopologyRequest;
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::debug;

/// The delay before trying the next address, and the interval for checking whether the local replica has a
/// leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often an idle watch checks whether its source is still the right one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a remote watch may be idle before it is reopened elsewhere. A node that is partitioned from the
/// controller's quorum sends no updates, which looks the same as an unchanged topology.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The node to watch after a watch has ended.
enum NextSource {
    Leader,
    Another,
}

/// The task that updates the cache.
pub struct TopologyWatcher {
    pub context: Arc<NodeContext>,
}

impl TopologyWatcher {
    /// Runs until the node stops.
    pub async fn run(self) {
        let log_changes = super::events::log_changes(&self.context.topology, &self.context.replicas);
        tokio::join!(biased; log_changes, self.fetch_first_access(), self.keep_access_saved(), self.watch());
    }

    /// Retries while the access rules cannot be saved, for example on a full disk.
    async fn keep_access_saved(&self) {
        let mut topology_rx = self.context.topology.watch();
        while topology_rx.wait_for(|_| self.context.topology.has_unsaved_access()).await.is_ok() {
            sleep(POLL_INTERVAL).await;
            self.context.topology.retry_saving_access();
        }
    }

    /// Reads the access rules from the controller's leader, if this node knows none.
    async fn fetch_first_access(&self) {
        // The registry shows that the cluster exists, and pins its bootstrap id.
        drop(self.context.topology.watch().wait_for(|cached| cached.registry.revision > 0).await);
        while self.context.topology.current().access.is_none() {
            match self.context.controller.get_access().await.map(|response| response.rules) {
                Ok(Some(rules)) => self.context.topology.set_first_access(rules),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn watch(&self) {
        let mut address_index = 0usize;
        loop {
            match self.context.replicas.controller() {
                // A replica without a leader may be partitioned, so other nodes may have a newer topology.
                Some(group) if group.leader().is_some() => {
                    watch_local_replica(&group, &self.context.topology).await
                }
                _ => match self.watch_remote(address_index).await {
                    // `ControllerClient::addresses` lists the leader first.
                    NextSource::Leader => address_index = 0,
                    NextSource::Another => {
                        address_index = address_index.wrapping_add(1);
                        sleep(RETRY_INTERVAL).await;
                    }
                },
            }
        }
    }

    async fn watch_remote(&self, address_index: usize) -> NextSource {
        let own_address = &self.context.identity.peer_address;
        let mut addresses = self.context.controller.addresses();
        addresses.retain(|address| address != own_address);
        let Some(address) = addresses.get(address_index % addresses.len().max(1)) else {
            return NextSource::Another;
        };
        let cached = self.context.topology.current();
        let request = WatchTopologyRequest {
            config: cached.config.num,
            revision: cached.registry.revision,
            access_revision: cached.access_revision().unwrap_or(0),
        };
        let mut updates = match self.context.controller.watch_at(address, request).await {
            Ok(updates) => updates,
            Err(status) => {
                debug!(
                    address,
                    message = status.message(),
                    "failed to open a topology watch; trying the next node"
                );
                return NextSource::Another;
            }
        };
        // Deltas refer to the stream's previous registry. The cache may get newer ones from elsewhere.
        let mut base = cached.registry;
        loop {
            // Switch to the local replica as soon as it has a leader. Otherwise nodes that start together
            // could watch each other in a ring, with none of them reading its own replica.
            let update = tokio::select! {
                () = self.wait_for_local_source() => return NextSource::Another,
                () = self.wait_for_other_leader(address) => return NextSource::Leader,
                () = self.context.controller.path_changed(address) => return NextSource::Leader,
                update = timeout(WATCH_IDLE_TIMEOUT, updates.message()) => update,
            };
            let Ok(Ok(Some(update))) = update else { return NextSource::Another };
            if self.context.env.failpoints.fires(failpoint::BROKEN_WATCH) {
                return NextSource::Another;
            }
            let registry = match update.registry_delta.map(|delta| delta.apply_to(&base)) {
                Some(None) => return NextSource::Another,
                Some(registry) => registry,
                None => update.registry,
            };
            base = registry.clone().map_or(base, Arc::new);
            // A later update may consist of a config alone, which does not name its bootstrap.
            if !self.context.topology.update(update.config, registry) {
                return NextSource::Another;
            }
            if let Some(rules) = update.access {
                self.context.topology.update_access(Arc::new(rules));
            }
        }
    }

    // Resolves when the controller's leader is neither the watched node nor this one. The client learns the
    // leader's address from sending heartbeats.
    async fn wait_for_other_leader(&self, watched: &str) {
        let NodeContext { controller, identity, .. } = &*self.context;
        loop {
            sleep(POLL_INTERVAL).await;
            if controller.leader().is_some_and(|leader| leader != watched && leader != identity.peer_address)
            {
                return;
            }
        }
    }

    // Resolves when this node hosts a controller replica that is the leader or has recently heard from it.
    // That depends on elapsed time and not only on the Raft state, so it has to be polled.
    async fn wait_for_local_source(&self) {
        while self.context.replicas.controller().is_none_or(|group| group.leader().is_none()) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn watch_local_replica(group: &Group<ShardCtrler>, topology: &Topology) {
    let mut raft_state = group.watch();
    let mut next_update = Instant::now();
    loop {
        raft_state.mark_unchanged();
        let mut deadline = group.store().aligned_deadline(POLL_INTERVAL);
        let machine = group.machine();
        if machine.is_bootstrapped() {
            let cached = topology.current();
            let registry = machine.registry();
            let has_registry = registry.revision > cached.registry.revision;
            // A config is never held back, because each group needs each one.
            if machine.latest_config().num > cached.config.num
                || (has_registry && Instant::now() >= next_update)
            {
                topology.update(Some((**machine.latest_config()).clone()), Some((**registry).clone()));
                next_update = Instant::now() + update_interval(registry);
            } else if has_registry {
                deadline = next_update;
            }
            topology.update_access(machine.access().clone());
        }
        let changed = timeout_at(deadline, raft_state.changed()).await;
        if matches!(changed, Ok(Err(_))) || group.leader().is_none() {
            return;
        }
    }
}
