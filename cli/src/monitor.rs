//! Calls the `MonitorService` of single nodes, which needs no quorum.

use std::error::Error;

use flotilla_admin::FailedCall;
use flotilla_admin::health::ProbedNode;
use flotilla_client::rpc::RpcClient;
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::rpc::Unary;
use flotilla_types::ClusterId;

use crate::{GlobalArgs, duration};

/// The number of nodes that are called at a time.
pub const CALLS_MAX: usize = 16;

/// Sends one RPC to `node`, unless the probe has found it unreachable. The error says why there is no
/// response.
pub async fn call<M: Unary>(
    global: &GlobalArgs,
    environment: &Environment,
    cluster: Option<ClusterId>,
    node: &ProbedNode,
    request: M,
) -> Result<M::Response, FailedCall> {
    node.status.as_ref().map_err(|reason| FailedCall::unreachable(format!("it is unreachable: {reason}")))?;
    let client = RpcClient::connect(environment, &node.address, ConnectionClass::Client, cluster);
    let client = client.map_err(|status| FailedCall::unreachable(status.message()))?;
    match tokio::time::timeout(global.timeout, client.call(request)).await {
        Ok(Ok(response)) => Ok(response),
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
