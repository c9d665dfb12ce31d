//! Creates the node's components and gives each service and task the handles that it needs.
//!
//! This is the only place that sees all components. [`Wiring`] exists only during startup and is never passed
//! to one of them.

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_raft_store::{RaftServer, Store};
use flotilla_redis::{NodeInfo, RedisServer};
use flotilla_server::auth::{Access, Enforcement};
use flotilla_server::metrics::RequestMetrics;
use flotilla_server::quota::NodeQuota;
use flotilla_server::redis_listener::RedisListener;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::info;

use super::FatalErrorSender;
use crate::cloud_migration::archive::writer::IncrementWriter;
use crate::cloud_migration::dumper::Dumper;
use crate::cloud_migration::freeze_service::FreezeHandler;
use crate::cloud_migration::job_cache::{JobCache, watch_jobs};
use crate::cloud_migration::job_client::JobClient;
use crate::cloud_migration::metrics::MigrationMetrics;
use crate::cloud_migration::owner::OwnerSupervisor;
use crate::cloud_migration::rest;
use crate::cloud_migration::restore::{RestoreHandler, Restorer};
use crate::cloud_migration::service::{MigrationHandler, PREFLIGHTS_MAX, WorkerStatusSource};
use crate::cloud_migration::staging::StagingArea;
use crate::cloud_migration::worker::MigrationWorker;
use crate::controller::bootstrap::BootstrapHandler;
use crate::controller::bootstrap_id::BootstrapNetwork;
use crate::controller::client::ControllerClient;
use crate::controller::config_poll;
use crate::controller::fencing::FenceChecks;
use crate::controller::register;
use crate::controller::service::ControllerHandler;
use crate::controller::topology::Topology;
use crate::controller::topology_watch::TopologyWatcher;
use crate::disk::DiskUpkeep;
use crate::error::NodeError;
use crate::kv::command_handler::CommandHandler;
use crate::kv::expiry::ExpiryPacer;
use crate::kv::service::KvHandler;
use crate::kv::txn::{Transactions, TxnHandler};
use crate::kv::watch::{Watches, end_lapsed_feeds};
use crate::limits;
use crate::links::Links;
use crate::metrics::{Metrics, Sources};
use crate::options::{NodeIdentity, NodeOptions};
use crate::recovery::driver::RecoveryDriver;
use crate::recovery::service::RecoveryHandler;
use crate::replica::Replicas;
use crate::replica::comparison::Comparison;
use crate::replica::group_client::GroupClient;
use crate::replica::manager::{ExecutorFactory, ReplicaManager};
use crate::scheduler::heartbeat::HeartbeatSender;
use crate::scheduler::load::{LoadTracker, report_loads};
use crate::scheduler::{Scheduler, auto_rebalance};
use crate::server::cross_site::AllowedHosts;
use crate::server::dashboard::{DashboardHost, TrafficHistory};
use crate::server::http::{self, HttpServer};
use crate::server::monitor::MonitorHandler;
use crate::server::status::NodeStatus;
use crate::server::{Services, health};
use crate::shard_move::{MoveLimits, MoveSource, MoveTarget, ShardKvExecutor, ShardMoves};

/// The components that more than one service or task uses.
pub(super) struct Wiring {
    options: NodeOptions,
    identity: NodeIdentity,
    env: Environment,
    /// The same as `env`, but its calls are never relayed.
    direct: Environment,
    store: Arc<Store>,
    raft: RaftServer,
    pub replicas: Replicas,
    pub status: NodeStatus,
    pub gateway: flotilla_gateway::Gateway,
    topology: Topology,
    access: Access,
    controller: ControllerClient,
    peers: GroupClient,
    scheduler: Scheduler,
    loads: LoadTracker,
    moves: ShardMoves,
    expiry: ExpiryPacer,
    pub transactions: Transactions,
    pub watches: Watches,
    jobs: JobCache,
    job_client: JobClient,
    staging: StagingArea,
    migration_metrics: MigrationMetrics,
    request_metrics: Arc<RequestMetrics>,
    traffic: TrafficHistory,
    recovery_blocker: Arc<parking_lot::Mutex<String>>,
    pub redis: RedisServer,
    /// `None` once it is being served.
    redis_listener: Option<RedisListener>,
}

