//! The server on a node's gRPC ports: hyper's HTTP/2, and the limits on each connection's calls.
//!
//! The etcd port also takes HTTP/1.1, and passes such connections to [`crate::http_server`].

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_env::keepalive::{KeepaliveSocket, ProgressReporter, Remote};
use flotilla_env::net::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, Listener, NetworkError, ResponseFuture, Routes,
    SERVER_KEEPALIVE_INTERVAL, STREAM_WINDOW_BYTES, respond,
};
use flotilla_env::progress::TRANSFER_TIME_MAX;
use flotilla_env::tls::Tls;
use flotilla_proto::not_applied;
use flotilla_proto::v1::ErrorReason;
use futures::StreamExt;
use http::{Request, Response};
use http_body::Frame;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;

use crate::accept::{Acceptor, Connection, ConnectionInfo};
use crate::coalesce::CoalescingSocket;
use crate::quota::{ClientQuota, Footprint, NodeQuota};
use crate::redis_listener::KEEPALIVE_IDLE;
use crate::short_calls::{CallExecutor, is_short_method};
use crate::{Port, grpc_timeout, gzip, http_server, request_memory};

/// The maximum number of concurrent calls on one connection; further calls wait. Two nodes keep a few streams
/// open for each group that both host, and a cluster has at most 1024 groups.
const CONCURRENT_STREAMS_MAX: u32 = 8192;
/// The same for a client of a node with the lowest memory limit.
const CONCURRENT_STREAMS_MIN: u32 = 256;
const TOO_MANY_CALLS: &str = "the node has too many open calls for its memory limit: retry with fewer";
/// Below this memory limit, clients get smaller flow control windows. HTTP/2 buffers a whole window of a
/// request that waits for memory.
const FULL_WINDOWS_LIMIT_BYTES: usize = 2 << 30;
/// The services that the gateway's users call. The Rust client and the CLI call neither.
const GATEWAY_PATHS: [&str; 2] = ["/flotilla.v1.Kv/", "/grpc.health.v1.Health/"];
/// How often an idle etcd client is pinged. Each Kubernetes API server keeps about a hundred connections.
const ETCD_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a fenced node keeps a connection after its first such call. gRPC libraries connect again at once.
const CONNECTION_TIME_MIN: Duration = Duration::from_millis(250);

/// Binds `address` on the network of `env`. Port 0 selects a free port. All connections share `quota`.
///
/// # Errors
/// Returns [`NetworkError::Listen`] if the address cannot be bound.
pub async fn bind(
    env: &Environment,
    address: SocketAddr,
    port: Port,
    quota: Arc<NodeQuota>,
) -> Result<Box<dyn Listener>, NetworkError> {
    if let Some(listener) = env.network.listen_simulated(address).await? {
        return Ok(Box::new(SimulatedListener { listener, quota }));
    }
    let fail = |source| NetworkError::Listen { address, source };
    let socket = TcpListener::bind(address).await.map_err(fail)?;
    let address = socket.local_addr().map_err(fail)?;
    if port == Port::Etcd {
        // Nothing else ends a quiet watch over HTTP/1.1 whose client has vanished.
        SockRef::from(&socket)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))
            .map_err(fail)?;
    }
    Ok(Box::new(TcpGrpcListener { socket, address, tls: env.tls.clone(), quota, port }))
}

