//! Operator errors (`--operator-errors`): duplicate node ids, a duplicate address, a replaced node that
//! returns, and a second bootstrap.
//!
//! Each operator error starts an unmanaged node, which the world's operator and monitor do not know. The
//! operator errors replace the nemesis, because a node that it keeps down for long enough may rightly be
//! replaced. Clients keep running, so the history checkers see any damage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, GroupState, Registry};
use flotilla_env::{Environment, Rng};
use flotilla_node::{Node, NodeOptions, error_chain};
use flotilla_raft_store::{Disk, LogWriterMode};
use flotilla_types::{GroupId, NodeId};
use futures::FutureExt as _;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::disk::SimDisk;
use crate::host::Crash;
use crate::net::{HostId, HostNetwork, address, peer_address};
use crate::observe;
use crate::run::RunError;
use crate::world::World;

/// The host of an unmanaged node that has an address of its own.
const UNMANAGED_HOST: HostId = 200;
/// A host on which nothing listens.
const UNUSED_HOST: HostId = 201;
/// The first client number whose clock and RNG the unmanaged nodes use.
const FIRST_UNMANAGED_CLIENT: u64 = 700;
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct UnmanagedNode {
    world: Arc<World>,
    host: HostId,
    alive: CancellationToken,
    node: Result<Node, String>,
}

impl UnmanagedNode {
    async fn start(world: &Arc<World>, host: HostId, options: NodeOptions, disk: Arc<dyn Disk>) -> Self {
        let alive = CancellationToken::new();
        let network = Arc::new(HostNetwork::new(world.net.clone(), host, alive.clone()));
        let env = Environment { network, ..world.client_env(FIRST_UNMANAGED_CLIENT + host) };
        let listen = address(host).parse().expect("a node's address is a valid socket address");
        let node = Node::start_on(NodeOptions { listen, ..options }, env, disk, LogWriterMode::Task).await;
        Self { world: world.clone(), host, alive, node: node.map_err(|error| error_chain(&error)) }
    }

    async fn stop(self) {
        if let Ok(node) = self.node {
            node.stop().await;
        }
        self.world.net.detach(self.host, Crash::Kill);
        self.alive.cancel();
    }

    /// Checks that the node exits by itself, with a message that contains `cause`.
    async fn expect_exit(self, cause: &str) -> Result<(), String> {
        let message = match &self.node {
            Ok(node) => match timeout(WAIT_TIMEOUT, node.stopped()).await {
                Ok(result) => result.err().map(|error| error_chain(&error)).unwrap_or_default(),
                Err(_) => "it is still running".to_owned(),
            },
            Err(message) => message.clone(),
        };
        self.world.count("unmanaged_nodes_refused", 1);
        self.stop().await;
        let failure = || format!("an unmanaged node should have exited with {cause:?}, but: {message}");
        message.contains(cause).then_some(()).ok_or_else(failure)
    }
}

/// Returns the error that ends a run after an operator error had an effect.
pub fn violation(message: String) -> RunError {
    RunError::new("operator_errors", message)
}

fn empty_disk(rng: &Rng) -> Arc<dyn Disk> {
    SimDisk::new(rng.fork("disk", rng.next_u64())).open()
}