impl Wiring {
    pub fn new(
        options: NodeOptions,
        env: Environment,
        store: Arc<Store>,
        local_addr: SocketAddr,
        peer_addr: SocketAddr,
        redis_listener: Option<RedisListener>,
        quota: &NodeQuota,
    ) -> Result<Self, NodeError> {
        let (address, peer_address) = options.advertised(local_addr, peer_addr);
        let redis_address = redis_listener.as_ref().map(|it| options.advertised_for_redis(it.address()));
        let redis_address = redis_address.unwrap_or_default();
        let env = options.settings.with_backup_paths(env);
        let cluster = options.cluster;
        let disk = store.identity().disk;
        let process = env.random.next_u64();
        let NodeOptions { node, version, .. } = options;
        let cluster_versions = options.settings.cluster_versions;
        let identity = NodeIdentity {
            cluster,
            node,
            disk,
            process,
            address,
            peer_address,
            redis_address,
            version,
            cluster_versions,
        };
        let replicas = Replicas::default();
        let topology = Topology::open(store.disk().clone(), &options.dir)?;
        let access = Access::new(if options.enforce_access { Enforcement::On } else { Enforcement::Off });
        env.tls.iter().for_each(|tls| access.guard_dialer(tls));
        topology.enforce_with(access.clone());
        register::mark_if_unregistered(&identity, &topology);
        let network =
            BootstrapNetwork { inner: env.network.clone(), bootstrap: topology.bootstrap().clone() };
        let direct = Environment { network: Arc::new(network), ..env };
        let links = Links::new(node, &topology, &direct);
        let env = Environment { network: links.network(), ..direct.clone() };
        let controller = ControllerClient::new(env.clone(), topology.clone(), &options.controllers, cluster);
        let staging =
            StagingArea::open(store.disk().clone(), &options.dir).map_err(|source| NodeError::File {
                operation: "clean up the migration staging directory in",
                path: options.dir.clone(),
                source,
            })?;
        let loads = LoadTracker::default();
        let move_limits = MoveLimits {
            moves_max: options.settings.moves_max,
            bytes_per_second: options.settings.move_bytes_per_second,
            chunk_bytes: limits::chunk_bytes(&options.settings),
        };
        let moves = ShardMoves::new(topology.clone(), loads.clone(), move_limits);
        let status = NodeStatus {
            identity: identity.clone(),
            started: Instant::now(),
            access: access.clone(),
            shares: quota.shares().clone(),
            links,
            tls: env.tls.clone(),
            disk: DiskUpkeep::new(store.clone(), replicas.clone(), &options.settings),
            store: store.clone(),
            topology: topology.clone(),
            replicas: replicas.clone(),
            controller: controller.clone(),
            moves: moves.progress.clone(),
            write_throttle: moves.write_throttle.clone(),
            budgets: Arc::new(limits::by_name(&options.settings)),
        };
        let gateway = crate::server::gateway::create(&identity, &topology, &env);
        let redis_info = NodeInfo { node, version, fsyncs: !options.settings.unsafe_no_fsync };
        Ok(Self {
            redis: RedisServer::new(&gateway, access.clone(), redis_info),
            redis_listener,
            gateway,
            raft: RaftServer::new(cluster),
            peers: GroupClient::new(env.clone(), topology.clone(), cluster),
            scheduler: Scheduler::new(topology.clone(), controller.clone(), &options.settings),
            expiry: ExpiryPacer::default(),
            transactions: Transactions::new(env.clone(), cluster),
            watches: Watches::new(&env.memory, env.failpoints.clone()),
            jobs: JobCache::default(),
            job_client: JobClient::new(
                env.clone(),
                cluster,
                controller.clone(),
                topology.clone(),
                replicas.clone(),
            ),
            migration_metrics: MigrationMetrics::default(),
            request_metrics: Arc::default(),
            traffic: TrafficHistory::default(),
            recovery_blocker: Arc::default(),
            access,
            options,
            identity,
            env,
            direct,
            store,
            replicas,
            status,
            topology,
            controller,
            loads,
            moves,
            staging,
        })
    }

