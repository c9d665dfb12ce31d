//! A cluster of replicas of one group in one process, over real gRPC and real RocksDB.

pub mod disk;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_env::failpoints::Failpoints;
use flotilla_env::net::Routes;
use flotilla_raft_store::test_machine::{APPEND, Command, Query, QueryResponse, Response, TestKv, command};
use flotilla_raft_store::{
    Disk, Group, GroupLimits, GroupOptions, Peer, ProposeError, RaftServer, ReplicaId, Store, StoreError,
    StoreOptions,
};
use flotilla_server::{Port, grpc_server};
use flotilla_types::{ClusterId, ConfigNum, GroupId, MemberId, NodeId, StateMachine};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

pub const CLUSTER: ClusterId = ClusterId(42);
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the id of the replica that is member `n` of group 1.
pub fn replica(n: u64) -> ReplicaId {
    ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member: MemberId(n) }
}

/// Returns the directory of member `n` of group 1 in the data directory `dir`.
pub fn replica_dir(dir: &Path, n: u64) -> PathBuf {
    dir.join("data").join(replica(n).to_string())
}

/// Opens `dir` as the data directory of node 1.
pub fn open_store(dir: &Path) -> Result<Arc<Store>, StoreError> {
    Store::open(StoreOptions::new(dir, CLUSTER, NodeId(1)), &Environment::real())
}

/// Returns the response to a get that has found `bytes`.
pub fn found(bytes: impl Into<Bytes>) -> QueryResponse {
    QueryResponse::Value(Some(bytes.into()))
}

/// One node: a store, a server, one replica.
pub struct Node {
    pub n: u64,
    pub group: Group<TestKv>,
    pub store: Arc<Store>,
    pub address: String,
    server: RaftServer,
    stop: CancellationToken,
    serving: tokio::task::JoinHandle<()>,
    pub env: Environment,
}

impl Node {
    /// Starts node 1 in `dir`, listening on a free port.
    pub async fn start(dir: &Path, limits: &GroupLimits) -> Self {
        Self::start_on(StoreOptions::new(dir, CLUSTER, NodeId(1)), None, limits).await
    }

    /// Starts the node that `store` names, listening on `address` or else on a free port.
    pub async fn start_on(store: StoreOptions, address: Option<String>, limits: &GroupLimits) -> Self {
        let n = store.node.get();
        let env = Environment { failpoints: Failpoints::probes_only(), ..Environment::real() };
        let store = Store::open(store, &env).expect("store");
        let address =
            address.unwrap_or_else(|| format!("127.0.0.1:{}", flotilla_test_support::ports::allocate()));
        let listener =
            grpc_server::bind(&env, address.parse().expect("address"), Port::Client, Default::default())
                .await
                .expect("listen");
        let address = listener.address().to_string();
        let server = RaftServer::new(CLUSTER);
        let stop = CancellationToken::new();
        let serving = tokio::spawn({
            let routes = Routes::new(server.service());
            let stop = stop.clone();
            async move { listener.serve(routes, stop).await.expect("serve") }
        });
        let options = GroupOptions { limits: limits.clone(), ..GroupOptions::new(replica(n), ()) };
        let group = Group::open(options, &store, &env).await.expect("group");
        server.register(&group);
        Self { n, group, store, address, server, stop, serving, env }
    }

    pub fn peer(&self) -> Peer {
        Peer { node: NodeId(self.n), address: self.address.clone() }
    }

    /// Appends "x" to the key "a" `count` times, each in a log entry of its own.
    pub async fn append_times(&self, count: usize) {
        for _ in 0..count {
            self.group.propose(command(APPEND, "a", "x")).await.expect("a write");
        }
    }

    /// Shuts down gracefully, transferring leadership first.
    pub async fn stop(self) {
        self.group.shutdown().await;
        self.close().await;
    }

    /// Stops without a leader transfer, like a killed process. Unlike in a real crash, the databases close
    /// cleanly.
    pub async fn kill(self) {
        self.serving.abort();
        self.group.crash().await;
        self.close().await;
    }

    async fn close(self) {
        self.server.unregister(self.group.id());
        self.stop.cancel();
        let _ = tokio::time::timeout(TEST_TIMEOUT, self.serving).await.expect("the server stops");
        self.env.spawner.stop().await;
        self.store.close();
        let weak_store = Arc::downgrade(&self.store);
        drop((self.group, self.store, self.server));
        tokio::time::timeout(TEST_TIMEOUT, async {
            while weak_store.strong_count() > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await
        .expect("all references to the store are dropped");
    }
}

/// The nodes of one group, numbered from 1.
pub struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    pub addresses: BTreeMap<u64, String>,
    pub limits: GroupLimits,
    /// The disk for nodes started from now on. With `None`, each node gets its own default disk.
    pub disk: Option<Arc<dyn Disk>>,
    dir: TempDir,
}

impl Cluster {
    /// Starts `count` nodes and initializes a group with all of them as voters.
    pub async fn start(count: u64, limits: GroupLimits) -> Self {
        Self::start_on(None, count, limits).await
    }

    /// Like [`Cluster::start`], with all nodes on `disk`.
    pub async fn start_on(disk: Option<Arc<dyn Disk>>, count: u64, limits: GroupLimits) -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut cluster = Self { nodes: BTreeMap::new(), addresses: BTreeMap::new(), limits, disk, dir };
        for n in 1..=count {
            cluster.start_node(n).await;
        }
        let members = cluster.nodes.values().map(|node| (MemberId(node.n), node.peer())).collect();
        cluster.nodes[&1].group.initialize(members).await.expect("initialize");
        cluster
    }

