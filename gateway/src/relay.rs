//! Relays a gRPC call to another node, for a client or a node that cannot reach that node's address.
//!
//! The call names its target in [`RELAY_TO_METADATA`]. The relay passes its frames to the target's peer port
//! and back, without decoding or retrying anything.
//!
//! * The target must be in the registry, so a caller cannot make a node connect to anything else.
//! * The second hop is always direct, so a call takes at most one extra hop.
//! * The call is made on behalf of the caller. The target authorises it as if it had come directly.
//! * One port's calls to a target share a connection, which carries no others. Responses are read
//!   ahead into the memory quota of the caller's connection, and a caller that stops reading loses its call,
//!   so that it cannot keep the flow control window that the others need.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_env::connections::{ADDRESS_METADATA, NODE_METADATA, misdirected};
use flotilla_env::keepalive::ProgressReporter;
use flotilla_env::net::{
    ConnectionClass, Network, ResponseFuture, Routes, connect_failure, is_connection_refused, respond,
};
use flotilla_proto::ctrl_v1::{NodeRecord, Registry};
use flotilla_proto::identity::{BOOTSTRAP_METADATA, format_bootstrap_id, other_bootstrap_status};
use flotilla_proto::relay::{
    BROKEN, REFUSED_METADATA, RELAY_METADATA, RELAY_TO_METADATA, RELAYED, UNREACHABLE,
};
use flotilla_resources::resource::{Exhausted, Resource};
use flotilla_server::Port;
use flotilla_server::auth::Caller;
use flotilla_server::quota::{ClientQuota, RELAYED_CALLS_MAX};
use flotilla_types::NodeId;
use flotilla_types::shares::ResourceKind;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use crate::recipients::Recipients;

type Request = http::Request<Body>;
type Response = http::Response<Body>;

/// The maximum number of frames of one response that are read ahead.
const FRAMES_MAX: usize = 64;
/// How long a caller may read nothing while [`FRAMES_MAX`] frames wait for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the progress of a slow second hop is passed on to the caller.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How long calls may continue once the node is shutting down. Streams would otherwise never end.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(200);

/// What a node needs in order to relay calls.
pub struct Relay {
    /// The id of this node.
    pub node: NodeId,
    /// The node's environment, whose network calls peer ports as this node, and never through a relay.
    pub env: Environment,
    /// Returns the newest registry that the node knows.
    pub registry: Arc<dyn Fn() -> Arc<Registry> + Send + Sync>,
    /// Cancelled when the node shuts down.
    pub stop: CancellationToken,
}

/// The relay on one port.
pub struct PortRelay {
    relay: Relay,
    port: Port,
    /// The calls of the peer port, which those of clients must not crowd out.
    peer_calls: Resource,
    recipients: Recipients,
}