    pub fn services(&self) -> Services {
        let kv = KvHandler {
            replicas: self.replicas.clone(),
            status: self.status.clone(),
            spawner: self.env.spawner.clone(),
            commands: self.commands(),
            watches: self.watches.clone(),
            move_source: MoveSource { moves: self.moves.clone(), env: self.env.clone() },
        };
        let controller = ControllerHandler {
            tls: self.env.tls.clone(),
            enforces_access: self.options.enforce_access,
            identity: self.identity.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            store: self.store.clone(),
            controller: self.controller.clone(),
            peers: self.peers.clone(),
            scheduler: self.scheduler.clone(),
        };
        let migration = MigrationHandler {
            env: self.env.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            jobs: self.jobs.clone(),
            job_client: self.job_client.clone(),
            worker_status: WorkerStatusSource {
                status: self.status.clone(),
                moves: self.moves.progress.clone(),
                metrics: self.migration_metrics.clone(),
            },
            preflights: Semaphore::new(PREFLIGHTS_MAX),
            increments: IncrementWriter::default(),
        };
        let metrics = self.metrics();
        Services {
            standard: health::services(self.status.clone(), &self.env.spawner),
            kv,
            txn: TxnHandler(self.commands()),
            controller,
            freeze: FreezeHandler {
                spawner: self.env.spawner.clone(),
                replicas: self.replicas.clone(),
                jobs: self.jobs.clone(),
                faults: self.env.failpoints.clone(),
            },
            restore: RestoreHandler::new(self.restorer()),
            recovery: RecoveryHandler::new(self.identity.clone(), self.store.clone(), self.recovery_driver()),
            migration,
            monitor: MonitorHandler {
                options: self.options.clone(),
                traffic: self.traffic.clone(),
                loads: self.loads.clone(),
                metrics: Box::new(move || metrics.render()),
            },
            redis: self.redis.clone(),
            raft: self.raft.clone(),
            relay: crate::server::gateway::relay(
                &self.identity,
                &self.topology,
                &self.replicas,
                &self.direct,
            ),
            access: self.access.clone(),
            bootstrap: self.bootstrap(),
            gateway: self.gateway.clone(),
        }
    }

    /// Opens the replicas and starts the background tasks.
    pub async fn start(
        mut self,
        peer_addr: SocketAddr,
        quota: Arc<NodeQuota>,
        fatal: FatalErrorSender,
    ) -> Result<(), NodeError> {
        self.fence_checks().before_opening(peer_addr).await?;
        self.status.disk.start(&self.env.spawner, self.env.failpoints.clone());
        self.env.spawner.spawn(self.comparison().run());
        let manager = self.replica_manager();
        manager.open_existing().await?;
        if self.access.is_enforced() {
            self.env.spawner.spawn(quota.clone().close_revoked(self.access.clone()));
        }
        if let Some(listener) = self.redis_listener.take() {
            let server = self.redis.clone();
            let stop = self.replicas.shutdown_token().clone();
            self.env.spawner.spawn(server.serve(listener, self.env.tls.clone(), quota.clone(), stop));
        }
        if let Some(address) = self.options.http {
            let server = HttpServer {
                env: self.env.clone(),
                status: self.status.clone(),
                metrics: self.metrics(),
                access: self.access.clone(),
                hosts: match self.env.tls {
                    Some(_) => AllowedHosts::any(),
                    None => AllowedHosts::new(&self.options.settings.http_hosts, &self.identity.address),
                },
                quota,
            };
            let host = Arc::new(DashboardHost { status: self.status.clone(), jobs: self.jobs.clone() });
            let api = rest::routes(self.job_client.clone(), self.env.random.clone())
                .merge(flotilla_dashboard::routes(
                    self.identity.node.get(),
                    self.gateway.clone(),
                    self.redis.clone(),
                    host,
                ))
                .merge(flotilla_gateway::http::routes(self.gateway.clone()));
            self.spawn_essential("the HTTP server", &fatal, http::bind(address, server, api).await?);
        }
        self.spawn_essential("the replica manager", &fatal, manager.run());
        let recheck = crate::replica::recheck::run(self.replicas.clone(), self.store.clone());
        self.spawn_essential("the timer of the replicas' tasks", &fatal, recheck);
        let clock_watch = crate::clock::watch(self.replicas.clone(), self.store.clone());
        self.spawn_essential("the clock check", &fatal, clock_watch);
        let feeds = end_lapsed_feeds(
            self.replicas.clone(),
            self.store.clone(),
            self.job_client.clone(),
            self.env.failpoints.clone(),
        );
        self.spawn_essential("the check for unused change feeds", &fatal, feeds);
        let quorum_watch = crate::replica::watcher::watch(
            self.replicas.clone(),
            self.topology.clone(),
            self.store.clone(),
            self.status.links.clone(),
        );
        self.spawn_essential("the quorum watcher", &fatal, quorum_watch);
        let sampler = self.traffic.clone().record(self.metrics(), self.store.clone());
        self.spawn_essential("the traffic sampler", &fatal, sampler);
        self.start_scheduler_tasks(&fatal);
        self.start_migration_tasks(&fatal);
        self.start_controller_tasks(fatal);
        let NodeIdentity { node, address, peer_address, cluster, version, .. } = self.identity;
        let node = node.get();
        info!(event = "node_started", node, peer_address, %cluster, version, "node {node} has started at {address}");
        Ok(())
    }

