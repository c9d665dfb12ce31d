//! The node's listeners: the gRPC servers for clients and for other nodes, the HTTP server, the Redis and
//! etcd servers and health checks.
//!
//! Each feature implements its own gRPC service. This module only puts them behind the ports.

mod admission;
mod cross_site;
mod dashboard;
mod gateway;
mod health;
mod http;
mod local_replicas;
mod monitor;
mod wrong_port;

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_env::net::{Routes, respond};
use flotilla_etcd::{EtcdPort, EtcdServer, KeyspaceService};
use flotilla_gateway::{Gateway, KvService};
use flotilla_node_backup::BackupContext;
use flotilla_node_base::error::NodeError;
use flotilla_node_control::ControlPlane;
use flotilla_node_data::identity_check::Callers;
use flotilla_node_data::kv::command_handler::CommandHandler;
use flotilla_node_data::kv::service::KvHandler;
use flotilla_node_data::kv::txn::TxnHandler;
use flotilla_node_data::{NodeContext, checked_service};
use flotilla_proto::export_v1::export_service_server::ExportServiceServer;
use flotilla_proto::kv_v1::shard_kv_service_server::ShardKvServiceServer;
use flotilla_proto::kv_v1::txn_service_server::TxnServiceServer;
use flotilla_proto::monitor_v1::monitor_service_server::MonitorServiceServer;
use flotilla_proto::redis_v1::redis_service_server::RedisServiceServer;
use flotilla_redis::{NodeInfo, RedisServer};
use flotilla_server::Port;
use flotilla_server::redis_listener::RedisListener;
use flotilla_types::limits::{LARGE_COMMAND_BYTES_MAX, MESSAGE_BYTES_MAX};

use self::dashboard::{DashboardHost, TrafficHistory};
use self::health::Health;
use self::http::HttpServer;
use self::monitor::MonitorHandler;
use self::wrong_port::WrongPort;
use crate::export::ExportHandler;
use crate::keyspaces::KeyspaceMonitor;
use crate::metrics::{Metrics, Sources};

/// What the node's listeners serve.
pub struct Servers {
    context: Arc<NodeContext>,
    pub gateway: Gateway,
    pub redis: RedisServer,
    etcd: EtcdServer,
    health: Arc<Health>,
    metrics: Metrics,
    keyspaces: KeyspaceMonitor,
    traffic: TrafficHistory,
}

/// What each of the node's two gRPC ports serves.
pub struct PortRoutes {
    pub client: Routes,
    pub peer: Routes,
}

impl Servers {
    pub fn new(context: Arc<NodeContext>, backups: &BackupContext) -> Self {
        let NodeContext { identity, options, .. } = &*context;
        let gateway = gateway::create(&context);
        let fsyncs = !options.settings.unsafe_no_fsync;
        let info = NodeInfo { node: identity.node, version: identity.version, fsyncs };
        let health = Health::start(&context, &gateway);
        let redis = RedisServer::new(&gateway, context.access.clone(), info, health.serving_check());
        redis.set_local_replicas(local_replicas::Reader(CommandHandler::new(context.clone())));
        let etcd = EtcdServer::new(&gateway, context.env.tls.is_some());
        let keyspaces = KeyspaceMonitor::new(context.clone(), &etcd);
        let metrics = Metrics::new(Sources {
            context: context.clone(),
            gateway: gateway.metrics().clone(),
            redis: options.redis.map(|_| redis.metrics()),
            etcd: options.etcd.map(|_| etcd.metrics().clone()),
            keyspaces: keyspaces.clone(),
            migrations: backups.metrics.clone(),
        });
        Self { context, gateway, redis, etcd, health, metrics, keyspaces, traffic: TrafficHistory::default() }
    }

    /// Returns a new handler for clients' commands.
    pub fn commands(&self) -> CommandHandler {
        CommandHandler::new(self.context.clone())
    }

