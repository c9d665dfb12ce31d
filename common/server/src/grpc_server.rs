//! The server on a node's two gRPC ports.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::keepalive::{KeepaliveSocket, ProgressReporter, Remote};
use flotilla_env::net::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, Listener, NetworkError, SERVER_KEEPALIVE_INTERVAL,
    STREAM_WINDOW_BYTES,
};
use flotilla_env::progress::TRANSFER_TIME_MAX;
use flotilla_env::tls::Tls;
use flotilla_proto::not_applied;
use flotilla_proto::v1::ErrorReason;
use futures::future::{Either, ready};
use futures::{StreamExt, TryFutureExt, stream};
use http_body_util::BodyExt;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::ServiceExt;
use tower::util::MapRequestLayer;

use crate::accept::{Acceptor, Connection, ConnectionInfo};
use crate::coalesce::CoalescingSocket;
use crate::quota::{ClientQuota, Footprint, NodeQuota};
use crate::{Port, gzip, request_memory};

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
    Ok(Box::new(TcpGrpcListener { socket, address, tls: env.tls.clone(), quota, port }))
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
        let add_extensions = MapRequestLayer::new(move |mut request: axum::extract::Request| {
            request.extensions_mut().insert(Simulated);
            request.extensions_mut().insert(quota.connect());
            request
        });
        listener.serve(routes.into_axum_router().layer(add_extensions).into(), stop).await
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
        let TcpGrpcListener { socket, address, tls, quota, port } = *self;
        let window_divisor = if port == Port::Peer {
            1
        } else {
            FULL_WINDOWS_LIMIT_BYTES.div_ceil(quota.limit_bytes()) as u32
        };
        // Even a refused call takes memory for a moment, so a small node also accepts fewer at a time.
        let streams_max =
            (CONCURRENT_STREAMS_MAX / (window_divisor * window_divisor)).max(CONCURRENT_STREAMS_MIN);
        let server = Server::builder()
            .http2_keepalive_interval(Some(SERVER_KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(TRANSFER_TIME_MAX))
            .initial_stream_window_size(STREAM_WINDOW_BYTES / window_divisor)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES / window_divisor)
            .max_frame_size(FRAME_BYTES)
            .max_concurrent_streams(streams_max)
            // The calls that time out while this process is stalled arrive together with their resets. By
            // default, 20 of those close the connection. Each costs no more than an open call.
            .http2_max_pending_accept_reset_streams(Some(CONCURRENT_STREAMS_MAX as usize));
        let mut acceptor = Acceptor::new(socket, port, tls, quota);
        let routes = routes.prepare();
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(Ok(connection)) = acceptor.next() => {
                    let stop = stop.child_token();
                    connections.spawn(serve_connection(server.clone(), connection, routes.clone(), port, stop));
                }
                Some(joined) = connections.join_next() => {
                    if let Ok(Err(source)) = joined {
                        return Err(NetworkError::Serve { address, source: source.into() });
                    }
                }
            }
        }
        drop(acceptor);
        while connections.join_next().await.is_some() {}
        Ok(())
    }
}

/// Serves one connection until it ends. If `stop` is cancelled or the [fence](crate::fence) demands it, the
/// client gets a `GOAWAY`, and its open calls go on. tonic can send that only to all connections of a server,
/// so each connection has its own.
async fn serve_connection(
    server: Server,
    mut connection: Connection,
    routes: Routes,
    port: Port,
    stop: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    connection.on_drop = Some(stop.clone().drop_guard());
    let quota = connection.quota().clone();
    let gateway_called = Arc::new(Notify::new());
    let called = gateway_called.clone();
    let fenced = async move {
        called.notified().await;
        sleep(CONNECTION_TIME_MIN).await;
        quota.fence().begun().await;
    };
    let service = tower::service_fn(move |mut request: http::Request<Body>| {
        if GATEWAY_PATHS.iter().any(|prefix| request.uri().path().starts_with(prefix)) {
            gateway_called.notify_one();
        }
        let info = request.extensions_mut().remove::<(ConnectionInfo, Arc<ProgressReporter>)>();
        let (info, reporter) = info.expect("the server adds it to every request");
        reporter.identify_client(request.headers());
        request.extensions_mut().insert(reporter);
        let quota = info.quota.clone();
        if port != Port::Peer && !quota.may_open_call() {
            let status = tonic::Status::resource_exhausted(TOO_MANY_CALLS);
            let refusal = not_applied(ErrorReason::Overloaded, status).into_http::<Body>();
            return Either::Left(ready(Ok(refusal)));
        }
        info.add_to(request.extensions_mut());
        // Other nodes bound what they send, and Raft must not wait for the memory of clients.
        let footprint = (port != Port::Peer).then(|| quota.footprint());
        if let Some(footprint) = &footprint {
            request = gzip::decompress(request, &quota, footprint);
            request = request_memory::meter(request, quota.clone(), footprint.clone());
        } else {
            quota.set_peer();
        }
        let response = routes.clone().oneshot(request);
        Either::Right(response.map_ok(|response| response.map(|body| track_body(body, quota, footprint))))
    });
    let remote = if port == Port::Peer { Remote::Node } else { Remote::Client };
    let socket = CoalescingSocket::new(KeepaliveSocket::new(connection, remote, || {}));
    // The server would shut down at the end of the stream.
    let sockets = stream::iter([io::Result::Ok(socket)]).chain(stream::pending());
    let shutdown = async move { stop.run_until_cancelled(fenced).await.unwrap_or_default() };
    server.serve_with_incoming_shutdown(service, sockets, shutdown).await
}

/// Counts the frames of a response against `quota` until HTTP/2 has written them to the socket. An evicted
/// connection writes nothing more, so its frames are dropped at once.
fn track_body(body: Body, quota: ClientQuota, footprint: Option<Arc<Footprint>>) -> Body {
    Body::new(body.map_frame(move |frame| {
        if let Some((footprint, data)) = footprint.as_ref().zip(frame.data_ref()) {
            footprint.record_message(data.len());
        }
        frame.map_data(|data| if quota.is_evicted() { bytes::Bytes::new() } else { quota.track(data) })
    }))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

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
        tokio::spawn(listener.serve(routes.into(), CancellationToken::new()));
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

    #[tokio::test]
    async fn progress_that_a_handler_reports_reaches_the_caller() {
        use flotilla_env::net::ConnectionClass;

        let env = Environment::real();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = bind(&env, any_port, Port::Client, Arc::default()).await.expect("a port");
        let address = listener.address().to_string();
        let handler = |reporter: axum::Extension<Arc<ProgressReporter>>| async move {
            reporter.report();
            std::future::pending::<()>().await;
        };
        tokio::spawn(listener.serve(axum::Router::new().fallback(handler).into(), CancellationToken::new()));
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
