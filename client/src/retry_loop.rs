//! The retry loop: sends a request to one node after another until it succeeds, is refused or times out.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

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
    while let Some(target) = retry.next_target().await {
        let outcome = request.attempt(context, &target).await;
        if let Some(result) = retry.on_outcome(&target, outcome, &|| request.describe()) {
            return result;
        }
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
    match timeout_at(target.deadline, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(EndpointError::from_status(&target.address, &status)),
        Err(_) => Err(EndpointError::sent(&target.address, EndpointErrorKind::TimedOut, "request timed out")),
    }
}

impl AttemptTarget {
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