    /// Returns the routes of all gRPC services, with the message size limits and the identity checks applied.
    pub fn grpc_routes(&self, backups: &BackupContext, control: &ControlPlane) -> PortRoutes {
        let context = &self.context;
        let kv = ShardKvServiceServer::new(KvHandler::new(self.commands()));
        let txn = TxnServiceServer::new(TxnHandler(self.commands()));
        let export = ExportServiceServer::new(ExportHandler::new(context));
        let monitor = MonitorServiceServer::new(MonitorHandler {
            context: context.clone(),
            traffic: self.traffic.clone(),
            metrics: self.metrics.clone(),
            keyspaces: self.keyspaces.clone(),
        });
        let mut routes = self.health.services();
        routes
            .add_service(checked_service!(context, kv, MESSAGE_BYTES_MAX))
            .add_service(checked_service!(context, txn, LARGE_COMMAND_BYTES_MAX))
            .add_service(checked_service!(context, export, MESSAGE_BYTES_MAX))
            .add_service(context.check_identity(Callers::NotForeign, monitor))
            .add_service(context.check_identity(Callers::Own, context.raft.service()));
        backups.add_services(&mut routes);
        control.add_services(&mut routes);
        self.gateway.set_local_routes(routes.clone());
        self.gateway
            .set_local_node(|quota, value_bytes_max| self.commands().into_local(quota, value_bytes_max));

        // The replies to forwarded commands have their own limits.
        let redis = RedisServiceServer::new(self.redis.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        // These three hold the gateway, so they must not be among its routes.
        routes
            .add_service(context.check_identity(Callers::NotForeign, redis))
            .add_service(context.check_identity(Callers::NotForeign, KeyspaceService(self.etcd.clone())))
            .add_service(context.check_identity(Callers::NotForeign, KvService::new(self.gateway.clone())));
        PortRoutes {
            client: admission::admit(context, Port::Client, routes.clone()),
            peer: admission::admit(context, Port::Peer, routes),
        }
    }

    /// Returns what the etcd port serves.
    pub fn etcd_routes(&self) -> Routes {
        let context = &self.context;
        let wrong_port = WrongPort::new(Port::Etcd, &context.identity);
        let port = EtcdPort {
            server: self.etcd.clone(),
            access: context.access.clone(),
            not_serving_reason: Box::new(self.health.serving_check()),
            stop: context.replicas.shutdown_token().clone(),
        };
        let routes = port.into_routes();
        Routes::from_fn(move |request| match wrong_port.check(&request) {
            Some(refusal) => respond(refusal.into_http()),
            None => routes.serve(request),
        })
    }

    /// Starts to serve the Redis protocol and HTTP, if the node has those ports.
    ///
    /// # Errors
    /// Fails if the HTTP port cannot be bound.
    pub async fn start(
        &self,
        backups: &BackupContext,
        redis: Option<RedisListener>,
    ) -> Result<(), NodeError> {
        let context = &self.context;
        let spawner = &context.env.spawner;
        if context.access.is_enforced() {
            spawner.spawn(context.quota.clone().close_revoked(context.access.clone()));
        }
        spawner.spawn(gateway::close_connections_while_fenced(context));
        if let Some(listener) = redis {
            let stop = context.replicas.shutdown_token().clone();
            spawner.spawn(self.redis.clone().serve(
                listener,
                context.env.tls.clone(),
                context.quota.clone(),
                stop,
            ));
        }
        if let Some(address) = context.options.http {
            self.start_http(address, backups).await?;
        }
        let sampler = self.traffic.clone().record(self.metrics.clone(), context.store.clone());
        context.spawn_essential("the traffic sampler", Box::pin(sampler));
        if context.options.etcd.is_some() {
            context.spawn_essential("the sampler of keyspaces", Box::pin(self.keyspaces.clone().record()));
        }
        Ok(())
    }

    async fn start_http(&self, address: SocketAddr, backups: &BackupContext) -> Result<(), NodeError> {
        let context = &self.context;
        let node = context.identity.node.get();
        let host = Arc::new(DashboardHost { context: context.clone() });
        let dashboard = flotilla_dashboard::routes(node, self.gateway.clone(), self.redis.clone(), host);
        let api = backups.http_routes().merge(dashboard);
        let server = HttpServer {
            context: context.clone(),
            health: self.health.clone(),
            metrics: self.metrics.clone(),
        };
        let task = http::bind(address, server, api, self.gateway.clone()).await?;
        context.spawn_essential("the HTTP server", Box::pin(task));
        Ok(())
    }
}
