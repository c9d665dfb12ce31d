//! One call from one machine to another.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::net::CallError;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::message_log::LoggedMessage;
use super::receive::BufferedResponse;
use super::state::{Server, SimNet};
use super::{HostId, streaming};

/// How long a connection may take to come about.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Methods with a stream on at least one side; everything else is unary.
const STREAMING_METHODS: [&str; 7] = [
    "StreamAppend",
    "StreamHeartbeats",
    "InstallSnapshot",
    "CommandStream",
    "GetShardsData",
    "WatchConfig",
    "ReadFile",
];

/// Who calls, and where to.
#[derive(Clone)]
pub(super) struct Caller {
    pub net: Arc<SimNet>,
    pub host: HostId,
    pub alive: CancellationToken,
    pub address: Arc<str>,
}

/// The ends of one call, and its place in the network's list. Kept by everything that carries its frames.
pub(super) struct Connection {
    pub net: Arc<SimNet>,
    pub id: u64,
    pub client: HostId,
    pub server: HostId,
    pub broken: CancellationToken,
    pub method: Arc<str>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.net.close_call(self.id);
    }
}

impl Connection {
    /// Waits until a frame may pass; an error if the connection breaks before that.
    pub async fn wait_deliverable(&self, to_server: bool) -> Result<(), CallError> {
        tokio::select! {
            biased;
            () = self.broken.cancelled() => Err(reset_error()),
            () = self.wait_unblocked(to_server) => Ok(()),
        }
    }

    /// The same for whoever looks out for a broken connection already.
    pub async fn wait_unblocked(&self, to_server: bool) {
        match to_server {
            true => self.net.wait_unblocked(self.id, self.client, self.server).await,
            false => self.net.wait_unblocked(self.id, self.server, self.client).await,
        }
    }

    /// How long the next frame takes.
    pub fn latency(&self, to_server: bool) -> Duration {
        match to_server {
            true => self.net.latency(self.client, self.server),
            false => self.net.latency(self.server, self.client),
        }
    }

    /// Something of this call arrived.
    pub fn record_arrival(&self, to_server: bool, sent_ns: u64, data: &[u8]) {
        if &*self.method == "CommandStream" {
            self.net.writes.on_frame(self.id, to_server, data);
        }
        let arrow = if to_server { ">" } else { "<" };
        let Self { client, server, method, .. } = self;
        let (bytes, crc) = (data.len(), crc32c::crc32c(data));
        self.net.trace.record(&(client, arrow, server, method, bytes, crc));
        self.record(to_server, sent_ns, Some(self.net.trace.now_ns()), bytes);
    }

