//! The accept loop. It adds the connection limit and timeouts that `axum::serve` lacks.
//!
//! * A connection is closed if the headers of its next request do not arrive within [`HEADER_READ_TIMEOUT`].
//! * When a new connection would exceed [`CONNECTIONS_MAX`], all existing connections are shut down
//!   gracefully: idle ones almost immediately, busy ones after their response. Clients reconnect
//!   automatically, so a flood of idle connections cannot lock them out.
//! * Server shutdown closes connections in the same way.
//!
//! The server of a node's HTTP port cannot replace this one. It has no graceful shutdown, and it takes its
//! memory limits from the node's quota.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use futures::FutureExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::REQUEST_BYTES_MAX;

/// The connection limit: a quarter of the usual file descriptor limit of 1024.
const CONNECTIONS_MAX: usize = 256;
/// The time within which the headers of a connection's next request must arrive.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a connection's graceful shutdown starts, so that a just-accepted connection can still
/// send its request. A connection without a request in flight then has the same time again to close.
const CLOSE_GRACE: Duration = Duration::from_millis(100);
/// The time that a closing connection has to finish a request in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves `router` until `stop` is cancelled, then waits for all connections to close.
pub async fn serve(mut socket: TcpListener, router: Router, stop: &CancellationToken) {
    let mut connections = JoinSet::new();
    let mut close = stop.child_token();
    while let Some((stream, _)) = stop.run_until_cancelled(Listener::accept(&mut socket)).await {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            close.cancel();
            close = stop.child_token();
            connections.join_next().await;
        }
        connections.spawn(serve_connection(stream, router.clone(), close.clone()));
    }
    drop(socket);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(stream: TcpStream, router: Router, close: CancellationToken) {
    let in_flight = TaskTracker::new();
    let tracker = in_flight.clone();
    let service = service_fn(move |request| handle_request(router.clone(), request, tracker.clone()));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    tokio::select! {
        _ = connection.as_mut() => return,
        () = close.cancelled().then(|()| sleep(CLOSE_GRACE)) => connection.as_mut().graceful_shutdown(),
    }
    let grace = if in_flight.is_empty() { CLOSE_GRACE } else { DRAIN_TIMEOUT };
    drop(timeout(grace, connection).await);
}

/// Handles one request. It counts as in flight only once its whole body has arrived, so a client that stalls
/// in the middle of a body cannot delay shutdown.
async fn handle_request(
    router: Router,
    request: Request<Incoming>,
    in_flight: TaskTracker,
) -> Result<Response, Infallible> {
    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(Body::new(body), REQUEST_BYTES_MAX).await else {
        return Ok(StatusCode::PAYLOAD_TOO_LARGE.into_response());
    };
    let _in_flight = in_flight.token();
    router.oneshot(Request::from_parts(head, Body::from(body))).await
}
