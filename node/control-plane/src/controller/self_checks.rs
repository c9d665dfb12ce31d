//! Stops a node that does not belong in the cluster, also where the controller cannot refuse its
//! registration.
//!
//! A node that fails one of these checks exits and deletes nothing.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_node_base::error::NodeError;
use flotilla_node_data::NodeContext;
use flotilla_proto::bootstrap_v1::IdentifyResponse;
use flotilla_proto::ctrl_v1::{QueryRequest, WatchConfigRequest};
use flotilla_proto::identity::Rejection;
use flotilla_shardctrler::decommission_reason;
use flotilla_types::NodeId;
use futures::future::join_all;
use tokio::time::sleep_until;
use tracing::warn;

use crate::controller::events::ReachabilityLog;

/// How often the node asks the controller nodes who they are.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How many other nodes it asks at a time, at its start and while the controller seems to have no quorum.
const OTHER_NODES_MAX: usize = 8;

/// The checks of one node.
pub struct SelfChecks {
    pub context: Arc<NodeContext>,
}

impl SelfChecks {
    /// Checks that the node may open its replicas. `listening` is the address of its peer listener.
    ///
    /// # Errors
    /// Fails if the replicas have no bootstrap id, if the cached registry has decommissioned the disk, if
    /// another process is running on a copy of this data directory, or if another node's release is too old.
    pub async fn before_opening(&self, listening: SocketAddr) -> Result<(), NodeError> {
        let bootstrap = self.context.topology.bootstrap();
        if bootstrap.id() == 0 && !self.context.store.replicas()?.is_empty() {
            return Err(NodeError::BootstrapFileCorrupt { path: bootstrap.path() });
        }
        let node = self.context.identity.node;
        let disk = self.context.identity.disk.get();
        let cached = self.context.topology.current();
        if let Some(reason) = decommission_reason(&cached.registry, disk) {
            return Err(NodeError::DiskRejected { reason });
        }
        // A copy has the member ids of the original, so it must not send a single Raft message.
        let registered = cached.peer_address(node).filter(|address| *address != listening.to_string());
        if let Some(address) = registered
            && let Ok(peer) = self.context.controller.identify(address, disk).await
            && peer.disk == disk
            && peer.process != self.context.identity.process
        {
            return Err(NodeError::DiskRejected { reason: describe_copy(node.get(), &peer.address) });
        }
        self.check_releases().await
    }

    /// Refuses a rolling upgrade that skips a release, before this node has changed any replica.
    async fn check_releases(&self) -> Result<(), NodeError> {
        let NodeContext { identity, options, controller, topology, .. } = &*self.context;
        let previous = identity.cluster_versions.previous();
        let cached = topology.current();
        if cached.config.cluster_version >= previous {
            return Ok(());
        }
        let registered = cached.registry.nodes.iter().map(|record| &record.peer_address);
        let mut addresses: BTreeSet<&String> =
            options.controllers.iter().map(|(_, it)| it).chain(registered).collect();
        addresses.remove(&identity.peer_address);
        let answers = join_all(addresses.into_iter().map(|address| controller.identify(address, 0))).await;
        match answers.into_iter().flatten().find(|peer| peer.cluster_version_max < previous) {
            Some(peer) => Err(NodeError::PeerTooOld { node: peer.node, max: peer.cluster_version_max }),
            None => Ok(()),
        }
    }

    /// Asks the controller nodes who they are, at once and then periodically, until that shows that this node
    /// must stop. Returns the cause.
    pub async fn run(self) -> NodeError {
        let mut reported = BTreeSet::new();
        let mut wrong_ports = BTreeSet::new();
        let mut round = 0;
        let mut log = ReachabilityLog::default();
        loop {
            let checked = self.check_controllers(&mut reported, &mut wrong_ports, &mut log).await;
            let checked = match checked.inspect(|has_quorum| log.on_majority(*has_quorum)) {
                Ok(has_quorum) if has_quorum && round > 0 => Ok(()),
                Ok(_) => self.ask_other_nodes(round).await,
                Err(error) => Err(error),
            };
            if let Err(error) = checked {
                return error;
            }
            round += 1;
            sleep_until(self.context.store.aligned_deadline(POLL_INTERVAL)).await;
        }
    }

