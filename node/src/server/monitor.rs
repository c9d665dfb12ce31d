//! `MonitorService`: a node's recent events, its diagnostics and its log filter.

use std::sync::Arc;

use flotilla_node_base::options::NodeOptions;
use flotilla_node_data::NodeContext;
use flotilla_proto::monitor_v1::monitor_service_server::MonitorService;
use flotilla_proto::monitor_v1::{
    GetActivityRequest, GetActivityResponse, GetDiagnosticsRequest, GetDiagnosticsResponse,
    GetKeyspacesRequest, GetKeyspacesResponse, GetLogFilterRequest, LogFilter, SetLogFilterRequest,
};
use flotilla_server::auth::{Caller, audit};
use serde_json::json;
use tonic::{Request, Response, Status};

use super::dashboard::TrafficHistory;
use crate::keyspaces::KeyspaceMonitor;
use crate::logging::{self, Logger};
use crate::metrics::{Audience, Metrics};

/// Serves `MonitorService`.
pub struct MonitorHandler {
    pub context: Arc<NodeContext>,
    pub traffic: TrafficHistory,
    pub metrics: Metrics,
    pub keyspaces: KeyspaceMonitor,
}

fn logger() -> Result<&'static Logger, Status> {
    let missing = || Status::failed_precondition("this node runs in a program that manages its own log");
    logging::logger().ok_or_else(missing)
}

#[tonic::async_trait]
impl MonitorService for MonitorHandler {
    async fn get_activity(
        &self,
        request: Request<GetActivityRequest>,
    ) -> Result<Response<GetActivityResponse>, Status> {
        // Any user may call this, and the response grows with the number of shards.
        let quota = flotilla_server::quota::ClientQuota::of(&request)?;
        let _permit = quota.permit(flotilla_server::quota::Work::Report).await;
        // Events may quote paths, errors and the locations of backups.
        let count = if Caller::of(&request)?.is_admin() { request.get_ref().events_max as usize } else { 0 };
        let events = logging::logger().map(|log| log.recent_events(count)).unwrap_or_default();
        let traffic = self.traffic.samples();
        let shard_ops_per_second = self.context.loads.rates();
        Ok(Response::new(GetActivityResponse { events, traffic, shard_ops_per_second }))
    }

    async fn get_diagnostics(
        &self,
        request: Request<GetDiagnosticsRequest>,
    ) -> Result<Response<GetDiagnosticsResponse>, Status> {
        let quota = flotilla_server::quota::ClientQuota::of(&request)?;
        let _permit = quota.permit(flotilla_server::quota::Work::Report).await;
        Ok(Response::new(GetDiagnosticsResponse {
            settings: format!("{:#}\n", describe(&self.context.options)),
            metrics: self.metrics.render(Audience::Monitor),
            log: logging::logger().map(|log| log.recent_lines()).unwrap_or_default(),
        }))
    }

    async fn get_keyspaces(
        &self,
        request: Request<GetKeyspacesRequest>,
    ) -> Result<Response<GetKeyspacesResponse>, Status> {
        // A denial would reach the audit log of every node whenever an ordinary user runs `flotilla status`.
        if !Caller::of(&request)?.may_monitor() {
            return Ok(Response::new(GetKeyspacesResponse::default()));
        }
        let quota = flotilla_server::quota::ClientQuota::of(&request)?;
        let _permit = quota.permit(flotilla_server::quota::Work::Report).await;
        Ok(Response::new(self.keyspaces.report()))
    }

    async fn get_log_filter(&self, _: Request<GetLogFilterRequest>) -> Result<Response<LogFilter>, Status> {
        Ok(Response::new(LogFilter { filter: logger()?.filter() }))
    }

    async fn set_log_filter(
        &self,
        request: Request<SetLogFilterRequest>,
    ) -> Result<Response<LogFilter>, Status> {
        let log = logger()?;
        let filter = &request.get_ref().filter;
        audit::detail(format_args!("log filter {filter:?}"));
        log.set_filter(filter).map_err(Status::invalid_argument)?;
        Ok(Response::new(LogFilter { filter: log.filter() }))
    }
}

/// Returns the options as JSON. None is a secret: keys and credentials are in files or in the environment,
/// which this function does not read.
fn describe(options: &NodeOptions) -> serde_json::Value {
    let controllers: Vec<String> =
        options.controllers.iter().map(|(node, address)| format!("{node}={address}")).collect();
    json!({
        "node": options.node.get(),
        "cluster": options.cluster.to_string(),
        "dir": options.dir.to_string_lossy(),
        "listen": options.listen,
        "advertise": options.advertise,
        "peer_listen": options.peer_listen_address(),
        "peer_advertise": options.peer_advertise,
        "http": options.http,
        "redis": options.redis,
        "redis_advertise": options.redis_advertise,
        "etcd": options.etcd,
        "etcd_advertise": options.etcd_advertise,
        "controllers": controllers,
        "zone": options.zone,
        "secure": options.enforce_access,
        "log_filter": logging::logger().map(|log| log.filter()),
        // A path that is not UTF-8 cannot be serialized.
        "settings": serde_json::to_value(&options.settings).unwrap_or_else(|error| error.to_string().into()),
    })
}
