//! A fake cluster whose nodes serve gRPC on loopback ports and reply as each test configures.

mod controller;
mod feed;
mod kv;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_client::{Client, ClientError, ClientOptions};
use flotilla_env::Environment;
use flotilla_env::net::Routes;
use flotilla_proto::ctrl_v1::{
    AdminResponse, GroupRecord, NodeRecord, Registry, Replica, Response, ShardConfig,
};
use flotilla_proto::kv_v1::shard_kv_service_server::ShardKvServiceServer;
use flotilla_proto::kv_v1::{ChangesRequest, Code, CommandRequest, Hint, Reply, ScanRequest};
use flotilla_server::{Port, grpc_server};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_types::{Bytes, ClusterId};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

pub use self::feed::PollBehavior;

pub const CLUSTER: ClusterId = ClusterId(0xf107);
pub const SHARDS: u32 = 8;
/// A Unix time in milliseconds, for tests that need a fixed cluster time.
pub const TIME_MS: u64 = 1_900_000_000_000;

/// A fake node's reaction to an operation.
pub enum Behavior {
    Reply(Reply),
    /// Replies after the delay.
    ReplyAfter(Duration, Reply),
    /// Responds with the operation's tag but no reply.
    EmptyReply,
    /// Breaks the stream.
    BreakStream,
    /// Ends the stream with this status.
    EndStream(Status),
    /// Never replies.
    Hang,
}

/// Chooses the reaction to an operation, given its zero-based index among those the node has received.
pub type Handler = Box<dyn Fn(usize, &CommandRequest) -> Behavior + Send + Sync>;
/// Produces the response to an admin request, given its zero-based index.
pub type AdminHandler = Box<dyn Fn(usize) -> Result<AdminResponse, Status> + Send + Sync>;
/// Runs between reading a page of a scan and responding with it.
pub type ScanHook = Box<dyn Fn(&FakeCluster) + Send + Sync>;

/// The state shared by all fake nodes.
pub struct FakeCluster {
    pub id: ClusterId,
    pub topology: watch::Sender<(ShardConfig, Registry)>,
    pub old_configs: Mutex<BTreeMap<u64, ShardConfig>>,
    /// The data that scans return.
    pub rows: Mutex<BTreeMap<Bytes, Bytes>>,
    pub shards: watch::Sender<Vec<feed::FakeShard>>,
    /// Whether nodes serve `WatchConfig`. If not, the client has to query for configs.
    pub watch_enabled: AtomicBool,
    /// Whether nodes refuse every request, as nodes with a newer protocol version do.
    pub is_newer: AtomicBool,
    /// The number of `Query` responses that have included the registry.
    pub registries_sent: AtomicUsize,
}

/// A test's handle to a running fake node.
pub struct FakeNode {
    pub id: u64,
    pub address: String,
    pub state: Arc<FakeNodeState>,
}

/// The key-value service of a fake node.
pub struct FakeService(pub Arc<FakeNodeState>);

/// A fake node's configured behavior and its record of requests.
pub struct FakeNodeState {
    pub cluster: Arc<FakeCluster>,
    pub handler: Mutex<Handler>,
    pub admin: Mutex<AdminHandler>,
    pub received: Mutex<Vec<CommandRequest>>,
    pub request_ids: Mutex<Vec<u64>>,
    /// The `maybe_duplicate` flag of each lock request.
    pub lock_duplicate_flags: Mutex<Vec<bool>>,
    /// The number of `CommandStream` messages received.
    pub messages: AtomicUsize,
    pub in_flight: AtomicUsize,
    pub in_flight_max: AtomicUsize,
    /// The number of upcoming command streams that the node accepts but never reads.
    pub hanging_streams: AtomicUsize,
    pub scans: Mutex<Vec<ScanRequest>>,
    /// The number of shards that a page of a scan covers. It omits the others.
    pub page_shards_max: AtomicUsize,
    pub page_rows_max: AtomicUsize,
    pub after_scan: Mutex<ScanHook>,
    pub refuses_scans: AtomicBool,
    /// Whether scan requests never get a response.
    pub hangs_in_scans: AtomicBool,
    pub polls: Mutex<Vec<ChangesRequest>>,
    pub poll_handler: Mutex<feed::PollHandler>,
    /// The number of polls that have waited for all of their `wait_ms`.
    pub expired_waits: AtomicUsize,
    /// The groups that the node reports in `ListLeaders`.
    pub led_gids: Mutex<Vec<u64>>,
    pub list_leaders_calls: AtomicUsize,
    pub queries: AtomicUsize,
    /// The number of open `WatchConfig` streams.
    pub watchers: Arc<AtomicUsize>,
}