    pub fn bootstrap(&self) -> BootstrapHandler {
        BootstrapHandler {
            identity: self.identity.clone(),
            controllers: self.options.controllers.clone().into(),
            topology: self.topology.clone(),
            replicas: self.replicas.clone(),
            client: self.controller.clone(),
        }
    }

    fn fence_checks(&self) -> FenceChecks {
        FenceChecks {
            identity: self.identity.clone(),
            controllers: self.options.controllers.clone().into(),
            topology: self.topology.clone(),
            store: self.store.clone(),
            client: self.controller.clone(),
        }
    }

    /// Spawns a task that must run until the node stops. If it ends earlier, it stops the node.
    fn spawn_essential(
        &self,
        task: &'static str,
        fatal: &FatalErrorSender,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let fatal = fatal.clone();
        let report = move |()| drop(fatal.send_replace(Some(Arc::new(NodeError::TaskEnded { task }))));
        self.env.spawner.spawn(futures::FutureExt::map(future, report));
    }

    fn start_controller_tasks(&self, fatal: FatalErrorSender) {
        let watcher = TopologyWatcher {
            topology: self.topology.clone(),
            replicas: self.replicas.clone(),
            controller: self.controller.clone(),
            address: self.identity.peer_address.clone(),
            faults: self.env.failpoints.clone(),
        };
        self.spawn_essential("the topology watcher", &fatal, watcher.run());
        let topology = self.topology.clone();
        let replicas = self.replicas.clone();
        let poll = config_poll::run(topology, replicas, self.controller.clone(), self.store.clone());
        self.spawn_essential("the config poll", &fatal, poll);
        let registration = register::keep_registered(
            self.identity.clone(),
            self.options.zone.clone(),
            self.controller.clone(),
            self.topology.clone(),
            self.env.random.clone(),
        );
        let fence_checks = self.fence_checks().run();
        self.env.spawner.spawn(async move {
            let error = tokio::select! {
                Err(error) = registration => error,
                error = fence_checks => error,
            };
            fatal.send_replace(Some(Arc::new(error)));
        });
    }

    fn start_scheduler_tasks(&self, fatal: &FatalErrorSender) {
        let replicas = &self.replicas;
        let store = &self.store;
        self.spawn_essential("the heartbeat sender", fatal, self.heartbeat().run());
        let loads =
            report_loads(self.loads.clone(), replicas.clone(), self.controller.clone(), store.clone());
        self.spawn_essential("the load reporter", fatal, loads);
        let rebalancer = auto_rebalance::run(self.scheduler.clone(), replicas.clone());
        self.spawn_essential("the shard rebalancer", fatal, rebalancer);
    }

    fn start_migration_tasks(&self, fatal: &FatalErrorSender) {
        let env = &self.env;
        let jobs = &self.jobs;
        let client = &self.job_client;
        let node = self.identity.node;
        let address = self.identity.peer_address.clone();
        let watcher =
            watch_jobs(jobs.clone(), self.replicas.clone(), self.topology.clone(), client.clone(), address);
        self.spawn_essential("the cloud migration watcher", fatal, watcher);
        let dumper = Dumper {
            store: self.store.clone(),
            replicas: self.replicas.clone(),
            staging: self.staging.clone(),
            metrics: self.migration_metrics.clone(),
        };
        let worker = MigrationWorker::new(node, env.clone(), jobs.clone(), client.clone(), dumper);
        self.spawn_essential("the cloud migration worker", fatal, Arc::new(worker).run(self.store.clone()));
        let supervisor = OwnerSupervisor {
            node,
            env: env.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            peers: self.peers.clone(),
            job_client: client.clone(),
            metrics: self.migration_metrics.clone(),
        };
        let follower = crate::cloud_migration::restore::follower::run(self.restorer(), self.store.clone());
        self.spawn_essential("the restore of a continuous backup", fatal, follower);
        let supervisor = Arc::new(supervisor);
        let cutover = crate::cloud_migration::cutover::run(supervisor.clone(), self.store.clone());
        self.spawn_essential("the cutover's fence", fatal, cutover);
        let schedule = crate::cloud_migration::schedule::run(supervisor.clone(), self.store.clone());
        self.spawn_essential("the backup schedule", fatal, schedule);
        self.spawn_essential("the cloud migration owner", fatal, supervisor.run(self.store.clone()));
    }

