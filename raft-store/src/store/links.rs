//! The node's links to other nodes: their addresses, their delays and the rate limit of snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::NodeId;

use super::Store;
use crate::group::step_down;

impl Store {
    /// Records the current addresses of other nodes. They take precedence over the addresses stored in each
    /// group's Raft membership.
    pub fn update_addresses(&self, addresses: impl IntoIterator<Item = (NodeId, String)>) {
        self.addresses.write().extend(addresses);
    }

    /// Limits the total rate at which this node's replicas send snapshots. 0 means unlimited.
    pub fn set_snapshot_rate_limit(&self, bytes_per_second: u64) {
        self.snapshot_limiter.set_rate(bytes_per_second);
    }

    /// Measures the link to one node that shares a group with this one, unless all were measured recently.
    pub async fn measure_next_link(&self) {
        let replicas = self.progress.replicas();
        let peers = replicas.into_iter().flat_map(|it| step_down::other_voters(&it.raft, &it.peers));
        self.streams.probes.measure_next(peers.map(|it| (it.peer.node, it)).collect()).await;
    }

    /// Returns the results of [`Store::measure_next_link`] for the nodes that answered: the time to send them
    /// 32 KiB and get the reply.
    pub fn link_delays(&self) -> BTreeMap<NodeId, Duration> {
        self.streams.probes.delays()
    }

    /// Sets the nodes to which [`crate::Group::transfer_leader_to_best`] transfers only as a last resort.
    pub fn set_slow_nodes(&self, nodes: BTreeSet<NodeId>) {
        *self.slow_nodes.lock() = nodes;
    }
}
