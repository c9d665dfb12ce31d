//! [`Gateway`]: its clients and its lifecycle. The other modules add its operations.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_client::{Admin, Client, ClientError, ClientOptions, LocalNode, TopologyView};
use flotilla_env::net::{ConnectionClass, Routes};
use flotilla_env::{Environment, Spawner};
use flotilla_proto::ctrl_v1::Fence;
use flotilla_reserver::{ClientLeaders, Reserver};
use flotilla_resources::memory::Share;
use flotilla_server::auth::Caller;
use flotilla_server::metrics::RequestMetrics;
use flotilla_server::quota::{ClientQuota, NodeQuota};
use flotilla_types::limits::{TxnLimits, VALUE_BYTES_MAX};
use flotilla_types::shares::Account;
use flotilla_types::{ClusterId, GroupId, NodeId};
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::call::{Call, TIMEOUT_DEFAULT};
use crate::error::{Error, Reason};
use crate::large_keys::LargeKeys;
use crate::network::GatewayNetwork;
use crate::scan::SCANNED_VALUE_BYTES_MAX;
use crate::watch::Feeds;

/// The size above which a request or a value goes through the large client.
pub(crate) const SMALL_BYTES_MAX: usize = 128 * 1024;
/// The concurrent writes of each client to one group. One connection may use a quarter of them.
const LANES: usize = 1024;
/// The concurrent calls of each client to one group. Writes cannot take all of them.
const IN_FLIGHT_MAX: usize = 2 * LANES;
/// How long a call waits for the node's first topology, which arrives a moment after `flotilla init` returns.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long calls in flight may take to finish when the node shuts down.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// What a gateway needs to know about its node.
pub struct GatewayOptions {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The id of the node.
    pub node: NodeId,
    /// The node's cached topology, and every later one. It is empty until the node has joined a cluster.
    pub topology: BoxStream<'static, TopologyView>,
}

/// The operations of `flotilla.v1.Kv`, independent of a protocol. Cheap to clone.
///
/// `flotilla.proto` documents each operation. An operation runs in its caller's task and ends by the
/// [`Call`]'s deadline. Dropping a write's future leaves its outcome unknown.
#[derive(Clone)]
pub struct Gateway(Arc<Inner>);

struct Inner {
    node: NodeId,
    small: Client,
    large: Client,
    watches: Client,
    holders: Client,
    /// The logical clock of the holders; see [`Reserver::new`].
    holders_latest_ms: Arc<AtomicU64>,
    /// That of the small client. Its spawner runs the tasks of all clients, and the watches.
    env: Environment,
    /// Stops with the node, after the clients' tasks.
    node_spawner: Spawner,
    local: Arc<OnceLock<Routes>>,
    /// The topology, which is updated after the clients' copies.
    topology: watch::Receiver<TopologyView>,
    /// The calls in flight. It is closed when a shutdown begins.
    calls: TaskTracker,
    /// Cancelled at the same time.
    draining: CancellationToken,
    metrics: GatewayMetrics,
    large_keys: LargeKeys,
    feeds: Feeds,
}

/// The requests of a gateway's gRPC and HTTP users. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct GatewayMetrics {
    /// The calls of `flotilla.v1.Kv`.
    pub grpc: Arc<RequestMetrics>,
    /// The requests under `/v1`.
    pub http: Arc<RequestMetrics>,
}

/// Selects the small or the large client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// The client for small requests and values.
    Small,
    /// The client for large requests, large values and scans.
    Large,
}

