//! The client side of a simulated gRPC call: connecting, timeouts, and unary delivery.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::net::CallError;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::receive::BufferedResponse;
use super::state::{Server, SimNet};
use super::{HostId, streaming};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The methods that are delivered frame by frame. All others are buffered and delivered like unary calls.
const STREAMING_METHODS: [&str; 13] = [
    "StreamAppends",
    "CheckLeaders",
    "InstallSnapshot",
    "CommandStream",
    "Changes",
    "Watch",
    "GetShardsData",
    "WatchConfig",
    "WatchTopology",
    "ReadFile",
    "Steps",
    "Forward",
    "LeaseKeepAlive",
];

/// The prefixes of the methods that applications call.
const APPLICATION_PATHS: [&str; 4] = ["/flotilla.v1.", "/flotilla.etcd.v1.", "/etcdserverpb.", "/v3lockpb."];

/// When a chunk of a large frame last arrived on a connection whose link has a limited bandwidth.
pub(super) type LastProgress = Arc<parking_lot::Mutex<Option<Instant>>>;

/// The calling host and the address that it calls.
#[derive(Clone)]
pub(super) struct Caller {
    pub net: Arc<SimNet>,
    pub host: HostId,
    pub alive: CancellationToken,
    pub address: Arc<str>,
    /// The address and the incarnation that this connection reached while its name was wrong. Like a TCP
    /// connection, it stays with that server until it ends or is cut off, or the caller connects again.
    pub wrong_server: Arc<parking_lot::Mutex<Option<(String, CancellationToken)>>>,
    pub last_progress: LastProgress,
}

/// The direction in which a message of a call travels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Direction {
    /// A request.
    ToServer,
    /// A reply.
    ToClient,
}

/// The connection of one call. It stays registered with the network until the last task that carries its
/// frames drops it.
pub(super) struct Connection {
    pub net: Arc<SimNet>,
    pub id: u64,
    pub client: HostId,
    pub server: HostId,
    /// Cancelled when the connection is reset.
    pub broken: CancellationToken,
    pub method: Arc<str>,
    pub last_progress: LastProgress,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.net.close_call(self.id);
    }
}

impl Connection {
    /// Returns the sender and the receiver of a message.
    fn ends(&self, direction: Direction) -> (HostId, HostId) {
        match direction {
            Direction::ToServer => (self.client, self.server),
            Direction::ToClient => (self.server, self.client),
        }
    }

    /// Waits until a frame can be delivered, or fails if the connection breaks first.
    pub async fn wait_deliverable(&self, direction: Direction) -> Result<(), CallError> {
        tokio::select! {
            biased;
            () = self.broken.cancelled() => Err(reset_error()),
            () = self.wait_unblocked(direction) => Ok(()),
        }
    }

    /// Waits until a frame can be delivered. The caller must watch `broken` itself.
    pub async fn wait_unblocked(&self, direction: Direction) {
        let (from, to) = self.ends(direction);
        self.net.wait_unblocked(self.id, from, to).await
    }

    /// Returns whether a frame that was due `at` has waited in the socket of a paused receiver.
    pub fn is_buffered(&self, direction: Direction, at: Instant) -> bool {
        let (from, to) = self.ends(direction);
        self.net.is_buffered(self.id, from, to, at)
    }

    /// Draws the latency of the next frame.
    pub fn latency(&self, direction: Direction) -> Duration {
        let (from, to) = self.ends(direction);
        self.net.latency(from, to)
    }

    /// Waits until the next chunk of a frame with `bytes` left has been sent, and returns its size.
    pub async fn transmit(&self, direction: Direction, bytes: usize) -> usize {
        let (from, to) = self.ends(direction);
        self.net.transmit(from, to, bytes).await
    }

    /// Records the arrival of a frame in the trace, the message log and the write capture.
    pub fn record_arrival(&self, direction: Direction, sent_ns: u64, data: &[u8]) {
        if &*self.method == "CommandStream" {
            self.net.writes.on_frame(self.client, self.id, direction, data);
        }
        let arrow = if direction == Direction::ToServer { ">" } else { "<" };
        let Self { client, server, method, .. } = self;
        let bytes = data.len();
        let crc = crc32c::crc32c(data);
        self.net.trace.record(&(client, arrow, server, method, bytes, crc));
        self.record(direction, sent_ns, bytes);
    }

    /// Adds a message to the message log.
    fn record(&self, direction: Direction, sent_ns: u64, bytes: usize) {
        self.net.messages.record(&self.method, self.ends(direction).0, sent_ns, bytes);
    }
}

pub(super) fn reset_error() -> CallError {
    CallError(std::io::Error::from(std::io::ErrorKind::ConnectionReset).into())
}

