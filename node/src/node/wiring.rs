//! Creates the node's components and gives each service and task the handles that it needs.
//!
//! This is the only place that sees all components. [`Wiring`] exists only during startup and is never passed
//! to one of them.

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_raft_store::{RaftServer, Store};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::info;

use super::FatalErrorSender;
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
use crate::controller::client::ControllerClient;
use crate::controller::service::ControllerHandler;
use crate::controller::topology::Topology;
use crate::controller::topology_watch::TopologyWatcher;
use crate::controller::{bootstrap, register};
use crate::error::NodeError;
use crate::kv::command_router::CommandRouter;
use crate::kv::service::KvHandler;
use crate::options::{NodeIdentity, NodeOptions};
use crate::replica::Replicas;
use crate::replica::group_client::GroupClient;
use crate::replica::manager::{ExecutorFactory, ReplicaManager};
use crate::scheduler::heartbeat::HeartbeatSender;
use crate::scheduler::load::{LoadTracker, report_loads};
use crate::scheduler::{Scheduler, auto_rebalance};
use crate::server::http::{self, HttpServer};
use crate::server::status::NodeStatus;
use crate::server::{Services, health};
use crate::shard_move::{MoveLimits, MoveSource, MoveTarget, ShardKvExecutor, ShardMoves};

/// The components that more than one service or task uses.
pub(super) struct Wiring {
    options: NodeOptions,
    identity: NodeIdentity,
    env: Environment,
    store: Arc<Store>,
    raft: RaftServer,
    pub replicas: Replicas,
    pub status: NodeStatus,
    topology: Topology,
    controller: ControllerClient,
    peers: GroupClient,
    scheduler: Scheduler,
    loads: LoadTracker,
    moves: ShardMoves,
    jobs: JobCache,
    job_client: JobClient,
    staging: StagingArea,
    migration_metrics: MigrationMetrics,
}

