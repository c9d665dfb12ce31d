//! The retry loop: sends a request to one node after another until it succeeds, is refused or times out.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::progress::Deadline;
use futures::FutureExt;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

use crate::attempt::AttemptOutcome;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::retry::{AttemptTarget, CallOptions, RetryState};

/// A request that can be retried. Every attempt sends the same message, except for the fields taken from its
/// [`AttemptTarget`].
pub(crate) trait RetryableRequest: Sync {
    /// The response of a successful attempt.
    type Response: Send;

    /// Describes the request for error messages, for example `put "key"`.
    fn describe(&self) -> String;

    /// Returns the extra time that each attempt gets for slow work, such as replicating a large request.
    fn extra_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the key that routes the request, if it names no shard and so can be sent to the cluster's
    /// successor as it is. Any other request then fails with [`ClientError::Replaced`].
    fn key(&self) -> Option<&[u8]> {
        None
    }

    /// Sends the request to `target` once and classifies the result.
    fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> impl Future<Output = AttemptOutcome<Self::Response>> + Send;
}

/// Retries `request` until it succeeds, is refused or reaches the deadline in `options`.
pub(crate) async fn call_with_retry<E: RetryableRequest>(
    context: &ClientContext,
    request: &E,
    options: CallOptions,
) -> Result<E::Response, ClientError> {
    let mut retry = RetryState::new(context, options);
    // The caller may have computed the shard before the client followed a cutover.
    if context.cutovers > 0
        && let Some(key) = request.key()
    {
        retry.route_by(key);
    }
    while let Some(mut target) = retry.next_target().await {
        if let Some(successor) = retry.successor() {
            let Some(key) = request.key() else {
                return Err(retry.replaced_error(request.describe()).unwrap_or(ClientError::Stopped));
            };
            retry.move_to(successor, key);
            continue;
        }
        target.deadline = target.limit.min(target.deadline + request.extra_time());
        let outcome = request.attempt(retry.context(), &target).await;
        if let Some(result) = retry.on_outcome(&target, outcome, &|| request.describe()) {
            return result;
        }
        retry.exclude_transfer_time(&target, request.extra_time());
    }
    Err(retry.into_error(request.describe()))
}

/// Like `timeout_at`, but avoids registering a timer if `future` is ready immediately, which is the common
/// case. Returns `None` on timeout.
pub(crate) async fn wait_until<T>(deadline: Instant, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    match future.as_mut().now_or_never() {
        None => timeout_at(deadline, future).await.ok(),
        done => done,
    }
}

/// Awaits a unary RPC until the target's deadline.
pub(crate) async fn rpc<T>(
    target: &AttemptTarget,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, EndpointError> {
    rpc_result(target, timeout_at(target.deadline, call).await.ok())
}

/// Like [`rpc`], but progress postpones the deadline. The request must have no gRPC timeout.
pub(crate) async fn large_rpc<T>(
    context: &ClientContext,
    target: &AttemptTarget,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, EndpointError> {
    let last_progress = || context.connections.last_progress(&target.address);
    let call = pin!(call);
    rpc_result(target, target.deadline_from(Instant::now()).run(last_progress, call).await)
}

fn rpc_result<T>(
    target: &AttemptTarget,
    result: Option<Result<Response<T>, Status>>,
) -> Result<T, EndpointError> {
    match result {
        Some(Ok(response)) => Ok(response.into_inner()),
        Some(Err(status)) => Err(EndpointError::from_status(&target.address, &status)),
        None => Err(EndpointError::sent(&target.address, EndpointErrorKind::TimedOut, "request timed out")),
    }
}

impl AttemptTarget {
    /// Returns the target of a single RPC with a fixed deadline.
    pub(crate) fn new(gid: u64, address: Arc<str>, deadline: Instant) -> Self {
        Self { gid, address, deadline, limit: deadline, maybe_duplicate: false, poll_time: Duration::ZERO }
    }

    /// Returns the deadline of a request that is sent at `start`.
    pub(crate) fn deadline_from(&self, start: Instant) -> Deadline {
        Deadline { start, at: self.deadline, limit: self.limit }
    }

    /// Returns the time left until the attempt's deadline.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the server-side timeout for a request sent at `now`. It is 90% of the remaining time, so that
    /// the server's own reply, which may say that nothing was applied, arrives before the client times out.
    pub fn server_timeout_ms(&self, now: Instant) -> u32 {
        let remaining = self.deadline.saturating_duration_since(now);
        u32::try_from((remaining * 9 / 10).as_millis()).unwrap_or(u32::MAX).max(1)
    }
}