/// Returns whether the request with `headers` is a gRPC call.
pub fn is_grpc(headers: &http::HeaderMap) -> bool {
    headers.get(http::header::CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the body that a handler reads if a client sends `request`. For the fuzz targets.
#[doc(hidden)]
pub fn receive(request: Request<Body>, quota: &ClientQuota) -> Body {
    let footprint = quota.footprint();
    request_memory::meter(gzip::decompress(request, quota, &footprint), quota.clone(), footprint).into_body()
}

/// The extension of a request that arrived over a simulated network, where nodes have no certificates.
#[derive(Clone)]
pub(crate) struct Simulated;

/// A listener on a simulated network. It knows no connections, so each request counts as one.
struct SimulatedListener {
    listener: Box<dyn Listener>,
    quota: Arc<NodeQuota>,
}

#[tonic::async_trait]
impl Listener for SimulatedListener {
    fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError> {
        let SimulatedListener { listener, quota } = *self;
        let routes = Routes::from_fn(move |mut request| {
            request.extensions_mut().insert(Simulated);
            request.extensions_mut().insert(quota.connect());
            routes.serve(request)
        });
        listener.serve(routes, stop).await
    }
}

struct TcpGrpcListener {
    quota: Arc<NodeQuota>,
    port: Port,
    tls: Option<Tls>,
    socket: TcpListener,
    address: SocketAddr,
}

#[tonic::async_trait]
impl Listener for TcpGrpcListener {
    fn address(&self) -> SocketAddr {
        self.address
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError> {
        let TcpGrpcListener { socket, tls, quota, port, .. } = *self;
        let limit_bytes = quota.limit_bytes();
        let mut acceptor = Acceptor::new(socket, port, tls, quota);
        let connections = TaskTracker::new();
        // The connections shut down gracefully also if this future is dropped.
        let stop = stop.child_token();
        let _stop_on_drop = stop.clone().drop_guard();
        while let Some(Some(Ok(connection))) = stop.run_until_cancelled(acceptor.next()).await {
            let serving = serve_connection(connection, port, limit_bytes, routes.clone(), stop.child_token());
            connections.spawn(Box::pin(serving));
        }
        drop(acceptor);
        connections.close();
        connections.wait().await;
        Ok(())
    }
}

/// Returns the HTTP/2 settings of `port` on a node with a memory limit of `limit_bytes`.
fn http2_builder(executor: CallExecutor, port: Port, limit_bytes: usize) -> http2::Builder<CallExecutor> {
    let window_divisor =
        if port == Port::Peer { 1 } else { FULL_WINDOWS_LIMIT_BYTES.div_ceil(limit_bytes) as u32 };
    // Even a refused call takes memory for a moment, so a small node also accepts fewer at a time.
    let streams_max =
        (CONCURRENT_STREAMS_MAX / (window_divisor * window_divisor)).max(CONCURRENT_STREAMS_MIN);
    let ping_interval = if port == Port::Etcd { ETCD_KEEPALIVE_INTERVAL } else { SERVER_KEEPALIVE_INTERVAL };
    let mut builder = http2::Builder::new(executor);
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(ping_interval)
        .keep_alive_timeout(TRANSFER_TIME_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES / window_divisor)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES / window_divisor)
        .max_frame_size(FRAME_BYTES)
        .max_concurrent_streams(streams_max)
        // The calls that time out while this process is stalled arrive together with their resets. By
        // default, 20 of those close the connection. Each costs no more than an open call.
        .max_pending_accept_reset_streams(CONCURRENT_STREAMS_MAX as usize)
        // A late frame of a call that has ended counts as an error, and by default the 1025th in the life of
        // a connection closes it.
        .max_local_error_reset_streams(None::<usize>)
        .auto_date_header(false);
    builder
}

/// Serves one connection until it ends. If `stop` is cancelled or the [fence](crate::fence) demands it, the
/// client gets a `GOAWAY`, and its open calls go on.
async fn serve_connection(
    mut connection: Connection,
    port: Port,
    limit_bytes: usize,
    routes: Routes,
    stop: CancellationToken,
) {
    if port == Port::Etcd {
        let Some(Ok(is_http2)) = stop.run_until_cancelled(connection.detect_http2()).await else { return };
        if !is_http2 {
            return Box::pin(http_server::serve_connection(connection, port, routes, stop)).await;
        }
    }
    let info = connection.info();
    let remote = if port == Port::Peer {
        info.quota.set_peer();
        Remote::Node
    } else {
        Remote::Client
    };
    let socket = KeepaliveSocket::new(connection, remote, || {});
    let calls = &ConnectionCalls {
        port,
        info,
        reporter: socket.reporter(),
        routes,
        executor: CallExecutor::default(),
        gateway_called: SetOnce::new(),
    };
    let fenced = async {
        calls.gateway_called.wait().await;
        sleep(CONNECTION_TIME_MIN).await;
        calls.info.quota.fence().begun().await;
    };
    let service =
        hyper::service::service_fn(|request: Request<Incoming>| calls.serve(request.map(Body::new)));
    let serving = http2_builder(calls.executor.clone(), port, limit_bytes)
        .serve_connection(TokioIo::new(CoalescingSocket::new(socket)), service);
    let mut serving = pin!(serving);
    let until_closed = async {
        tokio::select! {
            biased;
            result = &mut serving => result,
            _ = stop.run_until_cancelled(fenced) => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        }
    };
    if let Err(error) = calls.executor.drive(until_closed).await {
        tracing::debug!(%error, "a gRPC connection failed");
    }
}

/// What the calls of one connection have in common.
struct ConnectionCalls {
    port: Port,
    info: ConnectionInfo,
    reporter: Arc<ProgressReporter>,
    routes: Routes,
    executor: CallExecutor,
    /// Set by the first call to one of [`GATEWAY_PATHS`], or to the etcd port.
    gateway_called: SetOnce<()>,
}

impl ConnectionCalls {
    /// Starts a call, which is cancelled if its response has not begun within its `grpc-timeout`.
    fn serve(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = Result<Response<TrackedBody>, Infallible>> + use<> {
        let time_max = grpc_timeout::of(request.headers());
        let (response, footprint) = self.start(request);
        let quota = self.info.quota.clone();
        let port = self.port;
        async move {
            let Ok(response) = match time_max {
                Some(time_max) => timeout(time_max, response).await.unwrap_or_else(|_| Ok(timed_out(port))),
                None => response.await,
            };
            Ok(response.map(|body| TrackedBody { body, quota, footprint }))
        }
    }

    /// Counts a call against the connection's quota, chooses its task, and passes it to the routes.
    fn start(&self, mut request: Request<Body>) -> (ResponseFuture, Option<Arc<Footprint>>) {
        let quota = &self.info.quota;
        let path = request.uri().path();
        let is_etcd = self.port == Port::Etcd;
        if !self.gateway_called.initialized()
            && (is_etcd || GATEWAY_PATHS.iter().any(|it| path.starts_with(it)))
        {
            let _ = self.gateway_called.set(());
        }
        self.reporter.identify_client(request.headers());
        if self.port != Port::Peer && !quota.may_open_call() {
            let refusal = not_applied(ErrorReason::Overloaded, Status::resource_exhausted(TOO_MANY_CALLS));
            return (respond(refusal.into_http()), None);
        }
        if is_short_method(path) && !gzip::is_compressed(&request) && !quota.moves_large_values() {
            self.executor.mark_next_as_short();
        } else {
            // Only the relay uses it, which forwards no short call.
            request.extensions_mut().insert(self.reporter.clone());
        }
        self.info.add_to(request.extensions_mut());
        // Other nodes bound what they send, and Raft must not wait for the memory of clients.
        let footprint = (self.port != Port::Peer).then(|| quota.footprint());
        if let Some(footprint) = footprint.as_ref().filter(|_| !is_etcd || is_grpc(request.headers())) {
            request = gzip::decompress(request, quota, footprint);
            request = request_memory::meter(request, quota.clone(), footprint.clone());
        }
        (self.routes.serve(request), footprint)
    }
}

/// Returns the response to a call whose `grpc-timeout` has passed, in the form that the port's clients know.
fn timed_out(port: Port) -> Response<Body> {
    if port == Port::Etcd {
        return Status::deadline_exceeded("context deadline exceeded").into_http();
    }
    Status::cancelled(tonic::TimeoutExpired(()).to_string()).into_http()
}

/// Counts the frames of a response against `quota` until HTTP/2 has written them to the socket. An evicted
/// connection writes nothing more, so its frames are dropped at once.
struct TrackedBody {
    body: Body,
    quota: ClientQuota,
    footprint: Option<Arc<Footprint>>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, quota, footprint } = self.get_mut();
        let track = |data: Bytes| {
            if let Some(footprint) = footprint {
                footprint.record_message(data.len());
            }
            if quota.is_evicted() { Bytes::new() } else { quota.track(data) }
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(track))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_env::net::{ConnectionClass, GrpcService};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tower::ServiceExt;

    use super::*;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).expect("a short payload");
        [&[0, 0, length, kind, flags][..], &stream.to_be_bytes(), payload].concat()
    }

    /// Returns the type and the stream of the next frame.
    async fn read_frame(client: &mut TcpStream) -> (u8, u32) {
        let mut header = [0; 9];
        let read = tokio::time::timeout(Duration::from_secs(60), client.read_exact(&mut header)).await;
        read.expect("a frame arrives").expect("the connection stays open");
        let [_, high, low, kind, _, stream @ ..] = header;
        let mut payload = vec![0; usize::from(u16::from_be_bytes([high, low]))];
        client.read_exact(&mut payload).await.expect("a payload");
        (kind, u32::from_be_bytes(stream))
    }

    #[tokio::test]
    async fn fence_sends_goaway_only_to_users_of_the_gateway_and_their_calls_finish() {
        let quota = Arc::new(NodeQuota::default());
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener =
            bind(&Environment::real(), any_port, Port::Client, quota.clone()).await.expect("a port");
        let address = listener.address();
        let finish = CancellationToken::new();
        let finished = finish.clone();
        let routes = axum::Router::new().fallback(move || finished.clone().cancelled_owned());
        tokio::spawn(listener.serve(Routes::from_service(routes), CancellationToken::new()));
        let call = async |path: &str| {
            let length = u8::try_from(path.len()).expect("a short path");
            let headers = [&[0x83, 0x86, 4, length], path.as_bytes(), &[1, 1, b'a']].concat();
            let bytes = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(HEADERS, 5, 1, &headers)].concat();
            let mut client = TcpStream::connect(address).await.expect("connect");
            client.write_all(&bytes).await.expect("write");
            client
        };

        let mut operator = call("/flotilla.kv.v1.ShardKvService/GetStatus").await;
        let mut early = call("/flotilla.v1.Kv/Put").await;
        quota.fence.set(true);
        while read_frame(&mut early).await.0 != GOAWAY {}
        let mut late = call("/grpc.health.v1.Health/Check").await;
        while read_frame(&mut late).await.0 != GOAWAY {}
        finish.cancel();
        while read_frame(&mut early).await != (HEADERS, 1) {}
        read_response_without_goaway(&mut operator, 1).await;
    }

    async fn read_response_without_goaway(client: &mut TcpStream, stream: u32) {
        loop {
            match read_frame(client).await {
                (HEADERS, id) if id == stream => return,
                (kind, _) => assert_ne!(kind, GOAWAY),
            }
        }
    }

    #[tokio::test]
    async fn calls_that_were_cancelled_during_a_stall_do_not_close_the_connection() {
        const LAST_STREAM: u32 = 1001;
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener =
            bind(&Environment::real(), address, Port::Client, Arc::default()).await.expect("a port");
        let mut client = TcpStream::connect(listener.address()).await.expect("connect");
        // A complete request for `POST http://a/`.
        let call = |stream| frame(HEADERS, 5, stream, &[0x83, 0x86, 0x84, 1, 1, b'a']);
        let mut bytes = PREFACE.to_vec();
        bytes.extend(frame(SETTINGS, 0, 0, &[]));
        for stream in (1..LAST_STREAM).step_by(2) {
            bytes.extend(call(stream));
            bytes.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
        }
        bytes.extend(call(LAST_STREAM));
        client.write_all(&bytes).await.expect("write");

        tokio::spawn(listener.serve(Routes::default(), CancellationToken::new()));
        read_response_without_goaway(&mut client, LAST_STREAM).await;
    }

    /// Serves `routes` on a client port, and returns one connection to it.
    async fn connect(routes: Routes) -> GrpcService {
        let env = Environment::real();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = bind(&env, any_port, Port::Client, Arc::default()).await.expect("a port");
        let address = listener.address().to_string();
        tokio::spawn(listener.serve(routes, CancellationToken::new()));
        env.network.connect(&address, ConnectionClass::Client).expect("an address")
    }

    #[tokio::test]
    async fn only_short_calls_with_small_values_run_in_the_task_of_their_connection() {
        const GET: &str = "/flotilla.v1.Kv/Get";
        let (sender, mut calls) = tokio::sync::mpsc::unbounded_channel();
        let service = connect(Routes::from_fn(move |request| {
            let connection = tokio::task::id();
            let sender = sender.clone();
            Box::pin(async move {
                let quota = ClientQuota::from_extensions(request.extensions()).expect("a quota");
                assert!(sender.send((tokio::task::id() == connection, quota)).is_ok());
                Ok(Response::new(Body::empty()))
            })
        }))
        .await;
        let mut call = async |path: &str, encoding: &str| {
            let request = Request::post(path).header("grpc-encoding", encoding).body(Body::empty());
            service.clone().oneshot(request.expect("a request")).await.expect("a response");
            calls.recv().await.expect("a call")
        };
        let (is_shared, quota) = call(GET, "identity").await;
        assert!(is_shared);
        for path in ["/flotilla.v1.Kv/Txn", "/flotilla.v1.Kv/Scan", "/flotilla.kv.v1.ShardKvService/Command"]
        {
            assert!(!call(path, "identity").await.0, "{path}");
        }
        assert!(!call(GET, "gzip").await.0);
        let large_value = quota.acquire_memory(1 << 20);
        assert!(!call(GET, "identity").await.0);
        drop(large_value);
        assert!(call(GET, "identity").await.0);
    }

    #[tokio::test]
    async fn handler_is_dropped_at_the_timeout_of_its_call_and_when_the_client_cancels() {
        let (sender, mut handlers) = tokio::sync::mpsc::unbounded_channel();
        let routes = Routes::from_fn(move |_| {
            let dropped = CancellationToken::new();
            sender.send(dropped.clone()).expect("the test is running");
            let guard = dropped.drop_guard();
            Box::pin(async move {
                let _guard = guard;
                std::future::pending().await
            })
        });
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener =
            bind(&Environment::real(), any_port, Port::Client, Arc::default()).await.expect("a port");
        let address = listener.address();
        tokio::spawn(listener.serve(routes, CancellationToken::new()));
        for path in ["/flotilla.v1.Kv/Get", "/flotilla.v1.Kv/Txn"] {
            let length = u8::try_from(path.len()).expect("a short path");
            let plain = [&[0x83, 0x86, 4, length], path.as_bytes(), &[1, 1, b'a']].concat();
            let timed = [plain.as_slice(), b"\x00\x0cgrpc-timeout\x021m"].concat();
            let mut client = TcpStream::connect(address).await.expect("connect");
            let calls =
                [frame(SETTINGS, 0, 0, &[]), frame(HEADERS, 5, 1, &plain), frame(HEADERS, 5, 3, &timed)];
            client.write_all(&[PREFACE, &calls.concat()].concat()).await.expect("write");
            read_response_without_goaway(&mut client, 3).await;
            let open = handlers.recv().await.expect("a call");
            assert!(handlers.recv().await.expect("a call").is_cancelled() && !open.is_cancelled());
            client.write_all(&frame(RST_STREAM, 0, 1, &[0, 0, 0, 8])).await.expect("write");
            timeout(Duration::from_secs(60), open.cancelled()).await.expect("the handler is dropped");
        }
    }

    #[tokio::test]
    async fn progress_that_a_handler_reports_reaches_the_caller() {
        let env = Environment::real();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = bind(&env, any_port, Port::Client, Arc::default()).await.expect("a port");
        let address = listener.address().to_string();
        let handler = |reporter: axum::Extension<Arc<ProgressReporter>>| async move {
            reporter.report();
            std::future::pending::<()>().await;
        };
        tokio::spawn(
            listener
                .serve(Routes::from_service(axum::Router::new().fallback(handler)), CancellationToken::new()),
        );
        let service = env.network.connect(&address, ConnectionClass::Client).expect("an address");
        let call = tokio::spawn(service.oneshot(http::Request::new(Body::empty())));
        for _ in 0..6000 {
            if env.network.last_progress(&address, ConnectionClass::Client).is_some() {
                return;
            }
            assert!(!call.is_finished());
            sleep(Duration::from_millis(10)).await;
        }
        panic!("no progress was reported");
    }
}
