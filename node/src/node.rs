//! The lifecycle of a node: startup, graceful shutdown, and a simulated crash.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::{Listener, Routes};
use flotilla_env::pausable_process::Process;
use flotilla_node_backup::BackupContext;
use flotilla_node_base::controller::topology::check_cluster_version;
use flotilla_node_base::error::NodeError;
use flotilla_node_base::limits;
use flotilla_node_base::options::{NodeIdentity, NodeOptions};
use flotilla_node_control::ControlPlane;
use flotilla_node_data::NodeContext;
use flotilla_node_data::kv::command_handler::CommandHandler;
use flotilla_node_data::load::LoadTracker;
use flotilla_node_data::replica::Replicas;
use flotilla_proto::bootstrap_v1::InitResponse;
use flotilla_proto::kv_v1::{GetStatusResponse, NodeSetup};
use flotilla_raft_store::{Disk, LogWriterMode, RocksDisk, RocksOptions, Store, StoreOptions};
use flotilla_resources::memory::Share;
use flotilla_server::quota::NodeQuota;
use flotilla_server::redis_listener::RedisListener;
use flotilla_server::{Port, grpc_server};
use flotilla_types::GroupId;
use futures::future::{BoxFuture, try_join_all};
use tokio::io::DuplexStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::info;

use crate::server::Servers;

/// How long the heartbeat that announces a shutdown may take.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long requests in flight may take to finish when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// A running node.
pub struct Node {
    context: Arc<NodeContext>,
    backups: BackupContext,
    control: ControlPlane,
    servers: Servers,
    local_addr: SocketAddr,
    peer_addr: SocketAddr,
    stop_serving: CancellationToken,
    server_task: JoinHandle<()>,
    /// Cancels the node's tasks when the node, or the future that starts it, is dropped.
    _tasks: DropGuard,
}