impl FakeCluster {
    pub fn new() -> Arc<Self> {
        Self::with_id(CLUSTER)
    }

    pub fn with_id(id: ClusterId) -> Arc<Self> {
        let registry =
            Registry { revision: 1, cluster: id.to_string(), shards: SHARDS, ..Registry::default() };
        let config = ShardConfig { num: 0, shards: vec![0; SHARDS as usize], cluster_version: 1 };
        Arc::new(Self {
            id,
            topology: watch::Sender::new((config, registry)),
            old_configs: Mutex::default(),
            rows: Mutex::default(),
            shards: watch::Sender::new((0..SHARDS).map(|_| feed::FakeShard::default()).collect()),
            watch_enabled: AtomicBool::new(true),
            is_newer: AtomicBool::new(false),
            registries_sent: AtomicUsize::new(0),
        })
    }

    /// Publishes a new config that assigns all shards to `gid`.
    pub fn assign_all_shards(&self, gid: u64) {
        self.assign_shards(|_| gid);
    }

    /// Publishes a new config that assigns each shard to the group that `owner` returns for it.
    pub fn assign_shards(&self, owner: impl Fn(u32) -> u64) {
        self.topology.send_modify(|(config, _)| {
            self.old_configs.lock().insert(config.num, config.clone());
            *config = ShardConfig {
                num: config.num + 1,
                shards: (0..SHARDS).map(owner).collect(),
                cluster_version: 1,
            };
        });
    }

    /// Registers group `gid` with a replica on each of `nodes`.
    pub fn add_group(&self, gid: u64, nodes: &[&FakeNode]) {
        self.topology.send_modify(|(config, registry)| {
            let replicas = nodes.iter().map(|node| Replica { node: node.id, member: node.id, disk: node.id });
            registry.groups.push(GroupRecord {
                gid,
                incarnation: config.num,
                replicas: replicas.collect(),
                initialised: true,
                ..GroupRecord::default()
            });
            registry.revision += 1;
        });
    }

    /// Adds a node to the registry without starting a server.
    pub fn register_node(&self, id: u64, address: &str) {
        self.topology.send_modify(|(_, registry)| {
            let record =
                NodeRecord { node: id, address: address.to_owned(), disk: id, ..NodeRecord::default() };
            registry.nodes.push(record);
            registry.revision += 1;
        });
    }

