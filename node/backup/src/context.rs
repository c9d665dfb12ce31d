//! Creates this crate's components, services and tasks.

use std::sync::Arc;

use flotilla_node_data::error::NodeError;
use flotilla_node_data::identity_check::Callers;
use flotilla_node_data::{NodeContext, checked_service, limits};
use flotilla_proto::freeze_v1::freeze_service_server::FreezeServiceServer;
use flotilla_proto::migration_v1::migration_service_server::MigrationServiceServer;
use flotilla_proto::restore_v1::restore_service_server::RestoreServiceServer;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tokio::sync::Semaphore;
use tonic::service::RoutesBuilder;

use crate::archive::writer::IncrementWriter;
use crate::cut::backlog;
use crate::dumper::Dumper;
use crate::freeze_service::FreezeHandler;
use crate::job_client::JobClient;
use crate::job_watch::watch_jobs;
use crate::metrics::MigrationMetrics;
use crate::owner::OwnerSupervisor;
use crate::restore::{RestoreHandler, Restorer, follower};
use crate::service::{MigrationHandler, PREFLIGHTS_MAX, WorkerStatusSource};
use crate::staging::StagingArea;
use crate::worker::MigrationWorker;
use crate::{cutover, rest, schedule};

/// The components for backups and restores on one node.
pub struct Backups {
    context: Arc<NodeContext>,
    job_client: JobClient,
    staging: StagingArea,
    /// The counters of this node's work.
    pub metrics: MigrationMetrics,
}

impl Backups {
    /// Creates the components, and cleans up the staging directory.
    ///
    /// # Errors
    /// Fails if the staging directory cannot be cleaned up.
    pub fn new(context: Arc<NodeContext>) -> Result<Self, NodeError> {
        let NodeContext { options, store, controller, topology, replicas, .. } = &*context;
        let staging =
            StagingArea::open(store.disk().clone(), &options.dir).map_err(|source| NodeError::File {
                operation: "clean up the migration staging directory in",
                path: options.dir.clone(),
                source,
            })?;
        let job_client = JobClient::new(controller.clone(), topology.clone(), replicas.clone());
        Ok(Self { context, job_client, staging, metrics: MigrationMetrics::default() })
    }

    /// Adds the gRPC services for migrations, freezes and restores.
    pub fn add_services(&self, routes: &mut RoutesBuilder) {
        let context = &self.context;
        let migration = MigrationHandler {
            env: context.env.clone(),
            replicas: context.replicas.clone(),
            topology: context.topology.clone(),
            jobs: context.jobs.clone(),
            job_client: self.job_client.clone(),
            worker_status: WorkerStatusSource { context: context.clone(), metrics: self.metrics.clone() },
            preflights: Semaphore::new(PREFLIGHTS_MAX),
            increments: IncrementWriter::default(),
        };
        let freeze = FreezeHandler {
            spawner: context.env.spawner.clone(),
            replicas: context.replicas.clone(),
            jobs: context.jobs.clone(),
            faults: context.env.failpoints.clone(),
        };
        let restore = RestoreHandler::new(self.restorer());
        routes
            .add_service(context.check_identity(Callers::NotForeign, FreezeServiceServer::new(freeze)))
            .add_service(checked_service!(context, RestoreServiceServer::new(restore), MESSAGE_BYTES_MAX))
            .add_service(checked_service!(
                context,
                MigrationServiceServer::new(migration),
                MESSAGE_BYTES_MAX
            ));
    }

    /// Returns the routes of the REST API.
    pub fn http_routes(&self) -> axum::Router {
        rest::routes(self.job_client.clone(), self.context.env.random.clone())
    }

    /// Starts the background tasks.
    pub fn start(&self) {
        let context = &self.context;
        let NodeContext { identity, env, store, jobs, topology, replicas, peers, .. } = &**context;
        let client = &self.job_client;
        let node = identity.node;
        let address = identity.peer_address.clone();
        let watcher = watch_jobs(jobs.clone(), replicas.clone(), topology.clone(), client.clone(), address);
        context.spawn_essential("the cloud migration watcher", Box::pin(watcher));
        let dumper = Dumper {
            store: store.clone(),
            replicas: replicas.clone(),
            staging: self.staging.clone(),
            metrics: self.metrics.clone(),
        };
        let worker = MigrationWorker::new(node, env.clone(), jobs.clone(), client.clone(), dumper);
        context.spawn_essential("the cloud migration worker", Box::pin(Arc::new(worker).run(store.clone())));
        let supervisor = Arc::new(OwnerSupervisor {
            node,
            env: env.clone(),
            replicas: replicas.clone(),
            topology: topology.clone(),
            peers: peers.clone(),
            job_client: client.clone(),
            metrics: self.metrics.clone(),
        });
        let follower = follower::run(self.restorer(), store.clone());
        context.spawn_essential("the restore of a continuous backup", Box::pin(follower));
        let cutover = cutover::run(supervisor.clone(), store.clone());
        context.spawn_essential("the cutover's fence", Box::pin(cutover));
        let schedule = schedule::run(supervisor.clone(), store.clone());
        context.spawn_essential("the backup schedule", Box::pin(schedule));
        context.spawn_essential("the cloud migration owner", Box::pin(supervisor.run(store.clone())));
        let backlog = backlog::run(context.clone(), client.clone());
        context.spawn_essential("the check of the continuous backup's backlog", Box::pin(backlog));
    }

    /// Returns what a restore needs from this node.
    pub fn restorer(&self) -> Restorer {
        let context = &self.context;
        Restorer {
            controller: context.controller.clone(),
            env: context.env.clone(),
            replicas: context.replicas.clone(),
            topology: context.topology.clone(),
            peers: context.peers.clone(),
            jobs: context.jobs.clone(),
            job_client: self.job_client.clone(),
            address: context.identity.peer_address.clone(),
            bulk_bytes_min: context.options.settings.bulk_bytes_min,
            files_max: limits::restore_files(&context.options.settings),
        }
    }
}
