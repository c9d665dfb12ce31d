//! Frame-by-frame delivery of streaming calls, in both directions.

use std::sync::Arc;

use flotilla_env::net::CallError;
use flotilla_env::pausable_process::Process;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::call::{Connection, Direction, reset_error};
use super::receive::{FrameReceiver, InFlightFrame};
use super::state::Server;

/// The frames in flight in one direction. The bound stands in for HTTP/2 flow control.
const IN_FLIGHT_FRAMES_MAX: usize = 32;

/// Opens a streaming call and returns the response once its headers arrive.
pub(super) async fn stream(
    conn: Arc<Connection>,
    server: Server,
    request: Request<Body>,
) -> Result<Response<Body>, CallError> {
    // Reset the call if this future, or later the response body, is dropped.
    let guard = conn.broken.clone().drop_guard();
    let sent_ns = conn.net.trace.now_ns();
    sleep(conn.latency(Direction::ToServer)).await;
    conn.wait_deliverable(Direction::ToServer).await?;
    conn.record_arrival(Direction::ToServer, sent_ns, b"open");
    let (parts, body) = request.into_parts();
    let request = Request::from_parts(parts, spawn_pump(&conn, body, Direction::ToServer).into_body());
    let (response_tx, response_rx) = oneshot::channel();
    server.process.spawn(serve_stream(conn.clone(), server, request, response_tx));
    let response_rx = tokio::select! {
        biased;
        () = conn.broken.cancelled() => return Err(reset_error()),
        response_rx = response_rx => response_rx,
    };
    let Ok(response) = response_rx else {
        conn.broken.cancelled().await;
        return Err(reset_error());
    };
    sleep(conn.latency(Direction::ToClient)).await;
    conn.wait_deliverable(Direction::ToClient).await?;
    let (parts, mut receiver) = response;
    receiver.guard = Some(guard);
    Ok(Response::from_parts(parts, receiver.into_body()))
}

type ResponseHead = (http::response::Parts, FrameReceiver);

/// Runs the server's handler and sends its response, until the server crashes or the call is reset.
async fn serve_stream(
    conn: Arc<Connection>,
    server: Server,
    request: Request<Body>,
    response_tx: oneshot::Sender<ResponseHead>,
) {
    let Server { routes, alive, .. } = server;
    let serving = async {
        let Ok(response) = routes.oneshot(request).await;
        let (parts, body) = response.into_parts();
        let (sender, frames) = mpsc::channel(IN_FLIGHT_FRAMES_MAX);
        let receiver =
            FrameReceiver { conn: conn.clone(), frames, direction: Direction::ToClient, guard: None };
        if response_tx.send((parts, receiver)).is_ok() {
            pump(&conn, body, &sender, Direction::ToClient).await;
        }
    };
    tokio::select! {
        biased;
        () = alive.cancelled() => {}
        () = conn.broken.cancelled() => {}
        () = serving => {}
    }
}

/// Spawns a task that sends `body`, and returns the receiving end.
fn spawn_pump(conn: &Arc<Connection>, body: Body, direction: Direction) -> FrameReceiver {
    let (sender, frames) = mpsc::channel(IN_FLIGHT_FRAMES_MAX);
    let pump_conn = conn.clone();
    // Polling the body runs the sender's code, so the task belongs to the sender's process.
    Process::current().spawn(async move {
        tokio::select! {
            biased;
            () = pump_conn.broken.cancelled() => {}
            () = pump(&pump_conn, body, &sender, direction) => {}
        }
    });
    FrameReceiver { conn: conn.clone(), frames, direction, guard: None }
}

/// Sends frames until the body ends, the receiver is dropped, or the stream is reset.
async fn pump(
    conn: &Arc<Connection>,
    mut body: Body,
    to: &mpsc::Sender<InFlightFrame>,
    direction: Direction,
) {
    let mut deliver_at = Instant::now();
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            return conn.broken.cancel();
        };
        if conn.net.should_reset() {
            conn.net.count("reset");
            return conn.broken.cancel();
        }
        let latency = conn.latency(direction);
        let mut unsent = Some(frame);
        while let Some(mut frame) = unsent.take() {
            if let Some(data) = frame.data_mut() {
                let sent_bytes = conn.transmit(direction, data.len()).await;
                unsent = (sent_bytes < data.len()).then(|| Frame::data(data.split_off(sent_bytes)));
            }
            deliver_at = deliver_at.max(Instant::now() + latency);
            let arrival = InFlightFrame {
                deliver_at,
                sent_ns: conn.net.trace.now_ns(),
                frame,
                is_partial: unsent.is_some(),
            };
            if to.send(arrival).await.is_err() {
                return;
            }
        }
    }
}