    /// Keeps a message for the record.
    fn record(&self, to_server: bool, sent_ns: u64, arrived_ns: Option<u64>, bytes: usize) {
        let node = |host: HostId| if host >= super::FIRST_CLIENT_HOST { 0 } else { host };
        let (from, to) = if to_server { (self.client, self.server) } else { (self.server, self.client) };
        let (from, to, method) = (node(from), node(to), self.method.clone());
        let message = LoggedMessage { sent_ns, arrived_ns, from, to, method, is_request: to_server, bytes };
        self.net.messages.record(message);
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
    /// The call, within the deadline that its caller set.
    pub async fn call(self, request: Request<Body>) -> Result<Response<Body>, CallError> {
        match grpc_timeout(&request) {
            None => self.connect_and_call(request).await,
            Some(wait) => match timeout(wait, self.connect_and_call(request)).await {
                Ok(result) => result,
                Err(_) => Err(CallError(tonic::Status::cancelled("Timeout expired").into())),
            },
        }
    }

    async fn connect_and_call(self, request: Request<Body>) -> Result<Response<Body>, CallError> {
        if self.alive.is_cancelled() {
            // A dead process calls nobody; whoever still runs here must neither spin nor learn anything.
            sleep(CONNECT_TIMEOUT).await;
            return Err(reset_error());
        }
        let server = self.connect().await?;
        let broken = CancellationToken::new();
        let id = self.net.open_call(self.host, server.host, broken.clone());
        let method: Arc<str> = request.uri().path().rsplit('/').next().unwrap_or_default().into();
        let is_streaming = STREAMING_METHODS.contains(&&*method);
        let net = self.net.clone();
        let conn = Arc::new(Connection { net, id, client: self.host, server: server.host, broken, method });
        match is_streaming {
            true => streaming::stream(conn, server, request).await,
            false => unary(conn, server, request).await,
        }
    }

    /// Finds who listens. A machine behind a block does not answer; one that is down refuses.
    async fn connect(&self) -> Result<Server, CallError> {
        let to = host_at(&self.address);
        let connected = timeout(CONNECT_TIMEOUT, async {
            // The way there and, often, the way back: an old connection needs only the first.
            let directions = [(self.host, to), (to, self.host)];
            let needed = if self.net.rng.permille(500) { 2 } else { 1 };
            while !directions[..needed].iter().all(|(from, to)| self.net.can_send(*from, *to)) {
                sleep(Duration::from_millis(50)).await;
            }
            self.net.server(&self.address)
        });
        match connected.await {
            Ok(Some(server)) => Ok(server),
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

/// The machine that an address belongs to, as [`super::address`] makes them.
fn host_at(address: &str) -> HostId {
    let host = address.split(':').next().unwrap_or_default();
    let mut parts = host.rsplit('.').map(|part| part.parse::<u64>().unwrap_or(0));
    let (low, high) = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    (high * 250 + low).saturating_sub(1)
}

/// gRPC's `grpc-timeout`: a number and a unit.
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

/// A call with one message each way: each may be lost, and the first may arrive twice.
async fn unary(
    conn: Arc<Connection>,
    server: Server,
    request: Request<Body>,
) -> Result<Response<Body>, CallError> {
    let (parts, body) = request.into_parts();
    let data = body.collect().await.map_err(|status| CallError(status.into()))?.to_bytes();
    let sent_ns = conn.net.trace.now_ns();
    sleep(conn.latency(true)).await;
    conn.wait_deliverable(true).await?;
    if conn.net.should_drop(conn.client, conn.server, false) {
        return drop_message(&conn, true, sent_ns).await;
    }
    if conn.net.should_duplicate() {
        send_duplicate(conn.clone(), server.clone(), parts.clone(), data.clone());
    }
    conn.record_arrival(true, sent_ns, &data);
    let mut served = AbortOnDrop(serve(server, Request::from_parts(parts, Body::new(Full::new(data)))));
    let reply = tokio::select! {
        biased;
        () = conn.broken.cancelled() => return Err(reset_error()),
        reply = &mut served.0 => reply,
    };
    // A server that died while it worked says nothing; the network will notice.
    let Ok(Some(reply)) = reply else {
        conn.broken.cancelled().await;
        return Err(reset_error());
    };
    let sent_ns = conn.net.trace.now_ns();
    sleep(conn.latency(false)).await;
    conn.wait_deliverable(false).await?;
    if conn.net.should_drop(conn.server, conn.client, true) {
        return drop_message(&conn, false, sent_ns).await;
    }
    conn.record_arrival(false, sent_ns, reply.data());
    Ok(reply.into_response())
}

/// A message that never arrives: the caller waits until its connection breaks, or until it gives up.
async fn drop_message(conn: &Connection, to_server: bool, sent_ns: u64) -> Result<Response<Body>, CallError> {
    conn.net.count(if to_server { "lost_request" } else { "lost_reply" });
    conn.record(to_server, sent_ns, None, 0);
    let wait = conn.net.rng.millis(20, 6_000);
    tokio::select! {
        () = conn.broken.cancelled() => {}
        () = sleep(wait) => {}
    }
    Err(reset_error())
}

/// The same request again, a little later or, as one that lay in a stopped machine's buffers, a lot; nobody waits for its reply.
fn send_duplicate(conn: Arc<Connection>, server: Server, parts: http::request::Parts, data: Bytes) {
    let wait = conn.net.latency(conn.client, conn.server) + conn.net.duplicate_delay();
    tokio::spawn(async move {
        let sent_ns = conn.net.trace.now_ns();
        sleep(wait).await;
        if conn.wait_deliverable(true).await.is_err() {
            return;
        }
        conn.net.count("duplicated");
        conn.record_arrival(true, sent_ns, &data);
        drop(serve(server, Request::from_parts(parts, Body::new(Full::new(data)))).await);
    });
}

/// Lets the server work on a request, in a task of its own, as long as it lives.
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

/// A request that the caller no longer waits for ends at the server too, as HTTP/2 would have it.
struct AbortOnDrop(JoinHandle<Option<BufferedResponse>>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