impl Relay {
    /// Sends `request` to the peer port of `target`.
    async fn forward(&self, target: &NodeRecord, state: &PortRelay, request: Request) -> Response {
        let own = self.node;
        let node = target.node;
        let (mut head, body) = request.into_parts();
        let extensions = std::mem::take(&mut head.extensions);
        let quota = match ClientQuota::from_extensions(&extensions) {
            Ok(quota) => quota,
            Err(status) => return status.into_http(),
        };
        let caller = match Caller::from_extensions(&extensions) {
            Ok(caller) => caller,
            Err(denial) => return denial.into_http(),
        };
        let calls = match state.port {
            Port::Peer => &state.peer_calls,
            _ => quota.resource(ResourceKind::RelayedCalls),
        };
        let permit = match calls.try_acquire(caller.account(), 1) {
            Ok(permit) => permit,
            Err(refusal @ Exhausted::Share(..)) => return failure(UNREACHABLE, refusal.to_string()),
            Err(_) => {
                let message = format!("node {own} is relaying its maximum of {RELAYED_CALLS_MAX} calls");
                return failure(UNREACHABLE, message);
            }
        };
        match state.port {
            Port::Peer if caller.is_node() => caller.delegate_as_node(&mut head.headers),
            _ => caller.delegate(&mut head.headers),
        }
        let unreachable =
            |cause| failure(UNREACHABLE, format!("node {own} cannot reach node {node}: {cause}"));
        let class =
            if state.port == Port::Peer { ConnectionClass::NodeRelay } else { ConnectionClass::Relay };
        let service = match self.env.network.connect(&target.peer_address, class) {
            Ok(service) => service,
            Err(error) => return unreachable(error.to_string()),
        };
        // The request ends with the response, or a caller could go on sending without ever reading.
        let (is_open, ended) = oneshot::channel::<()>();
        let frames = BodyStream::new(body).try_filter(|frame| std::future::ready(!is_empty(frame)));
        let body = Body::new(StreamBody::new(frames.take_until(ended)));
        let stop = self.stop.clone();
        let reporter = extensions.get::<Arc<ProgressReporter>>().cloned();
        let progress =
            pass_on_progress(self.env.network.clone(), target.peer_address.clone(), class, reporter);
        let mut stopping = Box::pin(async move {
            stop.run_until_cancelled(progress).await;
            sleep(SHUTDOWN_GRACE).await;
            format!("node {own}, which relays the call, is shutting down")
        });
        let response = tokio::select! {
            biased;
            response = service.oneshot(http::Request::from_parts(head, body)) => response,
            message = &mut stopping => return failure(BROKEN, message),
        };
        state.recipients.record(node, &response);
        let (head, body) = match response
            .map_err(|error| (connect_failure(&error), is_connection_refused(&error)))
        {
            Ok(response) => response.into_parts(),
            Err((Some(cause), true)) => return marked_as_refused(unreachable(cause)),
            Err((Some(cause), false)) => return unreachable(cause),
            Err((None, _)) => return failure(BROKEN, format!("node {own} got no response from node {node}")),
        };
        // A response that is only a status must remain one frame.
        if head.headers.contains_key("grpc-status") {
            return marked(RELAYED, Response::from_parts(head, Body::empty()));
        }
        let (sender, mut frames) = mpsc::channel(FRAMES_MAX);
        let reading = self.env.spawner.run(async move {
            let _held = (permit, is_open);
            tokio::select! {
                biased;
                message = stopping => Err(message),
                result = read_ahead(body, &quota, &sender) => {
                    result.map_err(|reason| format!("node {own} stopped relaying to node {node}: {reason}"))
                }
            }
        });
        let error = stream::once(reading).filter_map(|result| {
            let result = result.unwrap_or_else(|| Err("the relaying node has stopped".to_owned()));
            std::future::ready(result.err().map(error_trailers))
        });
        let frames = stream::poll_fn(move |cx| frames.poll_recv(cx)).map(Ok).chain(error);
        marked(RELAYED, Response::from_parts(head, Body::new(StreamBody::new(frames))))
    }
}

impl PortRelay {
    /// Creates the relay of `port`.
    pub fn new(relay: Relay, port: Port) -> Arc<Self> {
        let peer_calls = Resource::counted_as(ResourceKind::RelayedCalls, RELAYED_CALLS_MAX);
        Arc::new(Self { relay, port, peer_calls, recipients: Recipients::default() })
    }

    /// Relays `request` if it asks for another node, and otherwise passes it to `services`. It must have
    /// passed access control, which supplies the [`Caller`].
    pub fn serve(self: &Arc<Self>, mut request: Request, services: &Routes) -> ResponseFuture {
        let Some(address) = request.headers_mut().remove(RELAY_TO_METADATA) else {
            return services.serve(request);
        };
        // A health check needs no credentials, so anyone could use up the relay with it.
        if !request.uri().path().starts_with("/flotilla.") {
            return respond(Status::unimplemented("only Flotilla's own services can be relayed").into_http());
        }
        // Any node serves these. At the target, they would take the quota that all relayed users share.
        let is_for_gateway = request.uri().path().starts_with("/flotilla.v1.Kv/");
        let headers = request.headers_mut();
        // These describe the first hop.
        headers.remove(ADDRESS_METADATA);
        headers.remove(NODE_METADATA);
        let relay = &self.relay;
        let registry = (relay.registry)();
        let is_holder = |record: &&NodeRecord| match self.port {
            Port::Peer => address == record.peer_address,
            _ => address == record.address,
        };
        let holders: Vec<&NodeRecord> = registry.nodes.iter().filter(is_holder).collect();
        if holders.iter().any(|record| is_for_gateway || record.node == relay.node.get()) {
            return Box::pin(services.serve(request).map_ok(|response| marked(RELAYED, response)));
        }
        let Some(target) = self.recipients.choose(&holders, headers).cloned() else {
            let message = format!("node {} knows no node that advertises this address", relay.node);
            return respond(failure(UNREACHABLE, message));
        };
        // The second hop carries this node's bootstrap id, so the target cannot check the caller's.
        if headers.get(BOOTSTRAP_METADATA).is_some_and(|id| *id != format_bootstrap_id(registry.bootstrap)) {
            return respond(misdirected(other_bootstrap_status(registry.bootstrap)).into_http());
        }
        let state = self.clone();
        Box::pin(async move { Ok(state.relay.forward(&target, &state, request).await) })
    }
}

