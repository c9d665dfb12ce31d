//! The network interface through which gRPC calls leave and enter a process.
//!
//! The interface sits above HTTP/2. A [`Network`] hands out tower services that map an HTTP request to an
//! HTTP response, so tonic's generated clients work unchanged. A [`Listener`] serves a server's [`Routes`].
//! Production uses [`TcpNetwork`] and the listener of `flotilla-server`. The simulator connects clients to
//! routes in memory and drops, delays and duplicates the encoded frames.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flotilla_tls::{Dialer, Socket, Tls};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http::{Request, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::connections::{Connections, NODE_METADATA};
use crate::dns;
use crate::keepalive::{KeepaliveSocket, Remote};
use crate::progress::TRANSFER_TIME_MAX;
pub use crate::routes::{GrpcServer, ResponseFuture, Routes, respond};

/// A type-erased transport error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The transport error of a gRPC call. It wraps [`BoxError`] because the compiler cannot prove a bare boxed
/// error `'static` in tonic's generated code.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CallError(#[source] pub BoxError);

/// Returns whether `error` or one of its sources is a refused TCP connection.
pub fn is_connection_refused(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |cause| cause.source());
    causes.any(|cause| {
        let error = cause.downcast_ref::<io::Error>();
        error.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    })
}

/// Returns the root cause of `error` if it is a failure to connect, in which case nothing was sent.
pub fn connect_failure(error: &CallError) -> Option<String> {
    let causes = || std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source());
    let is_unsent = is_connection_refused(error) || causes().any(|cause| cause.is::<tonic::ConnectError>());
    causes().last().filter(|_| is_unsent).map(ToString::to_string)
}

/// A connection to one address, on which tonic's generated clients are built. Cheap to clone.
pub type GrpcService = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, CallError>;

/// An in-process service that handles HTTP requests in place of an object store. Cheap to clone.
pub type ObjectStoreService =
    BoxCloneSyncService<http::Request<bytes::Bytes>, http::Response<bytes::Bytes>, io::Error>;

/// A class of traffic. Each class has its own connection to a peer, which avoids head-of-line blocking.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ConnectionClass {
    /// Raft heartbeats and votes. They are small, and delaying them causes elections.
    Heartbeat,
    /// Raft log replication.
    Append,
    /// Snapshots and the chunks of shard moves.
    Bulk,
    /// The calls that a node relays for clients, and the probes with which a client decides to use a relay.
    Relay,
    /// The same for nodes. No user can use up the quota or the window of this connection.
    NodeRelay,
    /// Client requests and all other calls.
    Client,
    /// The long polls of a gateway's watches, each of which occupies a stream.
    Watch,
}

/// A failure to parse an address or to bind it.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The address is not of the form `host:port`.
    #[error("address {address:?} is not host:port")]
    Address {
        /// The invalid address.
        address: String,
        /// The parser's error.
        #[source]
        source: BoxError,
    },
    /// Binding failed, usually because the port is in use or permission was denied.
    #[error("cannot listen on {address}: {source} (is another process using this port?)")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
}

/// A bound socket that does not serve yet. Binding is a separate step so that a node can learn its port
/// before it builds its services.
#[async_trait]
pub trait Listener: Send {
    /// Returns the bound address. If port 0 was requested, it holds the assigned port.
    fn address(&self) -> SocketAddr;

    /// Serves `routes` until `stop` is cancelled, then lets requests in flight finish.
    ///
    /// # Errors
    /// Returns [`NetworkError::Listen`] if a simulated address is in use.
    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError>;
}

/// Connects to other processes.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Returns the connection to `address` (`host:port`) for one class of traffic.
    ///
    /// The connection is opened on first use and reopened automatically. All callers with the same address
    /// and class share it. Calls have no timeout unless the caller sets one.
    ///
    /// # Errors
    /// Returns [`NetworkError::Address`] if `address` is malformed. An unreachable peer fails the calls
    /// instead.
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError>;

    /// Returns when a slow transfer last advanced on that connection, in either direction. A connection that
    /// keeps up with its traffic reports nothing. A network that wraps another must pass the question on.
    fn last_progress(&self, _address: &str, _class: ConnectionClass) -> Option<Instant> {
        None
    }

    /// Reports that a stream to `address` has fallen silent. A network that can relay calls then searches
    /// for a path that works.
    fn suspect(&self, _address: &str) {}

    /// Resolves when new calls to `address` take another path, to whether that path is a relay. The holder
    /// of a long-lived stream then opens a new one.
    fn path_changed(&self, _address: &str) -> BoxFuture<'static, bool> {
        Box::pin(std::future::pending())
    }

    /// Binds `address` on a simulated network. Returns `None` if servers listen on real TCP sockets.
    ///
    /// # Errors
    /// Returns [`NetworkError::Listen`] if the address cannot be bound.
    async fn listen_simulated(
        &self,
        _address: SocketAddr,
    ) -> Result<Option<Box<dyn Listener>>, NetworkError> {
        Ok(None)
    }

    /// Returns a simulated object store, or `None` if object stores are reached over real HTTP.
    fn object_store_service(&self) -> Option<ObjectStoreService> {
        None
    }
}

/// HTTP/2 over TCP, with or without TLS.
pub struct TcpNetwork {
    connections: Connections,
    progress: Arc<Mutex<ProgressTimes>>,
}

/// When each connection last reported progress, if that was recently.
type ProgressTimes = HashMap<(String, ConnectionClass), Instant>;
/// Records the progress of one connection.
type OnProgress = Arc<dyn Fn() + Send + Sync>;

