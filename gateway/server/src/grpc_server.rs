//! The server on a node's two gRPC ports.

use std::net::SocketAddr;
use std::sync::Arc;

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
use futures::{TryFutureExt, TryStreamExt};
use http_body_util::BodyExt;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::ServiceExt;
use tower::util::MapRequestLayer;

use crate::Port;
use crate::accept::{self, Acceptor, ConnectionInfo};
use crate::coalesce::CoalescingSocket;
use crate::quota::{ClientQuota, Footprint, NodeQuota};
use crate::request_memory;

/// The maximum number of concurrent calls on one connection; further calls wait. Two nodes keep a few streams
/// open for each group that both host, and a cluster has at most 1024 groups.
const CONCURRENT_STREAMS_MAX: u32 = 8192;
/// The same for a client of a node with the lowest memory limit.
const CONCURRENT_STREAMS_MIN: u32 = 256;
const TOO_MANY_CALLS: &str = "the node has too many open calls for its memory limit: retry with fewer";
/// Below this memory limit, clients get smaller flow control windows. HTTP/2 buffers a whole window of a
/// request that waits for memory.
const FULL_WINDOWS_LIMIT_BYTES: usize = 2 << 30;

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
        let limits = if port == Port::Peer { accept::PEER_LIMITS } else { accept::GRPC_LIMITS };
        let window_divisor = if port == Port::Peer {
            1
        } else {
            FULL_WINDOWS_LIMIT_BYTES.div_ceil(quota.limit_bytes()) as u32
        };
        // Even a refused call takes memory for a moment, so a small node also accepts fewer at a time.
        let streams_max =
            (CONCURRENT_STREAMS_MAX / (window_divisor * window_divisor)).max(CONCURRENT_STREAMS_MIN);
        let acceptor = Acceptor::new(socket, limits).with_quota(quota).with_tls(tls, port);
        let routes = routes.prepare();
        let service = tower::service_fn(move |mut request: http::Request<Body>| {
            let info = request.extensions_mut().remove::<(ConnectionInfo, Arc<ProgressReporter>)>();
            let (info, reporter) = info.expect("the server adds it to every request");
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
                request = request_memory::meter(request, quota.clone(), footprint.clone());
            } else {
                quota.set_peer();
            }
            let response = routes.clone().oneshot(request);
            Either::Right(response.map_ok(|response| response.map(|body| track_body(body, quota, footprint))))
        });
        let remote = if port == Port::Peer { Remote::Node } else { Remote::Client };
        let sockets = acceptor
            .map_ok(move |connection| CoalescingSocket::new(KeepaliveSocket::new(connection, remote, || {})));
        Server::builder()
            .http2_keepalive_interval(Some(SERVER_KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(TRANSFER_TIME_MAX))
            .initial_stream_window_size(STREAM_WINDOW_BYTES / window_divisor)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES / window_divisor)
            .max_frame_size(FRAME_BYTES)
            .max_concurrent_streams(streams_max)
            // The calls that time out while this process is stalled arrive together with their resets. By
            // default, 20 of those close the connection. Each costs no more than an open call.
            .http2_max_pending_accept_reset_streams(Some(CONCURRENT_STREAMS_MAX as usize))
            .serve_with_incoming_shutdown(service, sockets, stop.cancelled_owned())
            .await
            .map_err(|source| NetworkError::Serve { address, source: source.into() })
    }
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

    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).expect("a short payload");
        [&[0, 0, length, kind, flags][..], &stream.to_be_bytes(), payload].concat()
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
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(SETTINGS, 0, 0, &[]));
        for stream in (1..LAST_STREAM).step_by(2) {
            bytes.extend(call(stream));
            bytes.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
        }
        bytes.extend(call(LAST_STREAM));
        client.write_all(&bytes).await.expect("write");

        tokio::spawn(listener.serve(Routes::default(), CancellationToken::new()));
        loop {
            let mut header = [0; 9];
            client.read_exact(&mut header).await.expect("the connection stays open");
            assert_ne!(header[3], GOAWAY);
            if header[3] == HEADERS && header[5..] == LAST_STREAM.to_be_bytes() {
                break;
            }
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            client.read_exact(&mut payload).await.expect("a payload");
        }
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
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        panic!("no progress was reported");
    }
}
