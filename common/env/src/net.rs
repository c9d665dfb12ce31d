//! The network interface through which gRPC calls leave and enter a process.
//!
//! The interface sits above HTTP/2. A [`Network`] hands out tower services that map an HTTP request to an
//! HTTP response, so tonic's generated clients work unchanged, and it serves a server's [`Routes`].
//! [`TcpNetwork`] is the production implementation. The simulator connects clients to routes in memory and
//! drops, delays and duplicates the encoded frames.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server};
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::accept::{self, Acceptor};

/// Any error below a gRPC call.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a call did not reach its service. A type of its own, since a bare box does not pass for `'static` in
/// generated code.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CallError(#[source] pub BoxError);

/// Whether an error, or one behind it, says that nobody listens at the address.
pub fn is_connection_refused(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |cause| cause.source());
    causes.any(|cause| {
        let error = cause.downcast_ref::<std::io::Error>();
        error.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    })
}

/// A connection to one address: what tonic's generated clients are built over. Cheap to clone.
pub type GrpcService = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, CallError>;

/// Whoever stands for the object stores of the world: a request in, an answer out. Cheap to clone.
pub type ObjectStoreService =
    BoxCloneSyncService<http::Request<bytes::Bytes>, http::Response<bytes::Bytes>, std::io::Error>;

/// A class of traffic. Each class has its own connection to a peer, which avoids head-of-line blocking.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ConnectionClass {
    /// Heartbeats and votes: tiny, and a leader's life depends on them.
    Heartbeat,
    /// Replication streams.
    Append,
    /// Snapshots and moving shards: bulk.
    Bulk,
    /// Clients' requests and everything else.
    Client,
}

/// An address that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The text is not `host:port`.
    #[error("address {address:?} is not host:port")]
    Address {
        /// The text.
        address: String,
        /// What the parser said.
        #[source]
        source: BoxError,
    },
    /// Nobody may listen there, or somebody already does.
    #[error("cannot listen on {address}: {source} (is another process using this port?)")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// Why not.
        #[source]
        source: std::io::Error,
    },
    /// The server ended with an error.
    #[error("the gRPC server on {address} failed")]
    Serve {
        /// Where.
        address: SocketAddr,
        /// Why.
        #[source]
        source: BoxError,
    },
}

/// A bound address that does not serve yet: bind first, learn the port, then build the node, then serve.
#[async_trait]
pub trait Listener: Send {
    /// Where it listens, with the port that was really given.
    fn address(&self) -> SocketAddr;

    /// Serves until `stop` is cancelled, then lets requests in flight finish.
    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError>;
}

/// Connects to other processes and listens for them.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// The service at `address` (`host:port`) for one class of traffic. Connects when first used, reconnects
    /// by itself; every caller of one address and class shares a connection. A deadline per call is the
    /// caller's duty.
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError>;

    /// Binds `address`; port 0 asks for any free one.
    async fn listen(&self, address: SocketAddr) -> Result<Box<dyn Listener>, NetworkError>;

    /// What answers for object stores; none: they are reached over HTTP, as they are.
    fn object_store_service(&self) -> Option<ObjectStoreService> {
        None
    }
}

/// HTTP/2 over TCP.
#[derive(Default)]
pub struct TcpNetwork {
    services: Mutex<HashMap<(String, ConnectionClass), GrpcService>>,
}

/// How long a connect may take.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a connection is probed on which calls wait in silence. One without calls is probed with the next
/// one.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the answer to a probe may take: a dead server is noticed in 4 s.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a server probes its clients. Dead ones take room; and a snapshot that a dead leader has half
/// sent holds up the next one's.
pub const SERVER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// HTTP/2 windows: the defaults (64 KiB) stall large values.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// HTTP/2's 16 KiB would cut a chunk of a moving shard into dozens of frames, each with system calls of its
/// own.
const FRAME_BYTES: u32 = 256 * 1024;
/// The most calls at a time on one connection; further ones wait. A node has a few with another one for each
/// group that both host, and of groups there are 1024 at most.
const CONCURRENT_STREAMS_MAX: u32 = 8192;

#[async_trait]
impl Network for TcpNetwork {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let mut services = self.services.lock();
        if let Some(service) = services.get(&(address.to_owned(), class)) {
            return Ok(service.clone());
        }
        let service = connect_tcp(address)?;
        services.insert((address.to_owned(), class), service.clone());
        Ok(service)
    }

    async fn listen(&self, address: SocketAddr) -> Result<Box<dyn Listener>, NetworkError> {
        let fail = |source| NetworkError::Listen { address, source };
        let socket = TcpListener::bind(address).await.map_err(fail)?;
        let address = socket.local_addr().map_err(fail)?;
        Ok(Box::new(TcpGrpcListener { socket, address }))
    }
}

fn connect_tcp(address: &str) -> Result<GrpcService, NetworkError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|source| NetworkError::Address { address: address.to_owned(), source: source.into() })?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES);
    Ok(BoxCloneSyncService::new(endpoint.connect_lazy().map_err(|error| CallError(error.into()))))
}

struct TcpGrpcListener {
    socket: TcpListener,
    address: SocketAddr,
}

#[async_trait]
impl Listener for TcpGrpcListener {
    fn address(&self) -> SocketAddr {
        self.address
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError> {
        let TcpGrpcListener { socket, address } = *self;
        Server::builder()
            .http2_keepalive_interval(Some(SERVER_KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .max_concurrent_streams(CONCURRENT_STREAMS_MAX)
            .add_routes(routes)
            .serve_with_incoming_shutdown(Acceptor::new(socket, accept::GRPC_LIMITS), stop.cancelled_owned())
            .await
            .map_err(|source| NetworkError::Serve { address, source: source.into() })
    }
}

/// Serves HTTP/1.1 to operators, with a lower connection limit than the gRPC port. Ends only with an error.
///
/// A connection is for one question: answers must say that it closes, and it is cut when its time is over.
pub async fn serve_http(socket: TcpListener, routes: Routes) -> Result<(), BoxError> {
    let acceptor = Acceptor::new(socket, accept::HTTP_LIMITS);
    Ok(Server::builder().accept_http1(true).add_routes(routes).serve_with_incoming(acceptor).await?)
}