impl TcpNetwork {
    pub(crate) fn new(tls: Option<Tls>) -> Self {
        let progress = Arc::new(Mutex::new(ProgressTimes::new()));
        let times = progress.clone();
        let connections = Connections::new(move |address, class| {
            let times = times.clone();
            let key = (address.to_owned(), class);
            let on_progress = move || {
                let mut times = times.lock();
                if times.insert(key.clone(), Instant::now()).is_none() {
                    times.retain(|_, at| at.elapsed() < TRANSFER_TIME_MAX);
                }
            };
            connect_tcp(address, tls.as_ref(), Arc::new(on_progress))
        });
        Self { connections, progress }
    }
}

impl Default for TcpNetwork {
    fn default() -> Self {
        Self::new(None)
    }
}

/// The timeout for opening a TCP connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection to a known host waits for a lookup. It is below the timeouts of a fast failover.
const LOOKUP_WAIT: Duration = Duration::from_millis(50);
/// How long a client connection with calls in flight may be silent before it sends an HTTP/2 ping. Idle
/// connections are not pinged.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the other side may stay silent after a ping; see [`crate::keepalive`]. With
/// [`KEEPALIVE_INTERVAL`], a client detects a dead server in 4 s.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a server pings its clients. Until it is detected, a dead client counts against the connection
/// limit, and a dead leader's half-sent snapshot blocks the next leader's snapshot.
pub const SERVER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// The HTTP/2 flow control window of a stream. The default of 64 KiB stalls large values.
pub const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The HTTP/2 flow control window of a connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// The maximum HTTP/2 frame size. The default of 16 KiB would split a chunk of a shard move into dozens of
/// frames, each with its own system calls.
pub const FRAME_BYTES: u32 = 256 * 1024;

impl Network for TcpNetwork {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        self.connections.close_idle();
        self.connections.get(address, class)
    }

    fn last_progress(&self, address: &str, class: ConnectionClass) -> Option<Instant> {
        self.progress.lock().get(&(address.to_owned(), class)).copied()
    }
}

fn connect_tcp(
    address: &str,
    tls: Option<&Tls>,
    on_progress: OnProgress,
) -> Result<GrpcService, NetworkError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|source| NetworkError::Address { address: address.to_owned(), source: source.into() })?
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(TRANSFER_TIME_MAX)
        .keep_alive_while_idle(false)
        // A late response to a cancelled call counts as an error, and by default the 1025th in the life of a
        // connection closes it.
        .http2_max_local_error_reset_streams(None::<usize>)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES);
    if let Some(tls) = tls {
        return Ok(connect_tls(tls, endpoint, address, on_progress));
    }
    let channel = lazy_channel(&endpoint, None, on_progress);
    Ok(BoxCloneSyncService::new(channel.map_err(|error| CallError(error.into()))))
}

/// Returns a service that calls `endpoint`, whose `host:port` is `address`, over TLS.
///
/// Requests that name different recipients use different connections, so the handshake has checked the
/// recipient before any of them is sent. After a reload, new calls use new connections, and the old ones
/// close when their calls have ended.
fn connect_tls(tls: &Tls, endpoint: Endpoint, address: &str, on_progress: OnProgress) -> GrpcService {
    let tls = tls.clone();
    let address = Arc::<str>::from(address);
    let channels = Arc::new(Mutex::new((tls.generation(), HashMap::<Option<u64>, Channel>::new())));
    GrpcService::new(tower::service_fn(move |request: Request<Body>| {
        let node = request.headers().get(NODE_METADATA).and_then(|node| node.to_str().ok()?.parse().ok());
        let mut channels = channels.lock();
        let generation = tls.generation();
        if channels.0 != generation {
            *channels = (generation, HashMap::new());
        }
        let channel = channels.1.entry(node).or_insert_with(|| {
            let dialer = Dialer { tls: tls.clone(), address: address.clone(), node };
            lazy_channel(&endpoint, Some(dialer), on_progress.clone())
        });
        channel.clone().oneshot(request).map_err(|error| CallError(error.into()))
    }))
}

fn lazy_channel(endpoint: &Endpoint, tls: Option<Dialer>, on_progress: OnProgress) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| {
        dial(uri, tls.clone(), on_progress.clone())
    }))
}

async fn dial(
    uri: Uri,
    tls: Option<Dialer>,
    on_progress: OnProgress,
) -> Result<TokioIo<Box<dyn Socket>>, BoxError> {
    let socket = open_socket(uri).await?;
    let socket: Box<dyn Socket> = match tls {
        Some(dialer) => dialer.connect(socket).await?,
        None => Box::new(socket),
    };
    let socket: Box<dyn Socket> =
        Box::new(KeepaliveSocket::new(socket, Remote::Server, move || on_progress()));
    Ok(TokioIo::new(socket))
}

async fn open_socket(uri: Uri) -> Result<TcpStream, BoxError> {
    let dns::Resolved { addresses, stale } =
        dns::resolve(uri.host().unwrap_or_default(), LOOKUP_WAIT).await?;
    let resolver =
        tower::service_fn(move |_| std::future::ready(io::Result::Ok(addresses.clone().into_iter())));
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let error = match tcp.oneshot(uri).await {
        Ok(socket) => return Ok(socket.into_inner()),
        Err(error) => error,
    };
    let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref::<io::Error>());
    Err(match cause.zip(stale) {
        // The kind must stay, because a refused connection starts a fast failover.
        Some((cause, lookup)) => {
            io::Error::new(cause.kind(), format!("{cause} at the last known address, and {lookup}")).into()
        }
        None => error.into(),
    })
}
