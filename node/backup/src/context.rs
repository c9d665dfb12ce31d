//! Creates this crate's components, services and tasks.

use std::ops::Deref;
use std::sync::Arc;

use flotilla_env::net::Routes;
use flotilla_node_base::error::NodeError;
use flotilla_node_data::identity_check::Callers;
use flotilla_node_data::{NodeContext, checked_service};
use flotilla_proto::freeze_v1::freeze_service_server::FreezeServiceServer;
use flotilla_proto::migration_v1::migration_service_server::MigrationServiceServer;
use flotilla_proto::restore_v1::restore_service_server::RestoreServiceServer;
use flotilla_types::limits::MESSAGE_BYTES_MAX;

use crate::cut::backlog;
use crate::freeze_service::FreezeHandler;
use crate::job_client::JobClient;
use crate::job_watch::watch_jobs;
use crate::metrics::MigrationMetrics;
use crate::restore::{RestoreHandler, follower, promotion};
use crate::service::MigrationHandler;
use crate::staging::StagingArea;
use crate::worker::MigrationWorker;
use crate::{cutover, owner, rest, schedule};

/// The [`NodeContext`], to which it dereferences, and the components for backups and restores. Every service
/// and task of this crate holds a clone.
#[derive(Clone)]
pub struct BackupContext {
    context: Arc<NodeContext>,
    pub(crate) job_client: JobClient,
    pub(crate) staging: StagingArea,
    /// The counters of this node's work.
    pub metrics: MigrationMetrics,
}

impl Deref for BackupContext {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.context
    }
}

impl BackupContext {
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
    pub fn add_services(&self, routes: &mut Routes) {
        let context = &self.context;
        let migration = MigrationHandler::new(self.clone());
        let freeze = FreezeHandler { context: self.clone() };
        let restore = RestoreHandler::new(self.clone());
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
        let spawn = |task, future| self.context.spawn_essential(task, future);
        spawn("the cloud migration watcher", Box::pin(watch_jobs(self.clone())));
        spawn("the cloud migration worker", Box::pin(MigrationWorker::new(self.clone()).run()));
        spawn("the restore of a continuous backup", Box::pin(follower::run(self.clone())));
        spawn("the announcement of a promotion", Box::pin(promotion::keep_announcing(self.clone())));
        spawn("the cutover's fence", Box::pin(cutover::run(self.clone())));
        spawn("the backup schedule", Box::pin(schedule::run(self.clone())));
        spawn("the cloud migration owner", Box::pin(owner::supervise(self.clone())));
        spawn("the check of the continuous backup's backlog", Box::pin(backlog::run(self.clone())));
    }
}
