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
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a remote watch is trusted without a word: a controller cut off from its majority says nothing either.
const WATCH_MAX: Duration = Duration::from_secs(30);

/// Whom to watch after a watch has ended.
enum Next {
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
        let mut turn = 0usize;
        loop {
            match self.replicas.controller() {
                // A replica that hears no leader may be cut off: then others may know more.
                Some(group) if group.leader().is_some() => {
                    let topology = &self.topology;
                    topology.set_first_hand(true);
                    follow_local(&group, topology).await;
                    topology.set_first_hand(false);
                }
                _ => match self.follow_remote(turn).await {
                    // It is the first of the addresses.
                    Next::Leader => turn = 0,
                    Next::Another => {
                        turn = turn.wrapping_add(1);
                        sleep(RETRY_INTERVAL).await;
                    }
                },
            }
        }
    }

    async fn follow_remote(&self, turn: usize) -> Next {
        let own = &self.address;
        let addresses: Vec<_> =
            self.controller.addresses().into_iter().filter(|address| address != own).collect();
        let Some(address) = addresses.get(turn % addresses.len().max(1)) else { return Next::Another };
        let known = self.topology.now();
        let request = WatchConfigRequest { config: known.config.num, revision: known.directory.revision };
        let mut updates = match self.controller.watch_at(address, request).await {
            Ok(updates) => updates,
            Err(status) => {
                debug!(address, message = status.message(), "watch not opened");
                return Next::Another;
            }
        };
        loop {
            // Nodes that all start at once would otherwise watch each other in a ring, and none of them its own replica.
            let update = tokio::select! {
                () = self.led_here() => return Next::Another,
                () = self.led_elsewhere(address) => return Next::Leader,
                update = timeout(WATCH_MAX, updates.message()) => update,
            };
            let Ok(Ok(Some(update))) = update else { return Next::Another };
            if self.faults.fires(failpoint::BROKEN_WATCH) {
                return Next::Another;
            }
            self.topology.learn(update.config, update.directory);
        }
    }

    // Resolves when a third node takes this one's beats, and so leads the controller.
    async fn led_elsewhere(&self, watched: &str) {
        loop {
            sleep(LOOK_INTERVAL).await;
            if self.controller.leader().is_some_and(|leader| leader != watched && leader != self.address) {
                return;
            }
        }
    }

    // Resolves when this node hosts a controller replica that leads, or has heard its leader lately. (That a leader has
    // fallen silent changes nothing that could be watched, so it is looked at.)
    async fn led_here(&self) {
        while self.replicas.controller().is_none_or(|group| group.leader().is_none()) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn follow_local(group: &Group<ShardCtrler>, topology: &Topology) {
    let mut progress = group.watch();
    loop {
        progress.mark_unchanged();
        let machine = group.machine();
        if machine.is_born() {
            let known = topology.now();
            let directory = machine.directory();
            let newer =
                machine.latest().num > known.config.num || directory.revision > known.directory.revision;
            if newer {
                topology.learn(Some((**machine.latest()).clone()), Some((**directory).clone()));
            }
        }
        let changed = timeout_at(group.store().moment_in(LOOK_INTERVAL), progress.changed()).await;
        if matches!(changed, Ok(Err(_))) || group.leader().is_none() {
            return;
        }
    }
}
