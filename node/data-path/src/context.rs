//! The components that a node's services and tasks share.

use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_node_base::controller::bootstrap_id::BootstrapNetwork;
use flotilla_node_base::controller::client::ControllerClient;
use flotilla_node_base::controller::job_cache::JobCache;
use flotilla_node_base::controller::topology::Topology;
use flotilla_node_base::error::NodeError;
use flotilla_node_base::limits;
use flotilla_node_base::links::Links;
use flotilla_node_base::options::{NodeIdentity, NodeOptions};
use flotilla_proto::kv_v1::NodeSetup;
use flotilla_raft_store::{RaftServer, Store};
use flotilla_server::auth::{Access, Enforcement};
use flotilla_server::metrics::RequestMetrics;
use flotilla_server::quota::NodeQuota;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock;
use crate::disk::DiskUpkeep;
use crate::kv::command_handler::CommandHandler;
use crate::kv::expiry::ExpiryPacer;
use crate::kv::lock_waiters::LockWaiters;
use crate::kv::txn::Transactions;
use crate::kv::watch::{Watches, end_lapsed_feeds};
use crate::load::{CpuUsage, LoadTracker, report_loads};
use crate::replica::comparison::Comparison;
use crate::replica::group_client::GroupClient;
use crate::replica::manager::{ControllerTask, ReplicaManager};
use crate::replica::{Replicas, recheck, watcher};
use crate::shard_move::{MoveLimits, ShardMoves};
use crate::status::refusals::RefusedWrites;

/// The components of one node. Each service and task holds it in an `Arc`.
///
/// No component may hold the context, because that cycle would keep the databases open.
pub struct NodeContext {
    /// How the cluster identifies this node.
    pub identity: NodeIdentity,
    /// The options that the node was started with.
    pub options: NodeOptions,
    /// When the node was started.
    pub started: Instant,
    /// The clock, randomness, tasks and network. Calls are relayed around broken links.
    pub env: Environment,
    /// The same as `env`, but its calls are never relayed.
    pub direct: Environment,
    /// The links to the other nodes.
    pub links: Links,
    /// The data directory and the Raft log.
    pub store: Arc<Store>,
    /// The upkeep of that disk.
    pub disk: DiskUpkeep,
    /// Delivers Raft messages to the replicas.
    pub raft: RaftServer,
    /// The open replicas.
    pub replicas: Replicas,
    /// The cached config, registry and access rules.
    pub topology: Topology,
    /// The cached cloud migration jobs.
    pub jobs: JobCache,
    /// The client of the controller.
    pub controller: ControllerClient,
    /// The client of the shard groups.
    pub peers: GroupClient,
    /// Authenticates and authorises callers.
    pub access: Access,
    /// Divides the node's resources among its connections and users.
    pub quota: Arc<NodeQuota>,
    /// The load of each shard.
    pub loads: LoadTracker,
    /// The recent CPU use of the process.
    pub cpu: CpuUsage,
    /// The shard moves into and out of this node.
    pub moves: ShardMoves,
    /// Paces the removal of expired keys.
    pub expiry: ExpiryPacer,
    /// The transactions that this node coordinates or takes part in.
    pub transactions: Transactions,
    /// The polls of watchers.
    pub watches: Watches,
    /// The clients that wait for a lock.
    pub lock_waiters: LockWaiters,
    /// The requests that this node's replicas have answered.
    pub request_metrics: Arc<RequestMetrics>,
    /// The writes that they have recently refused at a limit.
    pub(crate) refused_writes: RefusedWrites,
    /// What the program that runs the node has found out about its setup.
    pub setup: watch::Sender<Option<NodeSetup>>,
    fatal: watch::Sender<Option<Arc<NodeError>>>,
}