impl Node {
    /// Starts a node. It validates the options, binds the ports, opens the data directory and the replicas,
    /// and begins to serve. Registration with the controller continues in the background.
    ///
    /// The future is boxed so that the node's code is compiled in this crate only, not in each dependent
    /// crate.
    ///
    /// # Errors
    /// Returns [`NodeError::Options`] for an invalid option, [`NodeError::Network`] if a port cannot be
    /// bound, [`NodeError::Store`] or [`NodeError::File`] if the data directory cannot be used, and
    /// [`NodeError::DiskRejected`] if it belongs to a removed or replaced node or is a copy of a running
    /// node's.
    pub fn start(options: NodeOptions, env: Environment) -> BoxFuture<'static, Result<Self, NodeError>> {
        let memory = limits::memory_budget(&options.settings, &env.memory);
        let rocks = RocksOptions {
            cache_bytes: memory.bytes(Share::BlockCache),
            write_buffer_bytes: memory.bytes(Share::WriteBuffer),
            log_buffer_bytes: memory.bytes(Share::LogBuffer),
            open_files: limits::database_open_files(options.settings.open_files_limit),
            unsafe_no_fsync: options.settings.unsafe_no_fsync,
        };
        Self::start_on(options, env, Arc::new(RocksDisk::new(&rocks)), LogWriterMode::Thread)
    }

    /// Like [`Node::start`], on the given disk. The simulator supplies its own.
    ///
    /// # Errors
    /// Fails in the same cases as [`Node::start`].
    pub fn start_on(
        options: NodeOptions,
        env: Environment,
        disk: Arc<dyn Disk>,
        writer: LogWriterMode,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        Box::pin(Self::start_inner(options, env, disk, writer))
    }

    async fn start_inner(
        mut options: NodeOptions,
        env: Environment,
        disk: Arc<dyn Disk>,
        writer_mode: LogWriterMode,
    ) -> Result<Self, NodeError> {
        options.validate()?;
        options.enforce_access |= env.tls.is_some();
        check_cluster_version(&*disk, &options.dir, options.settings.cluster_versions)?;
        let replicas = Store::count_replica_dirs(&*disk, &options.dir);
        limits::check_open_files(options.settings.open_files_limit, replicas.max(1))?;
        let peer_listen = options.peer_listen_address().expect("validate() has checked the peer port");
        let env = Environment { memory: limits::memory_budget(&options.settings, &env.memory), ..env };
        let mut quota = NodeQuota::new(&env.memory, Share::Connections);
        quota.owner_only = options.settings.owner_only;
        let quota = Arc::new(quota);
        let listener = grpc_server::bind(&env, options.listen, Port::Client, quota.clone()).await?;
        let peer_listener = grpc_server::bind(&env, peer_listen, Port::Peer, quota.clone())
            .await
            .map_err(NodeError::PeerListen)?;
        let redis = match options.redis {
            Some(address) => Some(RedisListener::bind(address).await?),
            None => None,
        };
        let etcd = match options.etcd {
            Some(address) => Some(grpc_server::bind(&env, address, Port::Etcd, quota.clone()).await?),
            None => None,
        };
        let local_addr = listener.address();
        let peer_addr = peer_listener.address();
        let dir = options.dir.clone();
        let cluster = options.cluster;
        let node = options.node;
        let space_limits = Some(flotilla_raft_store::SpaceLimits {
            full_ballast_bytes: options.settings.disk_reserve_bytes,
            free_bytes_min: options.settings.disk_free_bytes_min,
        });
        let store = Store::open(StoreOptions { disk, writer_mode, dir, cluster, node, space_limits }, &env)?;
        let (address, peer_address) = options.advertised(local_addr, peer_addr);
        let redis_address = redis.as_ref().map(|listener| options.advertised_for_redis(listener.address()));
        let etcd_address = etcd.as_ref().map(|listener| options.advertised_for_etcd(listener.address()));
        let identity = NodeIdentity {
            cluster,
            node,
            disk: store.identity().disk,
            process: env.random.next_u64(),
            address,
            peer_address,
            redis_address: redis_address.unwrap_or_default(),
            etcd_address: etcd_address.unwrap_or_default(),
            version: options.version,
            cluster_versions: options.settings.cluster_versions,
        };

        let context = NodeContext::new(identity, options, env, store, quota)?;
        let backups = BackupContext::new(context.clone())?;
        let control = ControlPlane::new(context.clone(), &backups);
        let servers = Servers::new(context.clone(), &backups);
        // Serve first: the check for a copied data directory may call this node itself.
        let routes = servers.grpc_routes(&backups, &control);
        let tasks = context.env.spawner.token();
        let stop_serving = tasks.child_token();
        let mut ports = vec![
            (listener, routes.client, stop_serving.clone()),
            (peer_listener, routes.peer, stop_serving.clone()),
        ];
        // etcd's clients move to another node only when their connection closes, so that happens first.
        let shutdown = context.replicas.shutdown_token();
        ports.extend(etcd.map(|listener| (listener, servers.etcd_routes(), shutdown.clone())));
        let node = Self {
            server_task: serve(ports, context.clone()),
            _tasks: tasks.clone().drop_guard(),
            context,
            backups,
            control,
            servers,
            local_addr,
            peer_addr,
            stop_serving,
        };
        match node.start_tasks(redis).await {
            Ok(()) => Ok(node),
            Err(error) => {
                // The process must not exit with RocksDB open, or its threads would use freed state.
                node.stop_inner().await;
                Err(error)
            }
        }
    }

    /// Opens the replicas and starts the background tasks.
    async fn start_tasks(&self, redis: Option<RedisListener>) -> Result<(), NodeError> {
        self.control.check_data_directory(self.peer_addr).await?;
        self.context.clone().start(self.servers.commands(), self.control.controller_task()).await?;
        self.servers.start(&self.backups, redis).await?;
        self.backups.start();
        self.control.start();
        let NodeIdentity { node, address, peer_address, cluster, version, .. } = &self.context.identity;
        let node = node.get();
        info!(event = "node_started", node, peer_address, %cluster, version, "node {node} has started at {address}");
        Ok(())
    }

    /// Creates the cluster with `shards` shards, as `flotilla init` does.
    ///
    /// # Errors
    /// Fails with the codes that `bootstrap.proto` lists for `Init`.
    pub fn init(&self, shards: u32) -> BoxFuture<'static, Result<InitResponse, tonic::Status>> {
        self.control.init(shards)
    }

    /// Returns the address of the gRPC listener for clients, with the port that was actually bound.
    pub fn address(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the address of the gRPC listener for other nodes, with the port that was actually bound.
    pub fn peer_address(&self) -> SocketAddr {
        self.peer_addr
    }

    /// Serves `stream` like a connection to the Redis port. This is for the simulator, which has no sockets.
    pub fn serve_redis(&self, stream: DuplexStream) {
        let stop = self.context.replicas.shutdown_token().child_token();
        self.context.env.spawner.spawn(self.servers.redis.clone().serve_in_memory(
            stream,
            self.context.quota.connect(),
            stop,
        ));
    }

    /// Resolves when the node cannot continue: the controller rejected it, its Raft log, a listener or
    /// another essential task failed, or all of its replicas stopped.
    ///
    /// # Errors
    /// Returns [`NodeError::Fatal`] with the cause.
    pub async fn stopped(&self) -> Result<(), NodeError> {
        let error = tokio::select! {
            error = self.context.failure() => error,
            reason = self.context.store.poisoned() => Some(Arc::new(NodeError::LogFailed { reason })),
            reason = self.context.replicas.wait_all_stopped() => {
                Some(Arc::new(NodeError::ReplicasStopped { reason }))
            }
        };
        error.map_or(Ok(()), |error| Err(NodeError::Fatal(error)))
    }

    /// Starts a thread that calls `exit` with the reason if a write to the Raft log in `dir`, or a probe of
    /// the disk, has not finished after `limit`. With a limit of zero, the thread only logs a warning.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start_disk_watchdog(&self, limit: Duration, dir: PathBuf, exit: fn(&str) -> !) -> io::Result<()> {
        let probe_in_flight = self.context.store.start_disk_probe()?;
        flotilla_node_data::disk::stall::watch(
            self.context.store.log_write_in_flight(),
            probe_in_flight,
            limit,
            dir,
            exit,
        )
    }

    /// Returns the channel through which the program that runs the node adds its setup to `GetStatus`.
    pub fn setup(&self) -> tokio::sync::watch::Sender<Option<NodeSetup>> {
        self.context.setup.clone()
    }

    /// Returns roughly how many transactions the node is coordinating and how many requests wait for locks.
    /// It is 0 exactly if there are none.
    pub fn pending_transactions(&self) -> usize {
        self.context.transactions.pending()
    }

    /// Returns the number of watchers' polls that are waiting for an event.
    pub fn waiting_polls(&self) -> usize {
        self.context.watches.waiting_polls()
    }

    /// Returns the gateway's client of the controller, with the node's authority and routes. Its next call
    /// ends by `deadline`. Returns `None` if that has passed.
    pub fn admin(&self, deadline: tokio::time::Instant) -> Option<flotilla_client::Admin> {
        self.servers.gateway.client(flotilla_gateway::Size::Small, deadline).ok().map(|client| client.admin())
    }

    /// Returns a handler of commands that acts for no caller, and therefore has no rights.
    pub fn commands(&self) -> CommandHandler {
        self.servers.commands()
    }

    /// Returns the load of the node's shards.
    pub fn loads(&self) -> &LoadTracker {
        &self.context.loads
    }

    /// Returns the measurements of the node's CPU use.
    pub fn cpu(&self) -> &flotilla_node_data::load::CpuUsage {
        &self.context.cpu
    }

    /// Returns the replicas that the node hosts.
    pub fn replicas(&self) -> &Replicas {
        &self.context.replicas
    }

    /// Returns the node's `GetStatus` response, without the memory and disk usage.
    pub fn status(&self) -> GetStatusResponse {
        self.context.status(None)
    }

    /// Returns, for each resource, the user who is closest to its share.
    pub fn share_usages(&self) -> Vec<flotilla_proto::kv_v1::ShareUsage> {
        self.context.share_usages()
    }

    /// Returns the applied index of the local replica of `gid` and a digest of its data at that index, or
    /// `None` if there is no such replica or it cannot be read.
    pub fn digest(&self, gid: GroupId) -> Option<(u64, u64)> {
        let response = self.context.digest(gid).ok().filter(|response| response.found)?;
        Some((response.applied, response.digest))
    }

    /// Simulates a crash: cancels all tasks without transferring leadership, flushing or draining. The caller
    /// must have disconnected the network and the disk, so that the operations in flight fail.
    pub fn crash(self) -> BoxFuture<'static, ()> {
        self.server_task.abort();
        self.stop_serving.cancel();
        self.context.env.spawner.token().cancel();
        Box::pin(async move {
            self.context.replicas.crash().await;
            self.context.env.spawner.stop().await;
            self.context.store.close();
        })
    }

    /// Shuts down gracefully: transfers leaderships, lets requests in flight finish, and closes the files.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_inner())
    }

    async fn stop_inner(self) {
        let node = self.context.identity.node.get();
        info!(event = "node_stopping", node, "node {node} is shutting down gracefully");
        self.context.replicas.begin_shutdown();
        self.context.store.stop_waiting_for_space();
        // The heartbeat announces the shutdown, so that the scheduler does not transfer leaderships to this
        // node while the node transfers its own to other nodes.
        let heartbeat = timeout(LAST_HEARTBEAT_TIMEOUT, self.control.send_heartbeat());
        let _ = tokio::join!(
            heartbeat,
            self.context.replicas.transfer_leaderships(),
            self.servers.gateway.drain()
        );
        self.context.replicas.stop().await;
        self.stop_serving.cancel();
        // A watch or a stream may stay open forever. Acknowledged writes are durable, so closing it is safe.
        let mut server_task = self.server_task;
        if timeout(DRAIN_TIMEOUT, &mut server_task).await.is_err() {
            info!("closing connections that are still open after 3 s");
            server_task.abort();
        }
        self.context.env.spawner.stop().await;
        self.context.store.close();
    }
}

/// Serves each gRPC port until its token is cancelled. If a server ends earlier, it stops the node.
fn serve(
    ports: Vec<(Box<dyn Listener>, Routes, CancellationToken)>,
    context: Arc<NodeContext>,
) -> JoinHandle<()> {
    let servers = ports.into_iter().map(|(listener, routes, stop)| {
        let server = listener.serve(routes, stop.clone());
        async move {
            server.await?;
            stop.is_cancelled().then_some(()).ok_or(NodeError::TaskEnded { task: "a gRPC server" })
        }
    });
    Process::current().spawn(async move {
        if let Err(error) = try_join_all(servers).await {
            context.fail(error);
        }
    })
}
