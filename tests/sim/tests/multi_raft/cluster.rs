//! Nodes that each host one replica of every group. The replica on node `n` is member `n`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::Failpoints;
use flotilla_env::net::{ConnectionClass, GrpcService, Network, Routes};
use flotilla_env::{Environment, Rng};
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::raft_service_client::RaftServiceClient;
use flotilla_raft_store::test_machine::{PUT, TestKv, command};
use flotilla_raft_store::{
    Group, GroupLimits, GroupOptions, LogWriterMode, Peer, RaftServer, RaftTimings, ReplicaId, Store,
    StoreOptions,
};
use flotilla_sim::clock::SimClock;
use flotilla_sim::disk::{DiskFaults, SimDisk};
use flotilla_sim::host::Crash;
use flotilla_sim::net::{FIRST_CLIENT_HOST, HostNetwork, LinkFaults, SimNet, peer_address};
use flotilla_sim::trace::Trace;
use flotilla_sim::world::CLUSTER;
use flotilla_types::{ConfigNum, GroupId, MemberId, NodeId};
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

pub const MS: Duration = Duration::from_millis(1);
pub const SECOND: Duration = Duration::from_secs(1);

struct Node {
    replicas: Vec<Group<TestKv>>,
    server: RaftServer,
    alive: CancellationToken,
    env: Environment,
}

pub struct Cluster {
    pub net: Arc<SimNet>,
    /// The disks of nodes 1 to 4. Node 4 is not started and is no member at first.
    pub disks: BTreeMap<u64, SimDisk>,
    nodes: BTreeMap<u64, Node>,
    groups: u64,
    timings: RaftTimings,
    probes: Failpoints,
    rng: Rng,
    started: Instant,
}

pub fn peer(node: u64) -> Peer {
    Peer { node: NodeId(node), address: peer_address(node) }
}

/// Returns the route of a request in group 1.
pub fn route(from_member: u64, to_member: u64) -> pb::Route {
    let protocol = flotilla_proto::identity::PROTOCOL;
    let cluster_low = u64::try_from(CLUSTER.0).expect("a small id");
    pb::Route { cluster_high: 0, cluster_low, gid: 1, incarnation: 1, from_member, to_member, protocol }
}

/// Polls `condition` each millisecond. Panics if it does not hold within `limit`.
pub async fn wait_until(description: &str, limit: Duration, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < limit, "timed out after {limit:?} waiting until {description}");
        sleep(MS).await;
    }
}

impl Cluster {
    /// Starts `groups` groups on nodes 1 to 3. Node 1 leads them all, and each has just been written.
    pub async fn start(groups: u64) -> Self {
        Self::start_with(groups, RaftTimings::default()).await
    }

    /// Like [`Cluster::start`], but returns when the groups have hibernated for longer than a leader lease.
    pub async fn start_hibernating(groups: u64) -> Self {
        let cluster = Self::start(groups).await;
        cluster.wait_for_hibernation(&[1, 2, 3]).await;
        cluster
    }

    pub async fn start_with(groups: u64, timings: RaftTimings) -> Self {
        let rng = Rng::new(1);
        let net = SimNet::new(rng.fork("net", 0), Arc::new(Trace::new(None).expect("no trace file")));
        net.set_link_faults(LinkFaults { latency_us_min: 1_000, ..LinkFaults::default() });
        tokio::spawn(net.clone().keep_alive());
        let disks = (1..=4).map(|node| (node, SimDisk::new(rng.fork("disk", node)))).collect();
        let nodes = BTreeMap::new();
        let probes = Failpoints::probes_only();
        let started = Instant::now();
        let mut cluster = Self { net, disks, nodes, groups, timings, probes, rng, started };
        cluster.set_fsync_ms(2);
        for node in 1..=3 {
            cluster.start_node(node).await;
        }
        let members = || (1..=3).map(|node| (MemberId(node), peer(node))).collect();
        for result in join_all(cluster.replicas(1).iter().map(|it| it.initialize(members()))).await {
            result.expect("initialize");
        }
        let has_committed = |it: &Group<TestKv>| it.is_leader() && it.watch().borrow().applied > Some(0);
        wait_until("node 1 leads", 5 * SECOND, || cluster.replicas(1).iter().all(has_committed)).await;
        cluster.write_all("old").await;
        cluster
    }

    pub fn set_fsync_ms(&self, ms: u64) {
        // The disk waits both before and after a write.
        let faults = DiskFaults { sync_ms: (ms / 2, ms / 2), ..DiskFaults::default() };
        self.disks.values().for_each(|disk| disk.set_faults(faults.clone()));
    }