    /// Starts and registers a node that replies to every operation with success.
    pub async fn start_node(self: &Arc<Self>, id: u64) -> FakeNode {
        let state = Arc::new(FakeNodeState {
            cluster: self.clone(),
            handler: Mutex::new(Box::new(|_, command| Behavior::Reply(ok(command)))),
            admin: Mutex::new(Box::new(|_| {
                Ok(AdminResponse { leader: None, response: Some(Response::ok()) })
            })),
            received: Mutex::default(),
            request_ids: Mutex::default(),
            lock_duplicate_flags: Mutex::default(),
            messages: AtomicUsize::new(0),
            in_flight: AtomicUsize::new(0),
            in_flight_max: AtomicUsize::new(0),
            hanging_streams: AtomicUsize::new(0),
            scans: Mutex::default(),
            page_shards_max: AtomicUsize::new(usize::MAX),
            page_rows_max: AtomicUsize::new(usize::MAX),
            after_scan: Mutex::new(Box::new(|_| {})),
            polls: Mutex::default(),
            poll_handler: Mutex::new(Box::new(|_| PollBehavior::Serve)),
            expired_waits: AtomicUsize::new(0),
            refuses_scans: AtomicBool::new(false),
            hangs_in_scans: AtomicBool::new(false),
            led_gids: Mutex::default(),
            list_leaders_calls: AtomicUsize::new(0),
            queries: AtomicUsize::new(0),
            watchers: Arc::default(),
        });
        let env = Environment::real();
        let listener =
            grpc_server::bind(&env, "127.0.0.1:0".parse().unwrap(), Port::Client, Default::default())
                .await
                .unwrap();
        let address = listener.address().to_string();
        let kv = ShardKvServiceServer::new(FakeService(state.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let node = state.clone();
        let mut routes = Routes::from_fn(move |call| controller::serve(node.clone(), call).map(Ok).boxed());
        routes.add_service(kv);
        let stop = env.spawner.token().clone();
        env.spawner.spawn(async move { listener.serve(routes, stop).await.unwrap() });
        self.register_node(id, &address);
        FakeNode { id, address, state }
    }

    /// Starts a cluster with one node and one group that owns all shards.
    pub async fn single() -> (Arc<Self>, FakeNode) {
        let cluster = Self::new();
        let node = cluster.start_node(1).await;
        cluster.add_group(1, &[&node]);
        cluster.assign_all_shards(1);
        (cluster, node)
    }

    /// Starts a cluster with two nodes and one group, which is on both and owns all shards.
    pub async fn replicated() -> (Arc<Self>, FakeNode, FakeNode) {
        let cluster = Self::new();
        let one = cluster.start_node(1).await;
        let two = cluster.start_node(2).await;
        cluster.add_group(1, &[&one, &two]);
        cluster.assign_all_shards(1);
        (cluster, one, two)
    }

    /// Starts a cluster in which node 1 hosts group 1 and node 2 hosts group 2. No shards are assigned.
    pub async fn pair() -> (Arc<Self>, FakeNode, FakeNode) {
        let cluster = Self::new();
        let one = cluster.start_node(1).await;
        let two = cluster.start_node(2).await;
        cluster.add_group(1, &[&one]);
        cluster.add_group(2, &[&two]);
        (cluster, one, two)
    }
}

impl FakeNode {
    pub fn on_command(&self, handler: impl Fn(usize, &CommandRequest) -> Behavior + Send + Sync + 'static) {
        *self.state.handler.lock() = Box::new(handler);
    }

    pub fn on_admin(&self, handler: impl Fn(usize) -> Result<AdminResponse, Status> + Send + Sync + 'static) {
        *self.state.admin.lock() = Box::new(handler);
    }

    pub fn on_poll(&self, handler: impl Fn(usize) -> PollBehavior + Send + Sync + 'static) {
        *self.state.poll_handler.lock() = Box::new(handler);
    }

    pub fn after_scan(&self, hook: impl Fn(&FakeCluster) + Send + Sync + 'static) {
        *self.state.after_scan.lock() = Box::new(hook);
    }

    pub fn polls(&self) -> Vec<ChangesRequest> {
        self.state.polls.lock().clone()
    }

    pub fn received(&self) -> Vec<CommandRequest> {
        self.state.received.lock().clone()
    }

    pub fn hint(&self, gid: u64) -> Hint {
        Hint { gid, node: self.id, address: self.address.clone() }
    }
}

impl FakeNodeState {
    /// Rejects a request that carries the id of another cluster.
    pub fn check_cluster<T>(&self, request: &tonic::Request<T>) -> Result<(), Status> {
        if self.cluster.is_newer.load(Ordering::SeqCst) {
            flotilla_proto::identity::check_protocol(0)?;
        }
        let ours = self.cluster.id.to_string();
        match request.metadata().get("flotilla-cluster-id") {
            Some(theirs) if theirs.to_str().is_ok_and(|theirs| theirs != ours) => {
                let status = Status::failed_precondition(format!("wrong cluster: this is {ours}"));
                Err(flotilla_proto::identity::Rejection::WrongCluster.mark(status))
            }
            _ => Ok(()),
        }
    }

    pub fn begin_op(&self) {
        let now = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
        self.in_flight_max.fetch_max(now, Ordering::SeqCst);
    }

    pub fn end_op(&self) {
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Returns a successful reply to `command`.
pub fn ok(command: &CommandRequest) -> Reply {
    Reply { version: 7, config: 1, gid: command.gid, time_ms: now_ms(), ..Reply::ok() }
}

pub fn refuse(code: Code, gid: u64) -> Reply {
    Reply { gid, ..Reply::refused(code, format!("injected refusal {code:?}")) }
}

pub fn hinted(code: Code, gid: u64, hint: Hint) -> Reply {
    Reply { hint: Some(hint), ..refuse(code, gid) }
}

/// Returns the real time, so that replies do not make the client correct its clock.
pub fn now_ms() -> u64 {
    Environment::real().clock.now_ms()
}

pub async fn connect(nodes: &[&FakeNode]) -> Client {
    try_connect(options(nodes)).await.unwrap()
}

pub fn options(nodes: &[&FakeNode]) -> ClientOptions {
    ClientOptions::new(nodes.iter().map(|node| node.address.clone())).timeout(Duration::from_secs(5))
}

pub async fn try_connect(options: ClientOptions) -> Result<Client, ClientError> {
    Client::connect_with(options, &Environment::real()).await
}

/// Returns a loopback address that refuses connections.
pub async fn closed_port() -> String {
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    socket.local_addr().unwrap().to_string()
}