impl Gateway {
    /// Creates the gateway of a node. It sends nothing until its first call, and takes its routes from the
    /// node's topology, so it needs neither a cluster nor the controller to start.
    pub fn new(options: GatewayOptions, env: &Environment) -> Self {
        let GatewayOptions { cluster, node, topology: mut updates } = options;
        let node_spawner = env.spawner.clone();
        let env = env.child();
        let local = Arc::default();
        let (sender, topology) = watch::channel(TopologyView::default());
        let options = ClientOptions::default().cluster(cluster).lanes(LANES).max_in_flight(IN_FLIGHT_MAX);
        let client_env = |class, value_bytes_max, scanned_value_bytes_max| {
            let network = Arc::new(GatewayNetwork {
                node,
                local: Arc::clone(&local),
                quota: Arc::new(NodeQuota::new(&env.memory, Share::GatewayReads)).connect(),
                peers: env.network.clone(),
                class,
                recipients: Arc::default(),
                topology: topology.clone(),
                value_bytes_max,
                scanned_value_bytes_max,
            });
            Environment { network, ..env.clone() }
        };
        let small_env = client_env(ConnectionClass::Client, SMALL_BYTES_MAX, SCANNED_VALUE_BYTES_MAX);
        let large_env = client_env(ConnectionClass::Bulk, VALUE_BYTES_MAX, SCANNED_VALUE_BYTES_MAX);
        let [small, large] = [&small_env, &large_env].map(|env| Client::embedded(&options, env));
        // A list needs each value in its page. A later get could be newer than the events that follow.
        let watch_env = client_env(ConnectionClass::Watch, VALUE_BYTES_MAX, VALUE_BYTES_MAX);
        let watches = Client::embedded(&options, &watch_env);
        let clients = [small.clone(), large.clone(), watches.clone()];
        env.spawner.spawn(async move {
            while let Some(view) = updates.next().await {
                clients.iter().for_each(|client| client.set_topology(&view));
                sender.send_replace(view);
            }
        });
        Self(Arc::new(Inner {
            node,
            holders: large.with_own_queues(&options),
            holders_latest_ms: Arc::default(),
            small,
            large,
            watches,
            env: small_env,
            node_spawner,
            local,
            topology,
            calls: TaskTracker::new(),
            draining: CancellationToken::new(),
            metrics: GatewayMetrics::default(),
            large_keys: LargeKeys::default(),
            feeds: Feeds::default(),
        }))
    }

    /// Returns the counts and durations of the users' requests, which the protocols record.
    pub fn metrics(&self) -> &GatewayMetrics {
        &self.0.metrics
    }

    /// Sets the node's own services, which the gateway calls in process and as the node. They must not hold
    /// the gateway, or neither would ever be dropped.
    pub fn set_local_routes(&self, routes: Routes) {
        self.0.local.get_or_init(|| routes);
    }

    /// Lets the gateway pass commands directly to its node. `handler` gets the quota of one client, and the
    /// size of the largest value that this client accepts. The result must not hold the gateway.
    pub fn set_local_node(&self, handler: impl Fn(ClientQuota, usize) -> Arc<dyn LocalNode>) {
        for (client, value_bytes_max) in [(&self.0.small, SMALL_BYTES_MAX), (&self.0.large, VALUE_BYTES_MAX)]
        {
            let quota = Arc::new(NodeQuota::new(&self.0.env.memory, Share::GatewayReads)).connect();
            client.set_local_node(handler(quota.direct(), value_bytes_max));
        }
    }

    /// Refuses new calls and gives those in flight two seconds to finish. Any that remain then fail, and
    /// so do all watches. A node does this before it closes its replicas.
    pub async fn drain(&self) {
        self.0.calls.close();
        self.0.draining.cancel();
        let _ = timeout(DRAIN_TIMEOUT, self.0.calls.wait()).await;
        self.0.env.spawner.stop().await;
    }

    /// Waits until a shutdown begins.
    pub async fn draining(&self) {
        self.0.draining.cancelled().await;
    }

    /// Returns the node's cached topology.
    pub fn topology(&self) -> TopologyView {
        self.0.topology.borrow().clone()
    }

    /// Returns the cluster version in the node's cached topology.
    pub(crate) fn cluster_version(&self) -> u32 {
        self.0.topology.borrow().config.cluster_version
    }

    /// Returns the limits of a transaction in [`Self::execute`], which follow from the node's memory limit
    /// and the cluster version. The gRPC and HTTP APIs keep to [`TxnLimits::PUBLIC`].
    pub fn txn_limits(&self) -> TxnLimits {
        TxnLimits::of_node(self.0.env.memory.limit_bytes(), self.cluster_version())
    }

    /// Returns when a call last showed which node leads group `gid`, and the id of that node.
    pub fn leader(&self, gid: GroupId) -> Option<(Instant, u64)> {
        let clients = [&self.0.small, &self.0.large, &self.0.watches];
        clients.into_iter().filter_map(|client| client.known_leader(gid.get())).max()
    }

    /// Returns the node's cached topology and every later one. Its `registry.fence` says whether a cutover
    /// has fenced the cluster, and names the successor.
    pub fn watch_topology(&self) -> watch::Receiver<TopologyView> {
        self.0.topology.clone()
    }

    /// Returns a client for the controller's admin commands, each of which ends within `timeout`.
    ///
    /// # Errors
    /// Fails if `caller` is not an admin, or if the node is not part of a cluster or is shutting down.
    pub async fn admin(&self, caller: &Caller, timeout: Duration) -> Result<Admin, Error> {
        caller.check_admin()?;
        let deadline = Instant::now() + timeout;
        drop(self.begin(deadline).await?);
        Ok(self.client(Size::Small, deadline)?.admin())
    }