    pub async fn start_node(&mut self, node: u64) {
        let alive = CancellationToken::new();
        let env = Environment {
            clock: Arc::new(SimClock::new(self.started, 0, 0)),
            random: Arc::new(self.rng.fork("node", node)),
            network: Arc::new(HostNetwork::new(self.net.clone(), node, alive.clone())),
            failpoints: self.probes.clone(),
            ..Environment::real()
        };
        let options = StoreOptions {
            dir: "/sim/node".into(),
            cluster: CLUSTER,
            node: NodeId(node),
            disk: self.disks[&node].open(),
            writer_mode: LogWriterMode::Task,
            space_limits: None,
        };
        let store = Store::open(options, &env).expect("a store");
        let server = RaftServer::new(CLUSTER);
        let mut replicas = Vec::new();
        for gid in 1..=self.groups {
            let id = ReplicaId { gid: GroupId(gid), incarnation: ConfigNum(1), member: MemberId(node) };
            let limits = GroupLimits { keep_entries: 0, ..GroupLimits::default() };
            let options = GroupOptions { timings: self.timings.clone(), limits, ..GroupOptions::new(id, ()) };
            let replica = Box::pin(Group::open(options, &store, &env)).await.expect("a replica");
            server.register(&replica);
            replicas.push(replica);
        }
        let listener = env.network.listen_simulated(peer_address(node).parse().expect("an address")).await;
        tokio::spawn(
            listener.expect("listen").expect("simulated").serve(Routes::new(server.service()), alive.clone()),
        );
        self.nodes.insert(node, Node { replicas, server, alive, env });
        tokio::task::yield_now().await;
    }

    /// Kills a node. Its peers see their connections close.
    pub async fn kill(&mut self, node: u64) {
        self.crash(node, Crash::Kill).await;
    }

    /// Stops a node without any sign to its peers. Its disk may lose unsynced writes.
    pub async fn cut_power(&mut self, node: u64) {
        self.isolate(node);
        self.crash(node, Crash::PowerCut).await;
    }

    async fn crash(&mut self, node: u64, crash: Crash) {
        let Node { replicas, alive, env, .. } = self.nodes.remove(&node).expect("a running node");
        self.net.detach(node, crash);
        alive.cancel();
        self.disks[&node].crash(crash);
        join_all(replicas.iter().map(Group::crash)).await;
        env.spawner.stop().await;
    }

    pub fn isolate(&self, node: u64) {
        for other in (1..=4).filter(|other| *other != node) {
            self.net.block(node, other);
            self.net.block(other, node);
        }
    }

    /// Blocks the requests of `from` to `to`, but not its replies.
    pub fn block_requests(&self, from: u64, to: u64) {
        self.net.block(from, to);
        self.net.allow_replies(from, to);
    }

    pub fn replicas(&self, node: u64) -> &[Group<TestKv>] {
        &self.nodes[&node].replicas
    }

    /// Returns the replica of group 1 on `node`.
    pub fn replica(&self, node: u64) -> &Group<TestKv> {
        &self.replicas(node)[0]
    }

    pub fn server(&self, node: u64) -> &RaftServer {
        &self.nodes[&node].server
    }

    /// Returns a client that sends `node` raw Raft messages.
    pub fn connect(&self, node: u64) -> RaftServiceClient<GrpcService> {
        let network = HostNetwork::new(self.net.clone(), FIRST_CLIENT_HOST, CancellationToken::new());
        let service = network.connect(&peer_address(node), ConnectionClass::Heartbeat);
        RaftServiceClient::new(service.expect("an address"))
    }

    /// Writes `value` to "key" in every group through node 1, concurrently and without retries.
    pub async fn write_all(&self, value: &'static str) {
        let writes = self.replicas(1).iter().map(|replica| replica.propose(command(PUT, "key", value)));
        for result in join_all(writes).await {
            result.expect("a write");
        }
    }

    /// Waits until all replicas on `nodes` hibernate, and then until openraft's leases have expired.
    pub async fn wait_for_hibernation(&self, nodes: &[u64]) {
        let all = || nodes.iter().flat_map(|node| self.replicas(*node)).all(Group::is_hibernating);
        wait_until("the groups hibernate", 6 * SECOND, all).await;
        sleep(2 * SECOND).await;
        assert!(all(), "a group has woken again");
    }

    /// Waits until the exchange at node 1's next idle heartbeat tick is over.
    pub async fn wait_for_tick(&self) {
        sleep_until(self.replica(1).store().aligned_deadline(Duration::ZERO) + 10 * MS).await;
    }

    /// Returns the highest term of each group.
    pub fn terms(&self) -> Vec<u64> {
        let terms =
            |index: usize| self.nodes.values().map(move |it| it.replicas[index].watch().borrow().term);
        (0..self.replicas(*self.nodes.keys().next().expect("a node")).len())
            .map(|index| terms(index).max().unwrap_or(0))
            .collect()
    }

    /// Returns the number of requests and replies of the RPC `method` so far.
    pub fn messages(&self, method: &str) -> u64 {
        self.net.messages.totals().get(method).map_or(0, |traffic| traffic.messages)
    }

    /// Returns how often any node has hit `probe`.
    pub fn hits(&self, probe: &str) -> u64 {
        self.probes.probes().get(probe).copied().unwrap_or(0)
    }
}
