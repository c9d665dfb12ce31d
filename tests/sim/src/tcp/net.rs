//! The `Network` trait implemented with tonic's HTTP/2 stack over turmoil's sockets.
//!
//! Turmoil's TCP does not retransmit, so a connection that loses a segment hangs until a higher layer times
//! out. This exercises the production deadlines and keep-alives.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use async_trait::async_trait;
use flotilla_env::connections::Connections;
use flotilla_env::net::{
    CONNECT_TIMEOUT, CallError, ConnectionClass, GrpcService, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT,
    Listener, Network, NetworkError, SERVER_KEEPALIVE_INTERVAL,
};
use futures::stream;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::Uri;
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::transport::{Endpoint, Server};
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;
use turmoil::net::{TcpListener, TcpStream};

/// The HTTP/2 flow-control window. It is smaller than in production so that it fills up.
const WINDOW_BYTES: u32 = 256 * 1024;

/// The number of socket writes per directed link. It is global because a process runs only one seed.
static WRITE_COUNTS: Mutex<BTreeMap<(IpAddr, IpAddr), u64>> = Mutex::new(BTreeMap::new());

/// Returns the number of socket writes from `from` to `to` so far, including those that a fault dropped or
/// held.
pub(super) fn write_count(from: IpAddr, to: IpAddr) -> u64 {
    WRITE_COUNTS.lock().get(&(from, to)).copied().unwrap_or(0)
}

/// The network of one host. Must be used inside that host's tasks.
pub struct TurmoilNetwork {
    connections: Connections,
}

impl Default for TurmoilNetwork {
    fn default() -> Self {
        Self { connections: Connections::new(|address, _| connect(address)) }
    }
}

#[async_trait]
impl Network for TurmoilNetwork {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        self.connections.get(address, class)
    }

    async fn listen_simulated(&self, address: SocketAddr) -> Result<Option<Box<dyn Listener>>, NetworkError> {
        let socket =
            TcpListener::bind(address).await.map_err(|source| NetworkError::Listen { address, source })?;
        Ok(Some(Box::new(TurmoilListener { socket, address })))
    }
}

fn connect(address: &str) -> Result<GrpcService, NetworkError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|source| NetworkError::Address { address: address.to_owned(), source: source.into() })?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(false)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let connector = tower::service_fn(|uri: Uri| async move {
        let host = uri.host().unwrap_or_default().to_owned();
        let port = uri.port_u16().unwrap_or_default();
        Ok::<_, io::Error>(TokioIo::new(CountingStream::new(TcpStream::connect((host, port)).await?)))
    });
    let channel = endpoint.connect_with_connector_lazy(connector);
    Ok(BoxCloneSyncService::new(channel.map_err(|error| CallError(error.into()))))
}

struct TurmoilListener {
    socket: TcpListener,
    address: SocketAddr,
}

#[async_trait]
impl Listener for TurmoilListener {
    fn address(&self) -> SocketAddr {
        self.address
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError> {
        let TurmoilListener { socket, address } = *self;
        let incoming = stream::unfold(socket, |socket| async move {
            let accepted = socket.accept().await.map(|(stream, _)| CountingStream::new(stream));
            Some((accepted, socket))
        });
        Server::builder()
            .http2_keepalive_interval(Some(SERVER_KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming, stop.cancelled_owned())
            .await
            .map_err(|source| NetworkError::Serve { address, source: source.into() })
    }
}

/// A TCP stream that counts its writes and implements tonic's `Connected`.
struct CountingStream {
    stream: TcpStream,
    /// The local and the peer address.
    link: Option<(IpAddr, IpAddr)>,
}

impl CountingStream {
    fn new(stream: TcpStream) -> Self {
        let addresses = stream.local_addr().ok().zip(stream.peer_addr().ok());
        Self { stream, link: addresses.map(|(local, peer)| (local.ip(), peer.ip())) }
    }
}

impl Connected for CountingStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for CountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        if let (Poll::Ready(Ok(_)), Some(link)) = (&written, self.link) {
            *WRITE_COUNTS.lock().entry(link).or_default() += 1;
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
