//! Keeps the topology cache current.
//!
//! The watcher reads the local controller replica while that replica has a leader. Otherwise it opens a
//! `WatchConfig` stream to another node, and moves on to the next node when the stream breaks.
//!
//! A silent stream is replaced by one to the controller's leader. The watched node may be partitioned, or may
//! have been removed from the controller without knowing it, and two such nodes would watch each other for
//! ever.

use std::time::Duration;

use flotilla_env::failpoints::{Failpoints, failpoint};
use flotilla_proto::ctrl_v1::WatchConfigRequest;
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use tokio::time::{sleep, timeout, timeout_at};
use tracing::debug;

use crate::controller::client::ControllerClient;
use crate::controller::topology::Topology;
use crate::replica::Replicas;

/// The pause before the next address is tried: the polling interval when nothing else works.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a local replica may be silent before the node looks whether it still hosts one; and a watch, before it looks who leads.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a remote watch is trusted without a word: a controller cut off from its majority says nothing either.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Whom to watch after a watch has ended.
enum NextSource {
    Leader,
    Another,
}

/// The task that updates the cache.
pub struct TopologyWatcher {
    pub topology: Topology,
    pub replicas: Replicas,
    pub controller: ControllerClient,
    /// This node's advertised address.
    pub address: String,
    pub faults: Failpoints,
}

impl TopologyWatcher {
    /// Runs until the node stops.
    pub async fn run(self) {
        let mut address_index = 0usize;
        loop {
            match self.replicas.controller() {
                // A replica that hears no leader may be cut off: then others may know more.
                Some(group) if group.leader().is_some() => {
                    let topology = &self.topology;
                    topology.set_local_source(true);
                    watch_local_replica(&group, topology).await;
                    topology.set_local_source(false);
                }
                _ => match self.watch_remote(address_index).await {
                    // It is the first of the addresses.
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
        let own_address = &self.address;
        let addresses: Vec<_> =
            self.controller.addresses().into_iter().filter(|address| address != own_address).collect();
        let Some(address) = addresses.get(address_index % addresses.len().max(1)) else {
            return NextSource::Another;
        };
        let cached = self.topology.current();
        let request = WatchConfigRequest { config: cached.config.num, revision: cached.registry.revision };
        let mut updates = match self.controller.watch_at(address, request).await {
            Ok(updates) => updates,
            Err(status) => {
                debug!(address, message = status.message(), "watch not opened");
                return NextSource::Another;
            }
        };
        loop {
            // Nodes that all start at once would otherwise watch each other in a ring, and none of them its own replica.
            let update = tokio::select! {
                () = self.wait_for_local_source() => return NextSource::Another,
                () = self.wait_for_other_leader(address) => return NextSource::Leader,
                update = timeout(WATCH_IDLE_TIMEOUT, updates.message()) => update,
            };
            let Ok(Ok(Some(update))) = update else { return NextSource::Another };
            if self.faults.fires(failpoint::BROKEN_WATCH) {
                return NextSource::Another;
            }
            self.topology.update(update.config, update.registry);
        }
    }

    // Resolves when a third node takes this one's beats, and so leads the controller.
    async fn wait_for_other_leader(&self, watched: &str) {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.controller.leader().is_some_and(|leader| leader != watched && leader != self.address) {
                return;
            }
        }
    }

    // Resolves when this node hosts a controller replica that leads, or has heard its leader lately. (That a leader has
    // fallen silent changes nothing that could be watched, so it is looked at.)
    async fn wait_for_local_source(&self) {
        while self.replicas.controller().is_none_or(|group| group.leader().is_none()) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn watch_local_replica(group: &Group<ShardCtrler>, topology: &Topology) {
    let mut progress = group.watch();
    loop {
        progress.mark_unchanged();
        let machine = group.machine();
        if machine.is_bootstrapped() {
            let cached = topology.current();
            let registry = machine.registry();
            let newer = machine.latest_config().num > cached.config.num
                || registry.revision > cached.registry.revision;
            if newer {
                topology.update(Some((**machine.latest_config()).clone()), Some((**registry).clone()));
            }
        }
        let changed = timeout_at(group.store().aligned_deadline(POLL_INTERVAL), progress.changed()).await;
        if matches!(changed, Ok(Err(_))) || group.leader().is_none() {
            return;
        }
    }
}
