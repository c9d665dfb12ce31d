//! The node's listeners: the gRPC server, the HTTP server for operators, health checks and status.
//!
//! Each feature implements its own gRPC service. This module only puts them behind one port.

pub mod health;
pub mod http;
pub mod status;

use flotilla_proto::ctrl_v1::shard_ctrler_service_server::ShardCtrlerServiceServer;
use flotilla_proto::freeze_v1::freeze_service_server::FreezeServiceServer;
use flotilla_proto::identity::{CLUSTER_METADATA, PROTOCOL_METADATA, check_protocol};
use flotilla_proto::kv_v1::shard_kv_service_server::ShardKvServiceServer;
use flotilla_proto::migration_v1::migration_service_server::MigrationServiceServer;
use flotilla_proto::restore_v1::restore_service_server::RestoreServiceServer;
use flotilla_raft_store::RaftServer;
use flotilla_types::ClusterId;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes, RoutesBuilder};
use tonic::{Request, Status};

use crate::cloud_migration::freeze_service::FreezeHandler;
use crate::cloud_migration::restore::RestoreHandler;
use crate::cloud_migration::service::MigrationHandler;
use crate::controller::service::ControllerHandler;
use crate::kv::service::KvHandler;

/// The node's gRPC services.
pub struct Services {
    /// The standard health and reflection services.
    pub standard: RoutesBuilder,
    pub kv: KvHandler,
    pub controller: ControllerHandler,
    pub freeze: FreezeHandler,
    pub restore: RestoreHandler,
    pub migration: MigrationHandler,
    pub raft: RaftServer,
}

impl Services {
    /// Returns the routes of all services, with the message size limit and the cluster check applied.
    pub fn into_routes(self, cluster: ClusterId) -> Routes {
        macro_rules! guarded {
            ($server:expr) => {{
                let server = $server.max_decoding_message_size(MESSAGE_BYTES_MAX);
                InterceptedService::new(
                    server.max_encoding_message_size(MESSAGE_BYTES_MAX),
                    ClusterIdInterceptor(cluster),
                )
            }};
        }
        let mut routes = self.standard;
        routes
            .add_service(guarded!(ShardKvServiceServer::new(self.kv)))
            .add_service(guarded!(ShardCtrlerServiceServer::new(self.controller)))
            .add_service(InterceptedService::new(
                FreezeServiceServer::new(self.freeze),
                ClusterIdInterceptor(cluster),
            ))
            .add_service(guarded!(RestoreServiceServer::new(self.restore)))
            .add_service(guarded!(MigrationServiceServer::new(self.migration)))
            .add_service(self.raft.service());
        routes.routes()
    }
}

/// Rejects requests that carry another cluster's id or an incompatible protocol version. A request without
/// this metadata is accepted, so that grpcurl and load balancers need not send it.
#[derive(Clone, Copy, Debug)]
struct ClusterIdInterceptor(ClusterId);

impl Interceptor for ClusterIdInterceptor {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(protocol) = request.metadata().get(PROTOCOL_METADATA) {
            let number = protocol.to_str().ok().and_then(|text| text.parse().ok()).unwrap_or(u32::MAX);
            check_protocol(number).map_err(Status::failed_precondition)?;
        }
        let Some(requested) = request.metadata().get(CLUSTER_METADATA) else { return Ok(request) };
        let requested = requested.to_str().unwrap_or("(not text)");
        if requested == self.0.to_string() {
            return Ok(request);
        }
        let message =
            format!("wrong cluster: this node belongs to {}, the request is for {requested}", self.0);
        Err(Status::failed_precondition(message))
    }
}
