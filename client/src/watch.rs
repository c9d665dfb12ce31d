//! Keeping the configuration and directory fresh.
//!
//! Some controller pushes them over a `WatchConfig` stream. When a call meets somebody who knows of a newer configuration, the
//! task asks at once; when the stream ends, it asks, and opens another one at the next controller.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{QueryResponse, WatchConfigRequest, WatchConfigResponse};
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};

use crate::BACKOFF;
use crate::context::ClientContext;
use crate::controller;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};

/// How long opening a stream may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one question may take.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Calls may cry for news as often as they like; this is the least time between two questions.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Between two streams, and so between two questions while no stream comes about.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Runs until the client is dropped.
pub(crate) async fn watch_topology(context: ClientContext) {
    let mut backoff = BACKOFF;
    // Many clients spread over the controllers.
    let first = usize::try_from(context.env.random.below(64)).unwrap_or(0);
    for turn in first.. {
        let candidates = context.topology.candidates(0);
        let address = candidates[turn % candidates.len()].clone();
        let started = Instant::now();
        if let Err(failure) = read_stream(&context, &address).await {
            tracing::debug!(%failure, "configuration stream ended");
        }
        if started.elapsed() > OPEN_TIMEOUT {
            backoff = BACKOFF;
        }
        refresh(&context).await;
        let delay = RECONNECT_DELAY + backoff.next_delay(&*context.env.random);
        // A cry for news ends the wait.
        let _ = timeout(delay, context.topology.refresh_needed.notified()).await;
    }
}

/// Reads one stream to its end.
async fn read_stream(context: &ClientContext, address: &str) -> Result<(), EndpointError> {
    let mut stream = open(context, address).await?;
    let broken = |status: Status| EndpointError::from_status(address, &status);
    let pushed = async {
        while let Some(message) = stream.message().await.map_err(broken)? {
            apply_update(context, message, address)?;
        }
        Ok(())
    };
    // Beside it: a controller that does not answer must not hold up what another one pushes.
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
    }
}

async fn open(
    context: &ClientContext,
    address: &str,
) -> Result<Streaming<WatchConfigResponse>, EndpointError> {
    let view = context.topology.view();
    let request = WatchConfigRequest { config: view.config.num, revision: view.registry.revision };
    let mut client = context.connections.ctrl(address)?;
    let opening = client.watch_config(context.connections.streaming_request(request));
    match timeout(OPEN_TIMEOUT, opening).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(EndpointError::from_status(address, &status)),
        Err(_) => Err(EndpointError::sent(address, EndpointErrorKind::TimedOut, "no answer in time")),
    }
}

fn apply_update(
    context: &ClientContext,
    message: WatchConfigResponse,
    address: &str,
) -> Result<(), EndpointError> {
    let WatchConfigResponse { config, registry } = message;
    let response = QueryResponse { config, registry, ..QueryResponse::default() };
    context
        .update_topology(&response)
        .map_err(|detail| EndpointError::unsent(address, EndpointErrorKind::WrongCluster, detail))
}

/// Asks the leader; while there is none, anybody.
async fn refresh(context: &ClientContext) {
    let latest = controller::refresh_topology(context, false, Instant::now() + QUERY_TIMEOUT).await;
    if latest.is_err() {
        // Then the next round tries again.
        drop(controller::refresh_topology(context, true, Instant::now() + QUERY_TIMEOUT).await);
    }
}