    /// Returns an environment whose network reaches every node in the topology by its client address. Calls
    /// through it have the node's authority, so they must not carry a user's request unchecked.
    pub fn env(&self) -> &Environment {
        &self.0.env
    }

    /// Returns the id of the node.
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// Returns a spawner whose tasks go on during [`Self::drain`], until the node stops.
    pub fn node_spawner(&self) -> &Spawner {
        &self.0.node_spawner
    }

    /// Admits a call. A shutdown waits until the result is dropped.
    ///
    /// # Errors
    /// Fails if the node is not part of a cluster or is shutting down.
    pub async fn begin(&self, deadline: Instant) -> Result<TaskTrackerToken, Error> {
        let is_known = |view: &TopologyView| view.registry.shards > 0;
        if !is_known(&self.0.topology.borrow()) {
            let mut topology = self.0.topology.clone();
            let deadline = deadline.min(Instant::now() + TOPOLOGY_TIMEOUT);
            if !matches!(Box::pin(timeout_at(deadline, topology.wait_for(is_known))).await, Ok(Ok(_))) {
                let message = "this node is not part of a cluster yet: run flotilla init if the cluster is \
                               new, or send the request to another node";
                return Err(Error::new(Reason::NotInitialized, message));
            }
        }
        let token = self.0.calls.token();
        if self.0.calls.is_closed() { Err(Error::shutting_down()) } else { Ok(token) }
    }

    /// Admits a call that needs a shard group, unless none has ever joined or the cluster has a successor.
    ///
    /// # Errors
    /// Fails in those cases, and like [`Self::begin`].
    pub async fn begin_on_keys(&self, deadline: Instant) -> Result<TaskTrackerToken, Error> {
        let token = self.begin(deadline).await?;
        // The groups would refuse too, but only while the old nodes that still run have a quorum.
        let fence = self.0.topology.borrow().registry.fence.clone();
        if let Some(Fence { successor, endpoints }) = fence.filter(|fence| !fence.endpoints.is_empty()) {
            let operation = "the request".to_owned();
            return Err(ClientError::Replaced { operation, successor, endpoints }.into());
        }
        if self.0.topology.borrow().config.num == 0 {
            // Only the controller can tell, because the node hears of the first join a moment after it.
            let admin = self.client(Size::Small, deadline.min(Instant::now() + TOPOLOGY_TIMEOUT))?.admin();
            if Box::pin(admin.query(None)).await.is_ok_and(|configs| configs.latest == 0) {
                let message = "no group has joined this cluster yet: add one with flotilla ctl join";
                return Err(Error::new(Reason::NotInitialized, message));
            }
        }
        Ok(token)
    }

    /// Returns the client whose routes the transactions with gets use.
    pub(crate) fn large_client(&self) -> &Client {
        &self.0.large
    }

    /// Returns the feeds that the node's watchers share.
    pub(crate) fn feeds(&self) -> &Feeds {
        &self.0.feeds
    }

    pub(crate) fn large_keys(&self) -> &LargeKeys {
        &self.0.large_keys
    }

    /// Returns a new holder of reservations for the user of `call`.
    pub(crate) fn reserver(&self, call: &Call) -> Reserver {
        let leaders = Box::new(ClientLeaders::new(self.0.holders.clone()));
        Reserver::new(leaders, &self.0.env, call.caller.account(), self.0.holders_latest_ms.clone())
    }

    /// Returns the id of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.0.small.cluster()
    }

    /// Returns the client for a user's watches and polls of locks, which has the default time limit.
    pub(crate) fn watch_client(&self, account: Account) -> Client {
        self.0.watches.with_idle_timeout(TIMEOUT_DEFAULT).with_account(account)
    }

    /// Like [`Self::client`], for the user of `call`. Slow transfers postpone `deadline` unless that user has
    /// set it.
    pub(crate) fn client_for(&self, call: &Call, size: Size, deadline: Instant) -> Result<Client, Error> {
        let mut client = self.client(size, deadline)?;
        if let Some(holder) = call.holder {
            client = self.0.holders.with_timeout(client.timeout()).with_holder(holder);
        }
        let client = client.with_account(call.caller.account());
        Ok(if call.deadline.is_some() { client } else { client.with_idle_timeout(client.timeout()) })
    }

    /// Returns a client whose next call ends by `deadline`.
    ///
    /// # Errors
    /// Fails if `deadline` has passed.
    pub fn client(&self, size: Size, deadline: Instant) -> Result<Client, Error> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            let message = "the deadline passed before the request was served: retry with a longer deadline";
            return Err(Error::new(Reason::Unavailable, message));
        }
        let client = if size == Size::Small { &self.0.small } else { &self.0.large };
        Ok(client.with_timeout(remaining))
    }
}