fn refused_error() -> CallError {
    CallError(std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into())
}

fn connect_timeout_error() -> CallError {
    CallError(tonic::ConnectError(std::io::Error::from(std::io::ErrorKind::TimedOut).into()).into())
}

impl Caller {
    /// Performs the call, honouring its `grpc-timeout` header.
    pub async fn call(self, request: Request<Body>) -> Result<Response<Body>, CallError> {
        match grpc_timeout(&request) {
            None => self.connect_and_call(request).await,
            Some(wait) => match timeout(wait, self.connect_and_call(request)).await {
                Ok(result) => result,
                Err(_) => Err(CallError(tonic::Status::cancelled("Timeout expired").into())),
            },
        }
    }

    async fn connect_and_call(self, mut request: Request<Body>) -> Result<Response<Body>, CallError> {
        if self.alive.is_cancelled() {
            // Leftover tasks of a crashed node must not reach any peer. The sleep keeps them from spinning.
            sleep(CONNECT_TIMEOUT).await;
            return Err(reset_error());
        }
        let server = self.connect().await?;
        let method: Arc<str> = request.uri().path().rsplit('/').next().unwrap_or_default().into();
        let is_streaming = STREAMING_METHODS.contains(&&*method);
        let is_relayed = request.headers().contains_key(flotilla_proto::relay::RELAY_TO_METADATA);
        if is_relayed && self.net.state.lock().refuses_relays {
            return Err(refused_error());
        }
        if is_streaming && is_relayed {
            self.net.count("relayed_stream");
        }
        if &*method == "Steps" {
            request = self.duplicate_frames(request, server.clone(), method.clone());
        }
        let conn = self.open(&server, &method);
        match is_streaming || self.net.is_limited(self.host, server.host) {
            true => streaming::stream(conn, server, request).await,
            false => unary(conn, server, request).await,
        }
    }

    pub fn open(&self, server: &Server, method: &Arc<str>) -> Arc<Connection> {
        let net = self.net.clone();
        let broken = CancellationToken::new();
        let id = net.open_call(self.host, server.host, broken.clone());
        Arc::new(Connection {
            net,
            id,
            client: self.host,
            server: server.host,
            broken,
            method: method.clone(),
            last_progress: self.last_progress.clone(),
        })
    }

    /// Also delivers some frames of a stream as calls of their own, as if their sender had repeated them.
    fn duplicate_frames(&self, request: Request<Body>, server: Server, method: Arc<str>) -> Request<Body> {
        let (parts, body) = request.into_parts();
        let caller = self.clone();
        let head = parts.clone();
        let body = body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref().filter(|_| caller.net.should_duplicate()) {
                send_duplicate(caller.open(&server, &method), server.clone(), head.clone(), data.clone());
            }
            frame
        });
        Request::from_parts(parts, Body::new(body))
    }

    /// Connects to the server. The attempt times out if the link is blocked, and is refused if the server is
    /// down.
    pub async fn connect(&self) -> Result<Server, CallError> {
        self.wrong_server.lock().take_if(|(address, alive)| {
            let server = host_at(address);
            alive.is_cancelled()
                || !self.net.can_send(self.host, server)
                || !self.net.can_send(server, self.host)
        });
        let kept = self.wrong_server.lock().clone();
        let address = kept.map_or_else(|| self.net.resolve(&self.address), |(address, _)| address);
        let to = host_at(&address);
        let connected = timeout(CONNECT_TIMEOUT, async {
            // A new connection needs both directions to be open, and a reused one only the outbound
            // direction.
            let directions = [(self.host, to), (to, self.host)];
            let needed = if self.net.rng.permille(500) { 2 } else { 1 };
            while !directions[..needed].iter().all(|(from, to)| self.net.can_send(*from, *to)) {
                sleep(Duration::from_millis(50)).await;
            }
            self.net.server(&address)
        });
        match connected.await {
            Ok(Some(server)) => {
                if address != *self.address {
                    self.net.count("wrong_server");
                    *self.wrong_server.lock() = Some((address, server.alive.clone()));
                }
                Ok(server)
            }
            Ok(None) => {
                sleep(self.net.latency(self.host, to) * 2).await;
                self.net.count("refused");
                Err(refused_error())
            }
            Err(_) => {
                self.net.count("connect_timeout");
                Err(connect_timeout_error())
            }
        }
    }
}

/// Returns the host of an address. It is the inverse of [`super::address`].
fn host_at(address: &str) -> HostId {
    let host = address.split(':').next().unwrap_or_default();
    let mut parts = host.rsplit('.').map(|part| part.parse::<u64>().unwrap_or(0));
    let low = parts.next().unwrap_or(0);
    let high = parts.next().unwrap_or(0);
    (high * 250 + low).saturating_sub(1)
}

