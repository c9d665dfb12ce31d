//! The server on a node's two gRPC ports.

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_env::keepalive::{KeepaliveSocket, Remote};
use flotilla_env::net::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, Listener, NetworkError, SERVER_KEEPALIVE_INTERVAL,
    STREAM_WINDOW_BYTES,
};
use flotilla_env::progress::TRANSFER_TIME_MAX;
use flotilla_env::tls::Tls;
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
use crate::quota::{ClientQuota, NodeQuota};

/// The maximum number of concurrent calls on one connection; further calls wait. Two nodes keep a few streams
/// open for each group that both host, and a cluster has at most 1024 groups.
const CONCURRENT_STREAMS_MAX: u32 = 8192;

/// Binds `address` on the network of `env`. Port 0 selects a free port. TCP connections share `quota`.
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
        return Ok(Box::new(SimulatedListener(listener)));
    }
    let fail = |source| NetworkError::Listen { address, source };
    let socket = TcpListener::bind(address).await.map_err(fail)?;
    let address = socket.local_addr().map_err(fail)?;
    Ok(Box::new(TcpGrpcListener { socket, address, tls: env.tls.clone(), quota, port }))
}

/// The extension of a request that arrived over a simulated network, where nodes have no certificates.
#[derive(Clone)]
pub(crate) struct Simulated;

/// A listener on a simulated network. It knows no connections, so each request gets a quota of its own.
struct SimulatedListener(Box<dyn Listener>);

#[tonic::async_trait]
impl Listener for SimulatedListener {
    fn address(&self) -> SocketAddr {
        self.0.address()
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError> {
        let add_extensions = MapRequestLayer::new(|mut request: axum::extract::Request| {
            request.extensions_mut().insert(Simulated);
            request.extensions_mut().insert(ClientQuota::standalone());
            request
        });
        self.0.serve(routes.into_axum_router().layer(add_extensions).into(), stop).await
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
        let acceptor = Acceptor::new(socket, limits).with_quota(quota).with_tls(tls, port);
        let routes = routes.prepare();
        let service = tower::service_fn(move |mut request: http::Request<Body>| {
            let info = request.extensions_mut().remove::<ConnectionInfo>();
            let info = info.expect("the server adds it to every request");
            let quota = info.quota.clone();
            info.add_to(request.extensions_mut());
            routes.clone().oneshot(request).map_ok(|response| response.map(|body| track_body(body, quota)))
        });
        let remote = if port == Port::Peer { Remote::Node } else { Remote::Client };
        let sockets = acceptor.map_ok(move |connection| KeepaliveSocket::new(connection, remote, || {}));
        Server::builder()
            .http2_keepalive_interval(Some(SERVER_KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(TRANSFER_TIME_MAX))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .max_concurrent_streams(CONCURRENT_STREAMS_MAX)
            .serve_with_incoming_shutdown(service, sockets, stop.cancelled_owned())
            .await
            .map_err(|source| NetworkError::Serve { address, source: source.into() })
    }
}

/// Counts the frames of a response against `quota` until HTTP/2 has written them to the socket. An evicted
/// connection writes nothing more, so its frames are dropped at once.
fn track_body(body: Body, quota: ClientQuota) -> Body {
    Body::new(body.map_frame(move |frame| {
        frame.map_data(|data| if quota.is_evicted() { bytes::Bytes::new() } else { quota.track(data) })
    }))
}