async fn wait_for_registry(
    client: &Client,
    description: &str,
    condition: impl Fn(&Registry) -> bool,
) -> Result<Registry, String> {
    let poll = async {
        loop {
            match client.admin().registry().await {
                Ok(registry) if condition(&registry) => return registry,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, poll).await.map_err(|_| format!("timed out waiting until {description}"))
}

/// Returns the directories of the replicas on a host's disk.
fn replica_dirs(world: &World, id: HostId) -> BTreeSet<String> {
    let paths = world.host(id).disk.paths();
    let dirs = paths.iter().filter_map(|path| path.split_once("/data/")?.1.split('/').next());
    dirs.map(str::to_owned).collect()
}

/// Makes the operator errors that must not affect the running cluster.
///
/// # Errors
/// Describes the first operator error that was not refused as it should be.
pub async fn run(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    let rng = world.rng.fork("slips", 0);
    let at_ns = world.stopwatch.now_ns();
    duplicate_identities(world, client, &rng).await.map_err(violation)?;
    return_after_replacement(world, client, &rng).await.map_err(violation)?;
    let detail = "duplicate ids, a duplicate address and a replaced disk";
    world.record_fault(at_ns, "operator_errors", &world.host_ids(), detail, "every unmanaged node exited");
    Ok(())
}

async fn duplicate_identities(world: &Arc<World>, client: &Client, rng: &Rng) -> Result<(), String> {
    let before = wait_for_registry(client, "the controller answers", |_| true).await?;
    let leader = || observe::leader(world, 0);
    let other_than_leader = || {
        let others: Vec<HostId> = world.host_ids().into_iter().filter(|id| Some(*id) != leader()).collect();
        rng.one_of(&others)
    };

    // The registration reaches a new leader, which has heard from no node yet.
    let victim = other_than_leader();
    if let Some(leader) = leader() {
        world.crash(leader, Crash::Kill);
        world.start(leader);
    }
    let unmanaged =
        UnmanagedNode::start(world, UNMANAGED_HOST, world.node_options(victim), empty_disk(rng)).await;
    unmanaged.expect_exit("is already running").await?;

    // The node's heartbeats arrive, but it is unreachable.
    let victim = other_than_leader();
    world.net.swap_names(Some((victim, UNUSED_HOST)));
    let unmanaged =
        UnmanagedNode::start(world, UNMANAGED_HOST, world.node_options(victim), empty_disk(rng)).await;
    let refused = unmanaged.expect_exit("is already running").await;
    world.net.swap_names(None);
    refused?;

    let victim = rng.one_of(&world.host_ids());
    let disks = rng.fork("duplicate addresses", 0);
    for (client_host, peer_host, cause, rng) in [
        (victim, victim, "correct --advertise", rng),
        (victim, UNMANAGED_HOST, "correct --advertise", &disks),
        (UNMANAGED_HOST, victim, "correct --peer-advertise", &disks),
    ] {
        let advertise = Some(address(client_host));
        let peer_advertise = Some(peer_address(peer_host));
        let options = NodeOptions {
            node: NodeId(UNMANAGED_HOST),
            advertise,
            peer_advertise,
            ..world.node_options(victim)
        };
        UnmanagedNode::start(world, UNMANAGED_HOST, options, empty_disk(rng))
            .await
            .expect_exit(cause)
            .await?;
    }

    // The operator lists the controller nodes at their client addresses.
    let mut options = NodeOptions { node: NodeId(UNMANAGED_HOST), ..world.node_options(victim) };
    options.controllers.iter_mut().for_each(|(node, listed)| *listed = address(node.get()));
    let unmanaged = UnmanagedNode::start(world, UNMANAGED_HOST, options, empty_disk(&disks)).await;
    unmanaged.expect_exit("is the client address of node").await?;

    let after = wait_for_registry(client, "the controller answers", |_| true).await?;
    let disks = |registry: &Registry| registry.nodes.iter().map(|it| (it.node, it.disk)).collect::<Vec<_>>();
    let changed =
        || format!("an unmanaged node changed the registry from {:?} to {:?}", before.nodes, after.nodes);
    (disks(&before) == disks(&after)).then_some(()).ok_or_else(changed)
}

/// Replaces a dead node by one on another host, and then starts it on its old disk.
async fn return_after_replacement(world: &Arc<World>, client: &Client, rng: &Rng) -> Result<(), String> {
    let id = world.plan.disk_loss_host;
    let disk_of = |registry: &Registry| registry.node(id).map(|record| record.disk);
    // A group that is torn down during a replica change never finishes it.
    let has_no_changes = |registry: &Registry| {
        registry.groups.iter().all(|group| group.change.is_none() || group.state() == GroupState::TornDown)
    };
    let old_disk = disk_of(&wait_for_registry(client, "no replica is changing", has_no_changes).await?);
    world.crash(id, Crash::Kill);
    let successor =
        UnmanagedNode::start(world, UNMANAGED_HOST, world.node_options(id), empty_disk(rng)).await;
    let is_replaced = |registry: &Registry| disk_of(registry) != old_disk && has_no_changes(registry);
    wait_for_registry(client, "the dead node is replaced", is_replaced).await?;

    let replicas = replica_dirs(world, id);
    let returned = UnmanagedNode::start(world, id, world.node_options(id), world.host(id).disk.open()).await;
    returned.expect_exit("was replaced").await?;
    if !replicas.is_subset(&replica_dirs(world, id)) {
        return Err(format!("the replaced node deleted some of its replicas {replicas:?}"));
    }
    world.count("replicas_kept_by_unmanaged_nodes", replicas.len() as u64);

    successor.stop().await;
    world.host(id).disk.crash(Crash::Kill);
    world.host(id).disk.wipe();
    world.start(id);
    let is_back = |registry: &Registry| registry.node(id).is_some_and(|record| record.address == address(id));
    wait_for_registry(client, "the node is back on its own host", is_back).await.map(drop)
}

/// Ends the cluster, creates another with the same id on new disks in all controller nodes but one, and
/// starts that one again.
///
/// # Errors
/// Describes how the two bootstraps mixed, or that the old node lost data.
pub async fn bootstrap_again(world: &Arc<World>, client: &Client) -> Result<(), String> {
    let rng = world.rng.fork("second bootstrap", 0);
    let old = world.plan.controllers;
    // The admins may have moved the controller to nodes that are not wiped.
    let registry = wait_for_registry(client, "the controller answers", |_| true).await?;
    let controllers = registry.group(0).map_or(&[][..], |group| &group.replicas);
    let keeps_quorum =
        2 * controllers.iter().filter(|replica| replica.node >= old).count() > controllers.len();
    world.kill_all();
    let start_wiped = async |listed: u64| {
        let mut unmanaged_nodes = Vec::new();
        for id in 1..old {
            let mut options = world.node_options(id);
            options.controllers.retain(|(node, _)| node.get() <= listed);
            unmanaged_nodes.push(UnmanagedNode::start(world, id, options, empty_disk(&rng)).await);
        }
        sleep(POLL_INTERVAL).await;
        let created = unmanaged_nodes[0].node.as_ref()?.init(world.shards()).await;
        Ok::<_, String>((unmanaged_nodes, created))
    };
    let (unmanaged_nodes, created) = start_wiped(old).await?;
    if created.is_ok() {
        return Err("init succeeded while a listed controller node was down".to_owned());
    }
    futures::future::join_all(unmanaged_nodes.into_iter().map(UnmanagedNode::stop)).await;
    let (unmanaged_nodes, created) = start_wiped(old - 1).await?;
    created.map_err(|status| format!("init with the shorter list failed: {status}"))?;

    // The old node returns while the new cluster is still electing its first leader, or later.
    sleep(rng.millis(0, rng.one_of(&[10, 3_000]))).await;
    let replicas = replica_dirs(world, old);
    let returned =
        UnmanagedNode::start(world, old, world.node_options(old), world.host(old).disk.open()).await;
    if keeps_quorum {
        if let Ok(result) = timeout(Duration::from_secs(20), returned.node.as_ref()?.stopped()).await {
            return Err(format!("the old node exited although its own cluster can continue: {result:?}"));
        }
        returned.stop().await;
    } else {
        returned.expect_exit("another flotilla init").await?;
    }
    if !replicas.is_subset(&replica_dirs(world, old)) {
        return Err(format!("the old node deleted some of its replicas {replicas:?}"));
    }
    sleep(Duration::from_secs(10)).await;
    let mut digests = BTreeSet::new();
    for unmanaged in &unmanaged_nodes {
        let node = unmanaged.node.as_ref()?;
        if node.stopped().now_or_never().is_some() || node.status().config != 0 {
            return Err(format!("the old node affected new node {}", unmanaged.host));
        }
        digests.insert(node.digest(GroupId::CONTROLLER));
    }
    futures::future::join_all(unmanaged_nodes.into_iter().map(UnmanagedNode::stop)).await;
    world.count("second_bootstraps", 1);
    let differ = || format!("the new controller's replicas differ: {digests:?}");
    (digests.len() == 1 && !digests.contains(&None)).then_some(()).ok_or_else(differ)
}