    /// Asks a few of the registered nodes, others in each `round`, whether this node is decommissioned and
    /// what topology they know. After a recovery, the controller may be on a node that this one never knew it
    /// on.
    async fn ask_other_nodes(&self, round: usize) -> Result<(), NodeError> {
        let registry = self.context.topology.current().registry;
        let others: Vec<_> =
            registry.nodes.iter().filter(|it| it.node != self.context.identity.node.get()).collect();
        let rotated = others.iter().cycle().skip(round * OTHER_NODES_MAX % others.len().max(1));
        let ask = |address: String| async move {
            let peer =
                self.context.controller.identify(&address, self.context.identity.disk.get()).await.ok()?;
            if !peer.initialised || peer.bootstrap != self.context.topology.bootstrap().id() {
                return None;
            }
            if !peer.fence_reason.is_empty() {
                return Some(peer.fence_reason);
            }
            let cached = self.context.topology.current();
            let known = WatchConfigRequest {
                config: cached.config.num,
                revision: cached.registry.revision,
                deltas: false,
            };
            let request = QueryRequest { num: None, registry: true, stale: true, known: Some(known) };
            let newer = self.context.controller.query_at(&address, request).await.ok()?;
            self.context.topology.update(newer.config, newer.registry);
            None
        };
        let addresses: Vec<String> = rotated
            .take(others.len().min(OTHER_NODES_MAX))
            .map(|record| record.peer_address.clone())
            .collect();
        let reason = join_all(addresses.into_iter().map(ask)).await.into_iter().flatten().next();
        reason.map_or(Ok(()), |reason| Err(NodeError::DiskRejected { reason }))
    }

    /// Returns whether most of the controller's nodes responded. `reported` holds the addresses at which the
    /// previous check found another bootstrap, and `wrong_ports` those that are known to be client addresses.
    async fn check_controllers(
        &self,
        reported: &mut BTreeSet<String>,
        wrong_ports: &mut BTreeSet<String>,
        log: &mut ReachabilityLog,
    ) -> Result<bool, NodeError> {
        let own = self.context.topology.bootstrap().id();
        let cached = self.context.topology.current();
        let replicas = cached.registry.group(0).map_or(&[][..], |group| &group.replicas);
        let registered: Vec<&str> =
            replicas.iter().filter_map(|replica| cached.peer_address(NodeId(replica.node))).collect();
        let listed: Vec<&str> =
            self.context.options.controllers.iter().map(|(_, address)| address.as_str()).collect();
        let mut addresses: BTreeSet<&str> = registered.iter().chain(&listed).copied().collect();
        addresses.remove(self.context.identity.peer_address.as_str());
        let identify = async |address: &&str| {
            self.context.controller.identify(address, self.context.identity.disk.get()).await
        };
        let answers = join_all(addresses.iter().map(identify)).await;
        let mut foreign = BTreeSet::new();
        let mut missing = 0;
        for (address, answer) in addresses.into_iter().zip(answers) {
            // The node finds the controller through the registry, until the day that it needs the list.
            if let Err(status) = &answer
                && Rejection::of(status) == Some(Rejection::WrongPort)
                && wrong_ports.insert(address.to_owned())
            {
                warn!("{}", status.message());
            }
            // A registered node that does not answer is down, which is no mistake in `--controllers`.
            let is_registered = || cached.registry.nodes.iter().any(|record| record.peer_address == address);
            if !wrong_ports.contains(address) && (answer.is_ok() || !is_registered()) {
                log.on_listed(address, answer.as_ref().err());
            }
            // A node that belongs to no cluster yet cannot be decommissioned.
            if own == 0 {
                continue;
            }
            let peer = answer.ok();
            let is_controller =
                |peer: &IdentifyResponse| replicas.iter().any(|replica| replica.disk == peer.disk);
            missing +=
                usize::from(registered.contains(&address) && !peer.as_ref().is_some_and(is_controller));
            match peer.filter(|peer| peer.initialised) {
                Some(peer) if peer.bootstrap != own => drop(foreign.insert(address.to_owned())),
                Some(peer) if !peer.fence_reason.is_empty() => {
                    return Err(NodeError::DiskRejected { reason: peer.fence_reason });
                }
                _ => {}
            }
        }
        if own == 0 {
            return Ok(true);
        }
        // Foreign nodes must not stop a cluster. This node is the odd one if enough of its own controller's
        // nodes are foreign that no quorum remains, or if most of the nodes in `--controllers` are. That list
        // counts only while it is current, because hosts that the controller has left may be used for
        // anything.
        let count =
            |addresses: &[&str]| addresses.iter().filter(|address| foreign.contains(**address)).count();
        let has_no_quorum = !replicas.is_empty() && 2 * count(&registered) >= replicas.len();
        let is_listed =
            |node: u64| self.context.options.controllers.iter().any(|(listed, _)| listed.get() == node);
        let is_list_current = replicas.iter().all(|replica| is_listed(replica.node));
        if has_no_quorum || (is_list_current && 2 * count(&listed) > listed.len()) {
            let peers = foreign.into_iter().collect::<Vec<_>>().join(", ");
            return Err(NodeError::OtherBootstrap { peers });
        }
        for address in foreign.difference(reported) {
            warn!(
                address,
                "a controller node has this cluster's id but was created by another flotilla init, so it is \
                 ignored; to add it to this cluster, start it with an empty data directory"
            );
        }
        *reported = foreign;
        Ok(2 * missing < replicas.len())
    }
}

/// Explains to a process that `node` is running at `address` with the same disk id.
pub fn describe_copy(node: u64, address: &str) -> String {
    format!(
        "node {node} is already running at {address}, and this data directory is a copy of its own; never \
         copy a data directory; to add a node, start it with a new --node id and an empty directory"
    )
}