/// Reports the progress of slow transfers between this node and `target` to the caller, whose timeouts would
/// otherwise expire. It never returns. Only a TCP connection has a `reporter`.
async fn pass_on_progress(
    network: Arc<dyn Network>,
    target: String,
    class: ConnectionClass,
    reporter: Option<Arc<ProgressReporter>>,
) {
    let Some(reporter) = reporter else { return std::future::pending().await };
    loop {
        let since = tokio::time::Instant::now();
        sleep(PROGRESS_INTERVAL).await;
        if network.last_progress(&target, class) >= Some(since) {
            reporter.report();
        }
    }
}

/// Moves the frames of a response into `frames`, and counts them against `quota`.
async fn read_ahead(
    mut body: Body,
    quota: &ClientQuota,
    frames: &mpsc::Sender<Frame<Bytes>>,
) -> Result<(), &'static str> {
    const STALLED: &str = "the client does not read its replies";
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| "the connection broke")?;
        if is_empty(&frame) {
            continue;
        }
        if !quota.wait_for_memory(frame.data_ref().map_or(0, Bytes::len)).await {
            return Err(STALLED);
        }
        let sending = frames.send(frame.map_data(|data| quota.track(data)));
        timeout(STALL_TIMEOUT, sending).await.ok().and_then(Result::ok).ok_or(STALLED)?;
    }
    Ok(())
}

/// Returns whether `frame` is an empty DATA frame, with which most requests end. Passed on, it would no
/// longer be the last of its stream, and the h2 library closes a connection after 100 of those.
fn is_empty(frame: &Frame<Bytes>) -> bool {
    frame.data_ref().is_some_and(Bytes::is_empty)
}

fn error_trailers(message: String) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    Status::unavailable(message).add_header(&mut trailers).map(|()| Frame::trailers(trailers))
}

fn failure(outcome: &'static str, message: String) -> Response {
    marked(outcome, Status::unavailable(message).into_http())
}

fn marked(outcome: &'static str, mut response: Response) -> Response {
    response.headers_mut().insert(RELAY_METADATA, HeaderValue::from_static(outcome));
    response
}

fn marked_as_refused(mut response: Response) -> Response {
    response.headers_mut().insert(REFUSED_METADATA, HeaderValue::from_static("1"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn caller_that_stops_reading_loses_its_call_and_holds_bounded_memory() {
        for (frame_bytes, frames_held) in [(100, FRAMES_MAX), (1 << 20, 32)] {
            let data = Bytes::from(vec![0; frame_bytes]);
            let body = || {
                let frames = stream::repeat(data.clone()).take(200);
                Body::new(StreamBody::new(frames.map(|data| Ok::<_, Status>(Frame::data(data)))))
            };
            let (sender, frames) = mpsc::channel(FRAMES_MAX);
            assert!(read_ahead(body(), &ClientQuota::standalone(), &sender).await.is_err());
            assert_eq!(frames.len(), frames_held);

            let (sender, mut frames) = mpsc::channel(FRAMES_MAX);
            tokio::spawn(async move {
                while frames.recv().await.is_some() {
                    sleep(Duration::from_millis(100)).await;
                }
            });
            let slow_reader = read_ahead(body(), &ClientQuota::standalone(), &sender).await;
            assert_eq!(slow_reader, Ok(()));
        }
    }
}
