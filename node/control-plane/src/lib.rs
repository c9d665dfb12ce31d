//! A node's control plane. No read or write of a client passes through this crate.
//!
//! | module | purpose |
//! |---|---|
//! | `controller` | the controller's service, the topology watch, bootstrap and registration |
//! | `scheduler` | on the controller's leader: repairs groups and balances replicas, leaders and shards |
//! | [`recovery`] | recovers from a lost quorum |

mod controller;
pub mod recovery;
mod scheduler;

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_env::net::Routes;
use flotilla_node_backup::BackupContext;
use flotilla_node_base::error::NodeError;
use flotilla_node_data::identity_check::Callers;
use flotilla_node_data::replica::manager::ControllerTask;
use flotilla_node_data::{NodeContext, checked_service};
use flotilla_proto::bootstrap_v1::InitResponse;
use flotilla_proto::bootstrap_v1::bootstrap_service_server::BootstrapServiceServer;
use flotilla_proto::ctrl_v1::shard_ctrler_service_server::ShardCtrlerServiceServer;
use flotilla_proto::recovery_v1::recovery_service_server::RecoveryServiceServer;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::future::BoxFuture;
use tonic::Status;

use crate::controller::bootstrap::{BootstrapHandler, commit_plan};
use crate::controller::self_checks::SelfChecks;
use crate::controller::service::ControllerHandler;
use crate::controller::topology_watch::TopologyWatcher;
use crate::controller::{config_poll, register};
use crate::recovery::driver::RecoveryDriver;
use crate::recovery::service::RecoveryHandler;
use crate::scheduler::heartbeat::HeartbeatSender;
use crate::scheduler::{Scheduler, auto_finalize, auto_rebalance, slow_nodes};

/// The control plane of one node.
///
/// Its methods return boxed futures, so that their code is compiled in this crate and not in the caller's.
pub struct ControlPlane {
    context: Arc<NodeContext>,
    scheduler: Scheduler,
    heartbeats: HeartbeatSender,
    recovery: RecoveryDriver,
}

impl ControlPlane {
    /// Creates the components. A recovery loads lost shards through `backups`.
    pub fn new(context: Arc<NodeContext>, backups: &BackupContext) -> Self {
        register::mark_if_unregistered(&context);
        let scheduler = Scheduler::new(context.clone());
        let liveness = scheduler.liveness.clone();
        let heartbeats = HeartbeatSender::new(context.clone(), liveness.clone());
        let recovery = RecoveryDriver { backups: backups.clone(), liveness, blocker: Arc::default() };
        Self { context, scheduler, heartbeats, recovery }
    }

    /// Adds the gRPC services of the controller, of recoveries and of the bootstrap.
    pub fn add_services(&self, routes: &mut Routes) {
        let context = &self.context;
        let controller = ControllerHandler { context: context.clone(), scheduler: self.scheduler.clone() };
        let recovery = RecoveryHandler::new(context.clone(), self.recovery.clone());
        let bootstrap = BootstrapHandler { context: context.clone() };
        routes
            .add_service(checked_service!(
                context,
                ShardCtrlerServiceServer::new(controller),
                MESSAGE_BYTES_MAX
            ))
            .add_service(checked_service!(context, RecoveryServiceServer::new(recovery), MESSAGE_BYTES_MAX))
            .add_service(context.check_identity(Callers::Any, BootstrapServiceServer::new(bootstrap)));
    }

    /// Checks that the node may open its replicas. It listens for other nodes at `peer_addr`.
    ///
    /// # Errors
    /// Returns [`NodeError::DiskRejected`] if the data directory belongs to a removed or replaced node, or is
    /// a copy of a running node's. Returns [`NodeError::PeerTooOld`] if a rolling upgrade skips a release.
    pub fn check_data_directory(&self, peer_addr: SocketAddr) -> BoxFuture<'static, Result<(), NodeError>> {
        let checks = SelfChecks { context: self.context.clone() };
        Box::pin(async move { checks.before_opening(peer_addr).await })
    }

    /// Returns the work that runs beside a controller replica: the bootstrap, the scheduler and recoveries.
    pub fn controller_task(&self) -> ControllerTask {
        let context = self.context.clone();
        let scheduler = self.scheduler.clone();
        let recovery = self.recovery.clone();
        Box::new(move |group| {
            let bootstrap = commit_plan(context.clone(), group.clone());
            let scheduler = scheduler.clone().run(group.clone());
            let recovery = recovery.clone().run(group);
            Box::pin(async move {
                tokio::join!(biased; bootstrap, scheduler, recovery);
            })
        })
    }

    /// Starts the background tasks.
    pub fn start(&self) {
        let context = self.context.clone();
        context.spawn_essential("the heartbeat sender", Box::pin(self.heartbeats.clone().run()));
        context.spawn_essential("the link probe", Box::pin(slow_nodes::measure_links(context.clone())));
        let rebalancer = auto_rebalance::run(self.scheduler.clone(), context.replicas.clone());
        context.spawn_essential("the shard rebalancer", Box::pin(rebalancer));
        context.env.spawner.spawn(auto_finalize::run(self.scheduler.clone()));
        let watcher = TopologyWatcher { context: context.clone() };
        context.spawn_essential("the topology watcher", Box::pin(watcher.run()));
        context.spawn_essential("the config poll", Box::pin(config_poll::run(context.clone())));
        self.context.env.spawner.spawn(async move {
            let error = tokio::select! {
                Err(error) = register::keep_registered(&context) => error,
                error = SelfChecks { context: context.clone() }.run() => error,
            };
            context.fail(error);
        });
    }

    /// Creates the cluster with `shards` shards.
    ///
    /// # Errors
    /// Fails with the codes that `bootstrap.proto` lists for `Init`.
    pub fn init(&self, shards: u32) -> BoxFuture<'static, Result<InitResponse, Status>> {
        let bootstrap = BootstrapHandler { context: self.context.clone() };
        Box::pin(async move { bootstrap.create(shards).await })
    }

    /// Sends a heartbeat to the controller's leader now.
    pub fn send_heartbeat(&self) -> BoxFuture<'static, ()> {
        let heartbeats = self.heartbeats.clone();
        Box::pin(async move { heartbeats.send(&mut slow_nodes::Backoff::default()).await })
    }
}
