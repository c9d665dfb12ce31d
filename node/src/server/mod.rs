//! The node's listeners: the gRPC servers for clients and for other nodes, the HTTP server, health checks and
//! status.
//!
//! Each feature implements its own gRPC service. This module only puts them behind the ports.

pub mod cross_site;
pub mod dashboard;
pub mod gateway;
pub mod health;
pub mod http;
pub mod monitor;
mod readiness;
mod recipient;
pub mod redact;
mod shares;
pub mod status;
pub mod wrong_port;

use flotilla_env::connections::misdirected;
use flotilla_proto::bootstrap_v1::bootstrap_service_server::BootstrapServiceServer;
use flotilla_proto::ctrl_v1::shard_ctrler_service_server::ShardCtrlerServiceServer;
use flotilla_proto::freeze_v1::freeze_service_server::FreezeServiceServer;
use flotilla_proto::identity::{
    BOOTSTRAP_METADATA, CLUSTER_METADATA, PROTOCOL_METADATA, Rejection, check_protocol, format_bootstrap_id,
    other_bootstrap_status,
};
use flotilla_proto::kv_v1::shard_kv_service_server::ShardKvServiceServer;
use flotilla_proto::kv_v1::txn_service_server::TxnServiceServer;
use flotilla_proto::migration_v1::migration_service_server::MigrationServiceServer;
use flotilla_proto::monitor_v1::monitor_service_server::MonitorServiceServer;
use flotilla_proto::recovery_v1::recovery_service_server::RecoveryServiceServer;
use flotilla_proto::redis_v1::redis_service_server::RedisServiceServer;
use flotilla_proto::restore_v1::restore_service_server::RestoreServiceServer;
use flotilla_raft_store::RaftServer;
use flotilla_server::Port;
use flotilla_server::auth::Access;
use flotilla_types::limits::{COMMAND_BYTES_MAX, MESSAGE_BYTES_MAX};
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes, RoutesBuilder};
use tonic::{Request, Status};

use crate::cloud_migration::freeze_service::FreezeHandler;
use crate::cloud_migration::restore::RestoreHandler;
use crate::cloud_migration::service::MigrationHandler;
use crate::controller::bootstrap::BootstrapHandler;
use crate::controller::service::ControllerHandler;
use crate::controller::topology::Topology;
use crate::kv::service::KvHandler;
use crate::kv::txn::TxnHandler;
use crate::options::NodeIdentity;

/// The node's gRPC services.
pub struct Services {
    /// The standard health and reflection services.
    pub standard: RoutesBuilder,
    pub kv: KvHandler,
    pub txn: TxnHandler,
    pub controller: ControllerHandler,
    pub freeze: FreezeHandler,
    pub restore: RestoreHandler,
    pub recovery: crate::recovery::service::RecoveryHandler,
    pub migration: MigrationHandler,
    pub monitor: monitor::MonitorHandler,
    pub redis: flotilla_redis::RedisServer,
    pub raft: RaftServer,
    pub bootstrap: BootstrapHandler,
    pub gateway: flotilla_gateway::Gateway,
    pub relay: flotilla_gateway::relay::Relay,
    pub access: Access,
}

/// What each of the node's two gRPC ports serves.
pub struct PortRoutes {
    pub client: Routes,
    pub peer: Routes,
}

impl Services {
    /// Returns the routes of all services, with the message size limit and the identity checks applied.
    pub fn into_routes(self) -> PortRoutes {
        let status = &self.kv.status;
        let check = IdentityInterceptor(
            std::sync::Arc::new((status.identity.clone(), status.topology.clone())),
            Callers::NotForeign,
        );
        let check_for = |callers| IdentityInterceptor(check.0.clone(), callers);
        macro_rules! guarded {
            ($server:expr) => {{
                let server = $server.max_decoding_message_size(MESSAGE_BYTES_MAX);
                InterceptedService::new(server.max_encoding_message_size(MESSAGE_BYTES_MAX), check.clone())
            }};
        }
        let txn = TxnServiceServer::new(self.txn)
            .max_decoding_message_size(COMMAND_BYTES_MAX)
            .max_encoding_message_size(COMMAND_BYTES_MAX);
        let mut routes = self.standard;
        routes
            .add_service(guarded!(ShardKvServiceServer::new(self.kv)))
            .add_service(InterceptedService::new(txn, check.clone()))
            .add_service(guarded!(ShardCtrlerServiceServer::new(self.controller)))
            .add_service(InterceptedService::new(FreezeServiceServer::new(self.freeze), check.clone()))
            .add_service(guarded!(RestoreServiceServer::new(self.restore)))
            .add_service(guarded!(RecoveryServiceServer::new(self.recovery)))
            .add_service(guarded!(MigrationServiceServer::new(self.migration)))
            .add_service(InterceptedService::new(MonitorServiceServer::new(self.monitor), check.clone()))
            .add_service(BootstrapServiceServer::with_interceptor(self.bootstrap, check_for(Callers::Any)))
            .add_service(InterceptedService::new(self.raft.service(), check_for(Callers::Own)));
        let routes = routes.routes();
        self.gateway.set_local_routes(routes.clone());
        // These two hold the gateway, so they must not be among its routes.
        let routes = routes.add_service(guarded!(RedisServiceServer::new(self.redis)));
        let gateway = flotilla_gateway::KvService::new(self.gateway);
        let routes = routes.add_service(InterceptedService::new(gateway, check));
        let client = self.relay.clone().wrap(Port::Client, routes.clone());
        let peer = self.relay.wrap(Port::Peer, routes);
        // Access control comes last, so that it covers every route.
        PortRoutes {
            client: self.access.guard(Port::Client, client),
            peer: self.access.guard(Port::Peer, peer),
        }
    }
}

/// Rejects requests that are meant for another cluster or node, or have an incompatible protocol version. A
/// request without this metadata is accepted, so that grpcurl and load balancers need not send it.
#[derive(Clone)]
struct IdentityInterceptor(std::sync::Arc<(NodeIdentity, Topology)>, Callers);

/// The bootstraps whose requests a service accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Callers {
    /// Only the node's own. Raft's streams are checked once, so none may open before the node has one.
    Own,
    /// The node's own, or any while it has none.
    NotForeign,
    /// All, so that nodes can find out who answers at an address.
    Any,
}

impl Interceptor for IdentityInterceptor {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(protocol) = request.metadata().get(PROTOCOL_METADATA) {
            let number = protocol.to_str().ok().and_then(|text| text.parse().ok()).unwrap_or(u32::MAX);
            check_protocol(number)?;
        }
        let (identity, topology) = &*self.0;
        if let Some(requested) = request.metadata().get(CLUSTER_METADATA) {
            let requested = requested.to_str().unwrap_or("(not text)");
            let own = identity.cluster.to_string();
            if requested != own {
                let message =
                    format!("wrong cluster: this node belongs to {own}, the request is for {requested}");
                return Err(misdirected(Rejection::WrongCluster.mark(Status::failed_precondition(message))));
            }
        }
        if let Some(requested) = request.metadata().get(BOOTSTRAP_METADATA) {
            match (self.1, topology.bootstrap().id()) {
                (Callers::Any, _) | (Callers::NotForeign, 0) => {}
                (Callers::Own, 0) => return Err(Status::unavailable("this node is not initialised yet")),
                (_, own) if *requested == format_bootstrap_id(own) => {}
                (_, own) => return Err(misdirected(other_bootstrap_status(own))),
            }
        }
        recipient::check(request.metadata(), identity, topology)?;
        Ok(request)
    }
}