impl Wiring {
    pub fn new(
        options: NodeOptions,
        env: Environment,
        store: Arc<Store>,
        local_addr: SocketAddr,
    ) -> Result<Self, NodeError> {
        let address = options.advertise.clone().unwrap_or_else(|| local_addr.to_string());
        let cluster = options.cluster;
        let identity = NodeIdentity { cluster, node: options.node, disk: store.identity().disk, address };
        let replicas = Replicas::default();
        let topology = Topology::open(store.disk().clone(), &options.dir)?;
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
            chunk_bytes: options.settings.chunk_bytes,
        };
        let moves = ShardMoves::new(topology.clone(), loads.clone(), move_limits);
        let status = NodeStatus {
            identity: identity.clone(),
            started: Instant::now(),
            store: store.clone(),
            topology: topology.clone(),
            replicas: replicas.clone(),
            moves: moves.progress.clone(),
            write_throttle: moves.write_throttle.clone(),
            setting_fallbacks: options.settings.cluster_fallbacks(),
        };
        Ok(Self {
            raft: RaftServer::new(cluster),
            peers: GroupClient::new(env.clone(), topology.clone(), cluster),
            scheduler: Scheduler::new(topology.clone(), controller.clone(), &options.settings),
            jobs: JobCache::default(),
            job_client: JobClient::new(
                env.clone(),
                cluster,
                controller.clone(),
                topology.clone(),
                replicas.clone(),
            ),
            migration_metrics: MigrationMetrics::default(),
            options,
            identity,
            env,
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
            move_source: MoveSource { moves: self.moves.clone(), env: self.env.clone() },
            stream_in_flight_max: self.options.settings.stream_in_flight_max,
        };
        let controller = ControllerHandler {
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
                dir: self.options.dir.clone(),
            },
            preflights: Semaphore::new(PREFLIGHTS_MAX),
        };
        Services {
            standard: health::services(&self.replicas, &self.topology, &self.store, &self.env.spawner),
            kv,
            controller,
            freeze: FreezeHandler { replicas: self.replicas.clone(), faults: self.env.failpoints.clone() },
            restore: RestoreHandler::new(self.restorer()),
            migration,
            raft: self.raft.clone(),
        }
    }

    /// Opens the replicas, bootstraps the cluster if asked to, and starts the background tasks.
    pub async fn start(self, fatal: FatalErrorSender) -> Result<(), NodeError> {
        let manager = self.replica_manager();
        manager.open_existing().await?;
        if self.options.bootstrap {
            self.bootstrap(&manager).await?;
        }
        if let Some(address) = self.options.http {
            let server = HttpServer {
                env: self.env.clone(),
                status: self.status.clone(),
                jobs: self.jobs.clone(),
                migration_metrics: self.migration_metrics.clone(),
            };
            http::serve(address, server, rest::routes(self.job_client.clone(), self.env.random.clone()))
                .await?;
        }
        self.env.spawner.spawn(manager.run());
        self.start_controller_tasks(fatal);
        self.start_scheduler_tasks();
        self.start_migration_tasks();
        let NodeIdentity { node, address, cluster, .. } = self.identity;
        info!(%node, address, %cluster, "node started");
        Ok(())
    }

    async fn bootstrap(&self, manager: &ReplicaManager) -> Result<(), NodeError> {
        if self.replicas.controller().is_none() {
            bootstrap::check_not_wiped(&self.options, self.identity.disk, &self.controller).await?;
        }
        manager.bootstrap(&self.options.controllers).await?;
        if let Some(group) = self.replicas.controller() {
            self.env.spawner.spawn(bootstrap::create_cluster(
                group,
                self.options.clone(),
                self.env.clock.clone(),
            ));
        }
        Ok(())
    }

    fn start_controller_tasks(&self, fatal: FatalErrorSender) {
        let watcher = TopologyWatcher {
            topology: self.topology.clone(),
            replicas: self.replicas.clone(),
            controller: self.controller.clone(),
            address: self.identity.address.clone(),
            faults: self.env.failpoints.clone(),
        };
        self.env.spawner.spawn(watcher.run());
        let registration = register::keep_registered(
            self.identity.clone(),
            self.options.zone.clone(),
            self.controller.clone(),
            self.topology.clone(),
            self.env.random.clone(),
        );
        self.env.spawner.spawn(async move {
            if let Err(error) = registration.await {
                fatal.send_replace(Some(Arc::new(error)));
            }
        });
    }

    fn start_scheduler_tasks(&self) {
        let (spawner, replicas, store) = (&self.env.spawner, &self.replicas, &self.store);
        spawner.spawn(self.heartbeat().run(store.clone()));
        spawner.spawn(report_loads(
            self.loads.clone(),
            replicas.clone(),
            self.controller.clone(),
            store.clone(),
        ));
        spawner.spawn(auto_rebalance::run(self.scheduler.clone(), replicas.clone()));
    }

    fn start_migration_tasks(&self) {
        let (env, jobs, client, node) = (&self.env, &self.jobs, &self.job_client, self.identity.node);
        let address = self.identity.address.clone();
        env.spawner.spawn(watch_jobs(jobs.clone(), self.replicas.clone(), client.clone(), address));
        let dumper = Dumper {
            replicas: self.replicas.clone(),
            staging: self.staging.clone(),
            metrics: self.migration_metrics.clone(),
        };
        let worker = MigrationWorker::new(node, env.clone(), jobs.clone(), client.clone(), dumper);
        env.spawner.spawn(Arc::new(worker).run(self.store.clone()));
        let supervisor = OwnerSupervisor {
            node,
            env: env.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            peers: self.peers.clone(),
            job_client: client.clone(),
            metrics: self.migration_metrics.clone(),
        };
        env.spawner.spawn(Arc::new(supervisor).run(self.store.clone()));
    }

    fn replica_manager(&self) -> ReplicaManager {
        let scheduler = self.scheduler.clone();
        ReplicaManager {
            identity: self.identity.clone(),
            settings: self.options.settings.clone(),
            env: self.env.clone(),
            store: self.store.clone(),
            raft: self.raft.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            controller: self.controller.clone(),
            executor: self.executor_factory(),
            controller_task: Box::new(move |group| Box::pin(scheduler.clone().run(group))),
        }
    }

    fn executor_factory(&self) -> ExecutorFactory {
        let (env, topology, peers) = (self.env.clone(), self.topology.clone(), self.peers.clone());
        let (moves, controller, jobs) = (self.moves.clone(), self.controller.clone(), self.jobs.clone());
        Box::new(move |group| {
            let target =
                MoveTarget::new(group.clone(), env.clone(), topology.clone(), peers.clone(), moves.clone());
            Arc::new(ShardKvExecutor::new(group, topology.clone(), controller.clone(), jobs.clone(), target))
        })
    }

    pub fn heartbeat(&self) -> HeartbeatSender {
        HeartbeatSender {
            identity: self.identity.clone(),
            replicas: self.replicas.clone(),
            controller: self.controller.clone(),
            liveness: self.scheduler.liveness.clone(),
        }
    }

    pub fn commands(&self) -> CommandRouter {
        CommandRouter::new(
            self.identity.node,
            self.replicas.clone(),
            self.topology.clone(),
            self.loads.clone(),
            self.moves.write_throttle.clone(),
            self.moves.cutovers.clone(),
            self.env.failpoints.clone(),
        )
    }

    pub fn restorer(&self) -> Restorer {
        Restorer {
            env: self.env.clone(),
            replicas: self.replicas.clone(),
            topology: self.topology.clone(),
            peers: self.peers.clone(),
            jobs: self.jobs.clone(),
            job_client: self.job_client.clone(),
            address: self.identity.address.clone(),
            bulk_bytes_min: self.options.settings.bulk_bytes_min,
        }
    }
}