/// Parses the `grpc-timeout` header, which is a number followed by a unit.
fn grpc_timeout(request: &Request<Body>) -> Option<Duration> {
    let text = request.headers().get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at(text.len().checked_sub(1)?);
    let number: u64 = number.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        _ => Duration::from_nanos(number),
    })
}

/// Performs a unary call. The request or the reply may be lost, and the request may be duplicated.
async fn unary(
    conn: Arc<Connection>,
    server: Server,
    request: Request<Body>,
) -> Result<Response<Body>, CallError> {
    let (parts, body) = request.into_parts();
    let data = body.collect().await.map_err(|status| CallError(status.into()))?.to_bytes();
    let sent_ns = conn.net.trace.now_ns();
    sleep(conn.latency(Direction::ToServer) + conn.net.method_delay(&conn.method)).await;
    conn.wait_deliverable(Direction::ToServer).await?;
    if conn.net.should_drop(conn.client, conn.server, Direction::ToServer) {
        return drop_message(&conn, Direction::ToServer, sent_ns).await;
    }
    // A duplicate stands for a retry by Flotilla's own code. Nothing repeats an application's gateway call.
    let is_application = APPLICATION_PATHS.iter().any(|prefix| parts.uri.path().starts_with(prefix));
    if !is_application && conn.net.should_duplicate() {
        send_duplicate(conn.clone(), server.clone(), parts.clone(), data.clone());
    }
    conn.record_arrival(Direction::ToServer, sent_ns, &data);
    let request = Request::from_parts(parts, Body::new(Full::new(data)));
    // The server's task is aborted if the caller drops the call, like an HTTP/2 stream reset.
    let mut served = AbortOnDropHandle::new(serve(server, request));
    let reply = tokio::select! {
        biased;
        () = conn.broken.cancelled() => return Err(reset_error()),
        reply = &mut served => reply,
    };
    // The server crashed or timed out without replying. Wait for the connection to break.
    let Ok(Some(reply)) = reply else {
        conn.broken.cancelled().await;
        return Err(reset_error());
    };
    let sent_ns = conn.net.trace.now_ns();
    sleep(conn.latency(Direction::ToClient)).await;
    conn.wait_deliverable(Direction::ToClient).await?;
    if conn.net.should_drop(conn.server, conn.client, Direction::ToClient) {
        return drop_message(&conn, Direction::ToClient, sent_ns).await;
    }
    conn.record_arrival(Direction::ToClient, sent_ns, reply.data());
    Ok(reply.into_response())
}

/// Drops a message. The caller gets a connection reset after a random delay, unless it times out first.
async fn drop_message(
    conn: &Connection,
    direction: Direction,
    sent_ns: u64,
) -> Result<Response<Body>, CallError> {
    conn.net.count(if direction == Direction::ToServer { "lost_request" } else { "lost_reply" });
    conn.record(direction, sent_ns, 0);
    let wait = conn.net.rng.millis(20, 6_000);
    tokio::select! {
        () = conn.broken.cancelled() => {}
        () = sleep(wait) => {}
    }
    Err(reset_error())
}

/// Delivers a request a second time and discards the reply. The delay is usually short, but can be seconds,
/// as if the request had been buffered on a paused host.
fn send_duplicate(conn: Arc<Connection>, server: Server, parts: http::request::Parts, data: Bytes) {
    let wait = conn.net.latency(conn.client, conn.server) + conn.net.duplicate_delay();
    tokio::spawn(async move {
        let sent_ns = conn.net.trace.now_ns();
        sleep(wait).await;
        if conn.wait_deliverable(Direction::ToServer).await.is_err() {
            return;
        }
        conn.net.count("duplicated");
        conn.record_arrival(Direction::ToServer, sent_ns, &data);
        drop(serve(server, Request::from_parts(parts, Body::new(Full::new(data)))).await);
    });
}

/// Handles a request in a task of the server's process. The task returns `None` if the server crashes or the
/// call times out.
fn serve(server: Server, request: Request<Body>) -> JoinHandle<Option<BufferedResponse>> {
    let wait = grpc_timeout(&request).unwrap_or(Duration::from_secs(3600));
    let Server { routes, process, alive, .. } = server;
    process.spawn(async move {
        let work = timeout(wait, async {
            let response = routes.oneshot(request).await.ok()?;
            BufferedResponse::collect(response).await
        });
        tokio::select! {
            biased;
            () = alive.cancelled() => None,
            buffered = work => buffered.ok().flatten(),
        }
    })
}