    pub fn dir(&self, n: u64) -> PathBuf {
        self.dir.path().join(n.to_string())
    }

    /// Starts node `n`, on its previous address if it has one.
    pub async fn start_node(&mut self, n: u64) {
        let address = self.addresses.get(&n).cloned();
        let mut store = StoreOptions::new(self.dir(n), CLUSTER, NodeId(n));
        if let Some(disk) = &self.disk {
            store.disk = disk.clone();
        }
        let node = Node::start_on(store, address, &self.limits).await;
        self.addresses.insert(n, node.address.clone());
        self.nodes.insert(n, node);
    }

    pub async fn kill(&mut self, n: u64) {
        self.nodes.remove(&n).expect("a running node").kill().await;
        // A database closes, and flushes, in whichever task releases it last.
        let dir = self.dir(n);
        eventually("the node's databases are closed", || !has_open_lock_file(&dir)).await;
    }

    /// Kills all nodes, and then starts them again.
    pub async fn restart(&mut self) {
        let running: Vec<u64> = self.nodes.keys().copied().collect();
        for n in &running {
            self.kill(*n).await;
        }
        for n in running {
            self.start_node(n).await;
        }
    }

    /// Waits for a leader and returns its node.
    pub async fn leader(&self) -> &Node {
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        loop {
            if let Some(node) = self.nodes.values().find(|node| node.group.is_leader()) {
                return node;
            }
            assert!(tokio::time::Instant::now() < deadline, "no leader in time");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Proposes `command` on the leader and returns its response. Retries only after errors that guarantee
    /// that the command was not submitted.
    pub async fn propose(&self, command: Command) -> Response {
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        loop {
            match self.leader().await.group.propose(command.clone()).await {
                Ok(response) => return response,
                Err(error @ (ProposeError::NotLeader { .. } | ProposeError::Overloaded { .. })) => {
                    assert!(tokio::time::Instant::now() < deadline, "{error}");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Runs a linearizable read on the leader, retrying until it succeeds.
    pub async fn read(&self, query: Query) -> QueryResponse {
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        loop {
            match self.leader().await.group.read(query.clone()).await {
                Ok(response) => return response,
                Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until node `n` has applied as many commands as node `other` had at the time of the call.
    pub async fn wait_caught_up(&self, n: u64, other: u64) {
        let target = self.nodes[&other].group.machine().applied();
        eventually("the node catches up", || self.nodes[&n].group.machine().applied() >= target).await;
    }

    /// Waits until every running node has caught up with node `other`.
    pub async fn wait_all_caught_up(&self, other: u64) {
        for n in self.nodes.keys() {
            self.wait_caught_up(*n, other).await;
        }
    }

    pub async fn stop(self) {
        for node in self.nodes.into_values() {
            node.stop().await;
        }
    }
}

/// Returns whether this process has a lock file open under `dir`. Without procfs, it finds none.
fn has_open_lock_file(dir: &Path) -> bool {
    let descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let mut paths = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    paths.any(|path| path.starts_with(dir) && path.ends_with("LOCK"))
}

/// Polls `condition` until it holds. Panics after [`TEST_TIMEOUT`], with `what` in the message.
pub async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Copies a running node's directory. The copy is what a host crash would leave if all file writes had been
/// fsynced. It lacks the data database's unflushed writes.
pub fn crash_image(from: &Path) -> TempDir {
    loop {
        let image = tempfile::tempdir().expect("temporary directory");
        let before = listing(from);
        // Copy in this order, so that the sync marker is not ahead of the log, and the log is not purged past
        // the data.
        let mut copied =
            ["mark", "log"].iter().try_for_each(|name| copy(&from.join(name), &image.path().join(name)));
        copied = copied.and_then(|()| copy(from, image.path()));
        match copied {
            // A crash is instantaneous but a copy is not, so retry if any file changed during the copy.
            Ok(()) if listing(from) == before => return image,
            Ok(()) => {}
            // A file, such as an old snapshot's, was deleted during the copy.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => panic!("{error}"),
        }
    }
}

/// Returns the size of every file under `dir`, recursively.
fn listing(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => files.extend(listing(&entry.path())),
            _ => drop(files.insert(entry.path(), entry.metadata().map_or(0, |metadata| metadata.len()))),
        }
    }
    files
}

/// Copies `from` to `to` recursively, skipping directory entries that already exist in `to`.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if !from.is_dir() {
        return std::fs::copy(from, to).map(drop);
    }
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let name = entry?.file_name();
        if !to.join(&name).exists() {
            copy(&from.join(&name), &to.join(&name))?;
        }
    }
    Ok(())
}

/// Initializes a group whose only voter is `group`, and waits until it leads. Nothing dials its address.
pub async fn elect_sole_voter<M: StateMachine>(group: &Group<M>) {
    let peer = Peer { node: NodeId(1), address: "127.0.0.1:1".to_owned() };
    group.initialize([(group.id().member, peer)].into()).await.expect("initialize");
    eventually("the replica is the leader", || group.is_leader()).await;
}

/// Starts a single-member group and waits until its replica is the leader.
pub async fn start_single_node(dir: &Path, limits: &GroupLimits) -> Node {
    let node = Node::start(dir, limits).await;
    elect_sole_voter(&node.group).await;
    node
}

/// Starts the node of a single-member group that exists in `dir`, and waits until its replica is the leader.
pub async fn restart_single_node(dir: &Path, limits: &GroupLimits) -> Node {
    let node = Node::start(dir, limits).await;
    eventually("the replica is the leader", || node.group.is_leader()).await;
    node
}