impl NodeContext {
    /// Creates the components. It opens no replica and starts no task.
    ///
    /// # Errors
    /// Fails if the cached topology cannot be read.
    pub fn new(
        identity: NodeIdentity,
        options: NodeOptions,
        env: Environment,
        store: Arc<Store>,
        quota: Arc<NodeQuota>,
    ) -> Result<Arc<Self>, NodeError> {
        let cluster = identity.cluster;
        let settings = &options.settings;
        let replicas = Replicas::default();
        let topology = Topology::open(store.disk().clone(), &options.dir)?;
        let access = Access::new(if options.enforce_access { Enforcement::On } else { Enforcement::Off });
        env.tls.iter().for_each(|tls| access.guard_dialer(tls));
        topology.enforce_with(access.clone());

        let network =
            BootstrapNetwork { inner: env.network.clone(), bootstrap: topology.bootstrap().clone() };
        let direct = Environment { network: Arc::new(network), ..settings.with_backup_paths(env) };
        let links = Links::new(identity.node, &topology, &direct);
        let env = Environment { network: links.network(), ..direct.clone() };

        let move_limits = MoveLimits {
            moves_max: settings.moves_max,
            bytes_per_second: settings.move_bytes_per_second,
            chunk_bytes: limits::chunk_bytes(settings),
        };
        Ok(Arc::new(Self {
            started: Instant::now(),
            disk: DiskUpkeep::new(store.clone(), replicas.clone(), settings),
            raft: RaftServer::new(cluster),
            jobs: JobCache::default(),
            controller: ControllerClient::new(env.clone(), topology.clone(), &options.controllers, cluster),
            peers: GroupClient::new(env.clone(), topology.clone(), cluster),
            moves: ShardMoves::new(topology.clone(), move_limits),
            loads: LoadTracker::default(),
            cpu: CpuUsage::default(),
            expiry: ExpiryPacer::default(),
            transactions: Transactions::new(env.clone(), cluster),
            lock_waiters: LockWaiters::default(),
            watches: Watches::default(),
            request_metrics: Arc::default(),
            refused_writes: RefusedWrites::default(),
            setup: watch::Sender::default(),
            fatal: watch::Sender::default(),
            identity,
            options,
            env,
            direct,
            links,
            store,
            replicas,
            topology,
            access,
            quota,
        }))
    }

    /// Opens the replicas on the disk, and starts the tasks of the data path. `commands` finishes the
    /// transactions that their coordinators have left behind.
    ///
    /// # Errors
    /// Fails if the replicas cannot be listed.
    pub fn start(
        self: Arc<Self>,
        commands: CommandHandler,
        controller_task: ControllerTask,
    ) -> BoxFuture<'static, Result<(), NodeError>> {
        Box::pin(self.start_inner(commands, controller_task))
    }

    async fn start_inner(
        self: Arc<Self>,
        commands: CommandHandler,
        controller_task: ControllerTask,
    ) -> Result<(), NodeError> {
        self.disk.start(&self.env.spawner, self.env.failpoints.clone());
        self.env.spawner.spawn(Comparison::new(self.clone()).run());
        let manager = ReplicaManager { context: self.clone(), commands, controller_task };
        manager.open_existing().await?;
        self.spawn_essential("the replica manager", Box::pin(manager.run()));
        self.spawn_essential("the timer of the replicas' tasks", Box::pin(recheck::run(self.clone())));
        self.spawn_essential("the clock check", Box::pin(clock::watch(self.clone())));
        self.spawn_essential("the check for unused change feeds", Box::pin(end_lapsed_feeds(self.clone())));
        self.spawn_essential("the quorum watcher", Box::pin(watcher::watch(self.clone())));
        self.spawn_essential("the load reporter", Box::pin(report_loads(self.clone())));
        Ok(())
    }

    /// Spawns a task that must run until the node stops. If it ends earlier, it stops the node.
    pub fn spawn_essential(self: &Arc<Self>, task: &'static str, future: BoxFuture<'static, ()>) {
        let context = self.clone();
        self.env.spawner.spawn(async move {
            future.await;
            context.fail(NodeError::TaskEnded { task });
        });
    }

    /// Reports that the node cannot continue.
    pub fn fail(&self, error: NodeError) {
        self.fatal.send_replace(Some(Arc::new(error)));
    }

    /// Resolves with the error that was passed to [`Self::fail`].
    pub async fn failure(&self) -> Option<Arc<NodeError>> {
        self.fatal.subscribe().wait_for(Option::is_some).await.ok().and_then(|error| error.clone())
    }
}
