//! The background task that keeps the cached config and registry current.
//!
//! One controller replica pushes updates over a `WatchConfig` stream. The task also queries the controller
//! whenever a call signals that the cache may be stale. When the stream ends, the task queries once and then
//! opens a stream to the next controller address.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{QueryResponse, Registry, WatchConfigRequest, WatchConfigResponse};
use flotilla_proto::kv_v1::Consistency;
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};

use crate::BACKOFF;
use crate::context::ClientContext;
use crate::controller;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::topology::TopologyView;

/// The timeout for opening a `WatchConfig` stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of one topology query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between queries while a stream is open, however often calls request a refresh.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The delay before reopening the stream, in addition to the backoff.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Keeps the topology cache current until the last clone of the client is dropped.
pub(crate) async fn run(context: ClientContext) {
    let mut backoff = BACKOFF;
    // Start at a random address to spread clients over the controller replicas.
    let first = usize::try_from(context.env.random.below(64)).unwrap_or(0);
    for round in first.. {
        let candidates = context.topology.candidates(0);
        let address = candidates[round % candidates.len()].clone();
        let started = Instant::now();
        if let Err(failure) = read_stream(&context, &address).await {
            tracing::debug!(%failure, "WatchConfig stream failed; reconnecting");
        }
        if started.elapsed() > OPEN_TIMEOUT {
            backoff = BACKOFF;
        }
        refresh(&context).await;
        let delay = RECONNECT_DELAY + backoff.next_delay(&*context.env.random);
        // A refresh request ends the delay early.
        let _ = timeout(delay, context.topology.refresh_needed.notified()).await;
    }
}

/// Opens a stream to `address` and applies its updates until it ends. Serves refresh requests meanwhile.
async fn read_stream(context: &ClientContext, address: &str) -> Result<(), EndpointError> {
    let view = context.topology.view();
    let mut stream = open(context, address, &view).await?;
    let mut base = view.registry;
    let broken = |status: Status| EndpointError::from_status(address, &status);
    let pushed = async {
        while let Some(message) = stream.message().await.map_err(broken)? {
            apply_update(context, message, &mut base, address)?;
        }
        Ok(())
    };
    // Refresh concurrently, so that a query to an unresponsive replica does not delay pushed updates.
    let refresh_loop = async {
        loop {
            context.topology.refresh_needed.notified().await;
            refresh(context).await;
            tokio::time::sleep(REFRESH_INTERVAL_MIN).await;
        }
    };
    tokio::select! {
        biased;
        result = pushed => result,
        never = refresh_loop => never,
        _ = context.env.network.path_changed(address) => Ok(()),
    }
}

async fn open(
    context: &ClientContext,
    address: &str,
    view: &TopologyView,
) -> Result<Streaming<WatchConfigResponse>, EndpointError> {
    let request =
        WatchConfigRequest { config: view.config.num, revision: view.registry.revision, deltas: true };
    let mut client = context.connections.ctrl(address)?;
    let opening = client.watch_config(context.connections.streaming_request(request));
    match timeout(OPEN_TIMEOUT, opening).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(EndpointError::from_status(address, &status)),
        Err(_) => Err(EndpointError::sent(address, EndpointErrorKind::TimedOut, "request timed out")),
    }
}

/// Applies an update to the cache. `base` is the stream's previous registry, to which a delta refers. The
/// cache may have a newer one from a query.
fn apply_update(
    context: &ClientContext,
    message: WatchConfigResponse,
    base: &mut Arc<Registry>,
    address: &str,
) -> Result<(), EndpointError> {
    let WatchConfigResponse { config, mut registry, registry_delta } = message;
    if let Some(delta) = registry_delta {
        let detail = "it sent changes to a registry that this client does not have";
        let mismatch = || EndpointError::unsent(address, EndpointErrorKind::WrongCluster, detail);
        registry = Some(delta.apply_to(base).ok_or_else(mismatch)?);
    }
    if let Some(registry) = &registry {
        *base = Arc::new(registry.clone());
    }
    let response = QueryResponse { config, registry, ..QueryResponse::default() };
    context
        .update_topology(&response)
        .map_err(|detail| EndpointError::unsent(address, EndpointErrorKind::WrongCluster, detail))
}

/// Queries the controller's leader, and falls back to any replica if that fails.
async fn refresh(context: &ClientContext) {
    let latest =
        controller::refresh_topology(context, Consistency::Linearizable, Instant::now() + QUERY_TIMEOUT)
            .await;
    if latest.is_err() {
        // A failure is ignored, because the next refresh tries again.
        drop(controller::refresh_topology(context, Consistency::Stale, Instant::now() + QUERY_TIMEOUT).await);
    }
}
