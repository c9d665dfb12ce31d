//! The direct call from a node's client to that node, which needs no stream, no task and no encoding.
//!
//! The command runs in its caller's task. Dropping the call is like ending a stream: a write is then either
//! never proposed or applied whole, and a transaction's coordinator goes on in its own task.

use flotilla_proto::kv_v1::{CommandRequest, Reply};
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::context::ClientContext;
use crate::endpoint_error::EndpointError;
use crate::failover::{SILENCE_THRESHOLD, wait_until_superseded};
use crate::retry::AttemptTarget;

/// The node in whose process a [`Client::embedded`](crate::Client::embedded) runs.
pub trait LocalNode: Send + Sync + 'static {
    /// Returns the client address that the node advertises.
    fn address(&self) -> &str;

    /// Returns whether the node has a replica of group `gid` that keeps up with a live leader.
    fn has_current_replica(&self, gid: u64) -> bool;

    /// Executes a command as a `CommandStream` does, and replies within the command's timeout.
    fn execute(&self, request: CommandRequest) -> BoxFuture<'_, Reply>;
}

/// Executes a command on `node`. Fails only if it is slow and another replica has become the leader.
pub(crate) async fn call(
    node: &dyn LocalNode,
    context: &ClientContext,
    target: &AttemptTarget,
    command: impl FnOnce(Instant) -> CommandRequest,
) -> Result<Reply, EndpointError> {
    let started = Instant::now();
    let mut reply = node.execute(command(started));
    if let Ok(reply) = timeout_at(started + SILENCE_THRESHOLD, &mut reply).await {
        return Ok(reply);
    }
    tokio::select! {
        biased;
        reply = reply => Ok(reply),
        failure = Box::pin(wait_until_superseded(context, target, started)) => Err(failure),
    }
}
