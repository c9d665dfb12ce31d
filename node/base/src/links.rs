//! This node's links to the other nodes.
//!
//! A link is *broken* if the other node answers through a third one, but not directly. That tells it from a
//! node that is down. The node's calls then take that relay, except for Raft's. [`Paths`] chooses the path,
//! and this module tells it which links to probe although no call has failed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Paths;
use flotilla_env::Environment;
use flotilla_env::net::Network;
use flotilla_types::NodeId;
use tokio::time::Instant;

use crate::controller::topology::Topology;

/// How often a node probes one of the nodes with which it shares a group.
const RAFT_PEER_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How often it probes one of the others. That finds a broken link among four within ten seconds.
const OTHER_NODE_PROBE_INTERVAL: Duration = Duration::from_millis(1500);

/// The paths to the other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Links {
    node: NodeId,
    paths: Paths,
    topology: Topology,
}

impl Links {
    /// Creates the links of `node`, over the network of `direct`.
    pub fn new(node: NodeId, topology: &Topology, direct: &Environment) -> Self {
        let cached = topology.watch();
        let paths = Paths::between_nodes(direct, move || {
            let registry = cached.borrow().registry.clone();
            registry
                .nodes
                .iter()
                .filter(|it| it.node != node.get())
                .map(|it| it.peer_address.clone())
                .collect()
        });
        Self { node, paths, topology: topology.clone() }
    }

    /// Returns the network that relays calls around broken links.
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::new(self.paths.clone())
    }

    /// Returns for how many milliseconds each broken link has been broken, by the node at its other end.
    pub fn broken_ms(&self) -> BTreeMap<u64, u64> {
        let broken = self.paths.broken();
        let registry = self.topology.current().registry;
        let others = registry.nodes.iter().filter(|record| record.node != self.node.get());
        let ages = others.filter_map(|record| Some((record.node, broken.get(record.peer_address.as_str())?)));
        ages.map(|(node, age)| (node, u64::try_from(age.as_millis()).unwrap_or(u64::MAX))).collect()
    }

    fn probe(&self, peer: NodeId) {
        if let Some(address) = self.topology.current().peer_address(peer) {
            self.paths.suspect(address);
        }
    }
}

/// Probes this node's links. Those to the nodes with which it shares a group have a rotation of their own,
/// so that a large cluster does not delay them.
pub struct LinkMonitor {
    links: Links,
    raft_peers: Rotation,
    /// The gateway needs a link to any of these as soon as it becomes a leader.
    other_nodes: Rotation,
}

impl LinkMonitor {
    /// Creates a monitor that begins with the next higher node id, so that the two ends of a link take turns.
    pub fn new(links: Links) -> Self {
        let [raft_peers, other_nodes] = [RAFT_PEER_PROBE_INTERVAL, OTHER_NODE_PROBE_INTERVAL]
            .map(|interval| Rotation { interval, probed: links.node, probed_at: Instant::now() });
        Self { links, raft_peers, other_nodes }
    }

    /// Probes the `silent` Raft peers, and in turn the remaining `peers` and all other nodes. Two followers
    /// exchange nothing, and heartbeats pass a link that drops full packets.
    pub fn poll(&mut self, silent: &[NodeId], peers: &[NodeId]) {
        let links = &self.links;
        links.paths.search_where_due();
        silent.iter().for_each(|peer| links.probe(*peer));
        self.raft_peers.probe_if_due(links, peers.iter().copied());
        let registry = links.topology.current().registry;
        let is_other = |node: &NodeId| *node != links.node && !silent.contains(node) && !peers.contains(node);
        let others = registry.nodes.iter().map(|record| NodeId(record.node)).filter(is_other);
        self.other_nodes.probe_if_due(links, others);
    }
}

/// Probes one link per interval, so its cost does not grow with the number of nodes.
struct Rotation {
    interval: Duration,
    /// The link whose turn it was last, and when.
    probed: NodeId,
    probed_at: Instant,
}

impl Rotation {
    /// Probes the node with the next higher id, or else the lowest.
    fn probe_if_due(&mut self, links: &Links, nodes: impl Iterator<Item = NodeId>) {
        if self.probed_at.elapsed() >= self.interval
            && let Some(next) = nodes.min_by_key(|node| (*node <= self.probed, *node))
        {
            self.probed = next;
            self.probed_at = Instant::now();
            links.probe(next);
        }
    }
}
