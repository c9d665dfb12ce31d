//! Carrying out one call: attempts, one after the other, until one decides it or time is up.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

use crate::context::ClientContext;
use crate::decision::RetryDecision;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::retry::{CallOptions, RetryState, Target};

/// One question to the cluster, asked as often as it takes. Every attempt sends the same, but for what its target says.
pub(crate) trait Request: Sync {
    /// What it is answered with.
    type Response: Send;

    /// For error messages: `put "key"`.
    fn describe(&self) -> String;

    /// Asks one target.
    fn attempt(
        &self,
        context: &ClientContext,
        target: &Target,
    ) -> impl Future<Output = RetryDecision<Self::Response>> + Send;
}

/// Asks until there is an answer, or gives up at the deadline.
pub(crate) async fn call_with_retry<E: Request>(
    context: &ClientContext,
    request: &E,
    options: CallOptions,
) -> Result<E::Response, ClientError> {
    let mut retry = RetryState::new(context, options);
    while let Some(target) = retry.next_target().await {
        let decision = request.attempt(context, &target).await;
        if let Some(result) = retry.on_decision(&target, decision, &|| request.describe()) {
            return result;
        }
    }
    Err(retry.into_error(request.describe()))
}

/// Waits for what is nearly always there at once, and then takes no timer. None: it was not there by `deadline`.
pub(crate) async fn wait_until<T>(deadline: Instant, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    match future.as_mut().now_or_never() {
        None => timeout_at(deadline, future).await.ok(),
        done => done,
    }
}

/// Waits for a unary call, no longer than the target is given.
pub(crate) async fn rpc<T>(
    target: &Target,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, EndpointError> {
    match timeout_at(target.deadline, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(EndpointError::from_status(&target.address, &status)),
        Err(_) => Err(EndpointError::sent(&target.address, EndpointErrorKind::TimedOut, "no answer in time")),
    }
}

impl Target {
    /// How much time there is.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// How long the server may work on what is sent `now`, in milliseconds: a little less than there is, so that its own word
    /// on what became of the request arrives in time.
    pub fn server_timeout_ms(&self, now: Instant) -> u32 {
        let remaining = self.deadline.saturating_duration_since(now);
        u32::try_from((remaining * 9 / 10).as_millis()).unwrap_or(u32::MAX).max(1)
    }
}
