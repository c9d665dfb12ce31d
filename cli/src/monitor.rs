//! Calls the `MonitorService` of single nodes, which needs no quorum.

use std::error::Error;

use flotilla_admin::FailedCall;
use flotilla_admin::health::ProbedNode;
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::monitor_v1::monitor_service_client::MonitorServiceClient;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tonic::{Code, Response, Status};

use crate::{GlobalArgs, duration};

/// The number of nodes that are called at a time.
pub const CALLS_MAX: usize = 16;

/// A client of one node.
pub type MonitorGrpc = MonitorServiceClient<GrpcService>;

/// Sends one RPC to `node`, unless the probe has found it unreachable. The error says why there is no
/// response.
pub async fn call<T>(
    global: &GlobalArgs,
    environment: &Environment,
    node: &ProbedNode,
    rpc: impl AsyncFnOnce(MonitorGrpc) -> Result<Response<T>, Status>,
) -> Result<T, FailedCall> {
    node.status.as_ref().map_err(|reason| FailedCall::unreachable(format!("it is unreachable: {reason}")))?;
    let service = environment.network.connect(&node.address, ConnectionClass::Client);
    let grpc =
        MonitorServiceClient::new(service.map_err(|error| FailedCall::unreachable(error.to_string()))?);
    match tokio::time::timeout(global.timeout, rpc(grpc.max_decoding_message_size(MESSAGE_BYTES_MAX))).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            Err(FailedCall::new(&status, "it runs an older version of Flotilla; upgrade it"))
        }
        Ok(Err(status)) => {
            let root_cause = std::iter::successors(status.source(), |&cause| cause.source()).last();
            let message = root_cause.map_or_else(|| status.message().to_owned(), ToString::to_string);
            Err(FailedCall::new(&status, message))
        }
        Err(_) => {
            Err(FailedCall::unreachable(format!("no response within {}", duration::format(global.timeout))))
        }
    }
}
