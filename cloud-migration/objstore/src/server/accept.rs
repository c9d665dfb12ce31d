//! Answering anybody, without letting anybody take all connections. `axum::serve` has no limits: it waits for ever.
//!
//! * A connection may stay as long as it speaks: the head of its next request must come in time.
//! * When there is no room for a newcomer, all others leave: within a moment, or, if they have asked, after the answer.
//!   Clients connect again by themselves, and a crowd that asks nothing keeps nobody out.
//! * When the server stops, all leave in the same way.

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

/// The most connections at a time: a quarter of the files that a process may usually have open.
const CONNECTIONS_MAX: usize = 256;
/// How long a connection may take until the head of its next request is here.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection that is to leave goes on, as the newest has hardly had the time to ask. Then it has as long to end,
const CLOSE_GRACE: Duration = Duration::from_millis(100);
/// or so long, if a whole request waits for its answer.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves until cancelled, and then until all have left.
pub async fn serve(mut socket: TcpListener, router: Router, stop: &CancellationToken) {
    let (mut connections, mut close) = (JoinSet::new(), stop.child_token());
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

/// Answers a request, which counts as asked once all of it is here.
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