    fn comparison(&self) -> Comparison {
        Comparison {
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            peers: self.peers.clone(),
            interval: std::time::Duration::from_millis(self.options.settings.scrub_interval_ms),
            limiter: flotilla_env::RateLimiter::new(self.options.settings.scrub_bytes_per_second),
        }
    }

    fn replica_manager(&self) -> ReplicaManager {
        let scheduler = self.scheduler.clone();
        let recovery = self.recovery_driver();
        ReplicaManager {
            identity: self.identity.clone(),
            settings: self.options.settings.clone(),
            env: self.direct.clone(),
            store: self.store.clone(),
            raft: self.raft.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            controller: self.controller.clone(),
            executor: self.executor_factory(),
            controller_task: Box::new(move |group| {
                let scheduler = scheduler.clone().run(group.clone());
                let recovery = recovery.clone().run(group);
                Box::pin(async move {
                    tokio::join!(biased; scheduler, recovery);
                })
            }),
        }
    }

    fn recovery_driver(&self) -> RecoveryDriver {
        let liveness = self.scheduler.liveness.clone();
        let blocker = self.recovery_blocker.clone();
        RecoveryDriver { restorer: self.restorer(), liveness, blocker }
    }

    fn executor_factory(&self) -> ExecutorFactory {
        let env = self.env.clone();
        let topology = self.topology.clone();
        let peers = self.peers.clone();
        let moves = self.moves.clone();
        let controller = self.controller.clone();
        let jobs = self.jobs.clone();
        let expiry = self.expiry.clone();
        let commands = self.commands();
        Box::new(move |group| {
            let target =
                MoveTarget::new(group.clone(), env.clone(), topology.clone(), peers.clone(), moves.clone());
            let topology = topology.clone();
            let controller = controller.clone();
            let jobs = jobs.clone();
            Arc::new(ShardKvExecutor::new(
                group,
                topology,
                controller,
                jobs,
                target,
                expiry.clone(),
                commands.clone(),
            ))
        })
    }

    pub fn heartbeat(&self) -> HeartbeatSender {
        HeartbeatSender {
            links: self.status.links.clone(),
            topology: self.topology.clone(),
            store: self.store.clone(),
            identity: self.identity.clone(),
            replicas: self.replicas.clone(),
            controller: self.controller.clone(),
            liveness: self.scheduler.liveness.clone(),
        }
    }

    pub fn commands(&self) -> CommandHandler {
        CommandHandler::new(
            self.identity.node,
            self.replicas.clone(),
            self.topology.clone(),
            self.loads.clone(),
            &self.moves,
            self.transactions.clone(),
            &self.env,
        )
        .with_expiry(self.expiry.clone())
        .with_reservers(self.gateway.reservers())
        .with_shares(self.status.shares.clone())
        .with_metrics(self.request_metrics.clone())
    }

    fn metrics(&self) -> Metrics {
        Metrics::new(Sources {
            status: self.status.clone(),
            requests: self.request_metrics.clone(),
            gateway: self.gateway.metrics().clone(),
            redis: self.options.redis.map(|_| self.redis.metrics()),
            jobs: self.jobs.clone(),
            migrations: self.migration_metrics.clone(),
            transactions: self.transactions.clone(),
            watches: self.watches.clone(),
        })
    }

    pub fn restorer(&self) -> Restorer {
        Restorer {
            controller: self.controller.clone(),
            env: self.env.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            peers: self.peers.clone(),
            jobs: self.jobs.clone(),
            job_client: self.job_client.clone(),
            address: self.identity.peer_address.clone(),
            bulk_bytes_min: self.options.settings.bulk_bytes_min,
            files_max: limits::restore_files(&self.options.settings),
        }
    }
}
