//! The accept loop of a node's ports, which bounds what unauthenticated peers can hold.
//!
//! * Each port has [`ConnectionLimits`]: a maximum number of connections, which is also capped at a fraction
//!   of the process's file descriptor limit. A node that cannot open a log file has to stop.
//! * A new connection must complete a handshake within a timeout. On the gRPC port the handshake is the
//!   HTTP/2 preface; after it, the server's keep-alive detects dead peers. On the HTTP port the handshake
//!   never completes, so the timeout bounds the whole connection.
//! * At the limit, the [`Acceptor`] evicts the oldest connection that has not completed its handshake. If
//!   there is none, it refuses the new connection. Idle sockets therefore cannot lock clients out.
//! * Each connection gets a [`ClientQuota`], and is closed if the quota says so.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep, sleep};
use tokio_stream::Stream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use crate::quota::{ClientQuota, NodeQuota};

/// The limits on the connections to one port.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionLimits {
    /// The most connections at a time.
    connections: usize,
    /// The port accepts at most the process's file descriptor limit divided by this number.
    fd_limit_divisor: usize,
    /// The number of bytes that a peer must send to complete its handshake.
    handshake_bytes: usize,
    /// The time allowed for the handshake.
    handshake_timeout: Duration,
}

/// The limits of the gRPC port, for clients and other nodes. The HTTP/2 preface is 24 bytes long.
pub(crate) const GRPC_LIMITS: ConnectionLimits = ConnectionLimits {
    connections: 16384,
    fd_limit_divisor: 2,
    handshake_bytes: 24,
    handshake_timeout: Duration::from_secs(10),
};
/// The limits of the HTTP port, where each connection carries one short request. The timeout leaves a handler
/// enough time to try every controller replica, even if none responds.
pub(crate) const HTTP_LIMITS: ConnectionLimits = ConnectionLimits {
    connections: 128,
    fd_limit_divisor: 8,
    handshake_bytes: usize::MAX,
    handshake_timeout: Duration::from_secs(30),
};

impl ConnectionLimits {
    // Reads the file descriptor limit on every call, because an operator may change it at run time.
    fn connections_max(self) -> usize {
        let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
        self.connections.min(files.unwrap_or(usize::MAX) / self.fd_limit_divisor)
    }
}

/// The delay after a failed `accept`, which would otherwise fail again at once.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The minimum interval between warnings in the log.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// The stream of a socket's accepted connections. It never ends, and it logs errors instead of yielding them.
pub(crate) struct Acceptor {
    socket: TcpListener,
    limits: ConnectionLimits,
    quota: Arc<NodeQuota>,
    open: Arc<AtomicUsize>,
    /// Connections that may not have completed their handshake, oldest first.
    pending: VecDeque<Weak<ConnectionPermit>>,
    retry_delay: Option<Pin<Box<Sleep>>>,
    warned_at: Option<Instant>,
}

impl Acceptor {
    pub(crate) fn new(socket: TcpListener, limits: ConnectionLimits) -> Self {
        Self {
            socket,
            limits,
            quota: Arc::default(),
            open: Arc::default(),
            pending: VecDeque::new(),
            retry_delay: None,
            warned_at: None,
        }
    }

    pub(crate) fn with_quota(self, quota: NodeQuota) -> Self {
        Self { quota: Arc::new(quota), ..self }
    }

    fn admit(&mut self, stream: TcpStream) -> Option<Connection> {
        if self.open.load(Ordering::Acquire) >= self.limits.connections_max() && !self.evict() {
            let hint = match self.limits.connections_max() < self.limits.connections {
                true => "; raise the open file limit (ulimit -n) to allow more",
                false => "",
            };
            self.warn(&format!("connection limit reached: refusing a new connection{hint}"), None);
            return None;
        }
        // Nagle's algorithm would delay small responses by 40 ms.
        drop(stream.set_nodelay(true));
        let permit = ConnectionPermit::acquire(&self.open);
        self.pending.push_back(Arc::downgrade(&permit));
        self.prune_pending();
        Some(Connection::new(stream, permit, self.quota.connect(), self.limits))
    }

    // Drops the leading entries that can no longer be evicted, because they are closed or established.
    fn prune_pending(&mut self) {
        while self
            .pending
            .front()
            .is_some_and(|permit| permit.upgrade().is_none_or(|permit| permit.is_established_or_released()))
        {
            self.pending.pop_front();
        }
    }

    // Evicts the oldest connection that has not completed its handshake, and returns whether there was one.
    // Its permit is released at once; its socket closes when the server next polls it.
    fn evict(&mut self) -> bool {
        while let Some(permit) = self.pending.pop_front() {
            if let Some(permit) = permit.upgrade().filter(|permit| !permit.is_established_or_released()) {
                permit.release();
                permit.evicted.cancel();
                return true;
            }
        }
        false
    }

    fn warn(&mut self, message: &str, error: Option<&io::Error>) {
        let now = Instant::now();
        if self.warned_at.is_none_or(|last| now - last >= WARN_INTERVAL) {
            self.warned_at = Some(now);
            let open = self.open.load(Ordering::Relaxed);
            tracing::warn!(
                open,
                max = self.limits.connections_max(),
                error = error.map(tracing::field::display),
                "{message}"
            );
        }
    }
}

impl Stream for Acceptor {
    type Item = io::Result<Connection>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let acceptor = self.get_mut();
        loop {
            if let Some(delay) = &mut acceptor.retry_delay {
                ready!(delay.as_mut().poll(cx));
                acceptor.retry_delay = None;
            }
            match ready!(acceptor.socket.poll_accept(cx)) {
                Ok((stream, _)) => {
                    if let Some(connection) = acceptor.admit(stream) {
                        return Poll::Ready(Some(Ok(connection)));
                    }
                }
                Err(error) => {
                    acceptor.warn("cannot accept connections", Some(&error));
                    acceptor.retry_delay = Some(Box::pin(sleep(RETRY_DELAY)));
                }
            }
        }
    }
}

/// One connection's share of the limit.
struct ConnectionPermit {
    open: Arc<AtomicUsize>,
    /// Whether this permit is still counted in `open`.
    counted: AtomicBool,
    /// Whether the connection has completed its handshake.
    established: AtomicBool,
    evicted: CancellationToken,
}

impl ConnectionPermit {
    fn acquire(open: &Arc<AtomicUsize>) -> Arc<Self> {
        open.fetch_add(1, Ordering::AcqRel);
        let (counted, established) = (AtomicBool::new(true), AtomicBool::new(false));
        Arc::new(Self { open: open.clone(), counted, established, evicted: CancellationToken::new() })
    }

    fn is_established_or_released(&self) -> bool {
        self.established.load(Ordering::Acquire) || !self.counted.load(Ordering::Acquire)
    }

    fn release(&self) {
        if self.counted.swap(false, Ordering::AcqRel) {
            self.open.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.release();
    }
}

/// An accepted connection.
pub(crate) struct Connection {
    stream: TcpStream,
    permit: Arc<ConnectionPermit>,
    quota: ClientQuota,
    /// `None` once the handshake is complete.
    handshake: Option<Handshake>,
}

/// A handshake in progress.
struct Handshake {
    /// The number of bytes still to be received.
    bytes: usize,
    timeout: Pin<Box<Sleep>>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Connection {
    fn new(
        stream: TcpStream,
        permit: Arc<ConnectionPermit>,
        quota: ClientQuota,
        limits: ConnectionLimits,
    ) -> Self {
        let evicted = Box::pin(permit.evicted.clone().cancelled_owned());
        let handshake = Handshake {
            bytes: limits.handshake_bytes,
            timeout: Box::pin(sleep(limits.handshake_timeout)),
            evicted,
        };
        Self { stream, permit, quota, handshake: Some(handshake) }
    }

    // Fails once the handshake has timed out or the connection is evicted. Writes and flushes check this too,
    // because a server that is blocked on writing a response does not read.
    fn check_handshake(&mut self, cx: &mut Context<'_>) -> io::Result<&mut TcpStream> {
        let expired = self.handshake.as_mut().is_some_and(|handshake| {
            handshake.timeout.as_mut().poll(cx).is_ready() || handshake.evicted.as_mut().poll(cx).is_ready()
        });
        self.quota.wake_on_eviction(cx.waker());
        if expired || self.quota.is_evicted() {
            Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out or was evicted"))
        } else {
            Ok(&mut self.stream)
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let polled = Pin::new(this.check_handshake(cx)?).poll_read(cx, buffer);
        if let Some(handshake) = &mut this.handshake {
            handshake.bytes = handshake.bytes.saturating_sub(buffer.filled().len() - before);
            if handshake.bytes == 0 {
                this.permit.established.store(true, Ordering::Release);
                this.handshake = None;
            }
        }
        polled
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self.get_mut().check_handshake(cx)?).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().check_handshake(cx)?).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(self.get_mut().check_handshake(cx)?).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl Connected for Connection {
    type ConnectInfo = ClientQuota;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.quota.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_stream::StreamExt;

    use super::*;

    async fn pair(acceptor: &mut Acceptor) -> (TcpStream, Connection) {
        let address = acceptor.socket.local_addr().expect("bound");
        let client = TcpStream::connect(address).await.expect("connect");
        (client, acceptor.next().await.expect("the stream never ends").expect("accept"))
    }

    async fn acceptor(limits: ConnectionLimits) -> Acceptor {
        Acceptor::new(TcpListener::bind("127.0.0.1:0").await.expect("a free port"), limits)
    }

    #[tokio::test]
    async fn evicts_oldest_connection_without_handshake() {
        let mut acceptor = acceptor(GRPC_LIMITS).await;
        let (mut established, mut first) = pair(&mut acceptor).await;
        established.write_all(&[7; GRPC_LIMITS.handshake_bytes]).await.expect("write");
        first.read_exact(&mut [0; GRPC_LIMITS.handshake_bytes]).await.expect("read the preface");
        let (_idle, mut second) = pair(&mut acceptor).await;
        let (_also_idle, mut third) = pair(&mut acceptor).await;
        assert_eq!(acceptor.open.load(Ordering::Relaxed), 3);

        assert!(acceptor.evict(), "an idle connection is evictable");
        assert_eq!(acceptor.open.load(Ordering::Relaxed), 2, "eviction releases the permit at once");
        assert_eq!(second.read_u8().await.expect_err("evicted").kind(), io::ErrorKind::TimedOut);
        assert!(acceptor.evict() && third.read_u8().await.is_err());
        assert!(!acceptor.evict(), "an established connection is not evictable");
        established.write_all(b"x").await.expect("write");
        assert_eq!(first.read_u8().await.expect("the connection is still open"), b'x');
        drop((first, second, third));
        assert_eq!(acceptor.open.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn incomplete_handshake_times_out() {
        let mut acceptor = acceptor(GRPC_LIMITS).await;
        let (mut client, mut connection) = pair(&mut acceptor).await;
        client.write_all(&[7; GRPC_LIMITS.handshake_bytes - 1]).await.expect("write");
        connection.read_exact(&mut [0; GRPC_LIMITS.handshake_bytes - 1]).await.expect("read");
        tokio::time::pause();
        tokio::time::advance(GRPC_LIMITS.handshake_timeout).await;
        assert_eq!(connection.read_u8().await.expect_err("timed out").kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn http_connection_stays_evictable() {
        let mut acceptor = acceptor(HTTP_LIMITS).await;
        let (mut client, mut connection) = pair(&mut acceptor).await;
        client.write_all(&[7; 1000]).await.expect("write");
        connection.read_exact(&mut [0; 1000]).await.expect("read");
        connection.write_all(b"response").await.expect("write before the timeout");
        assert!(acceptor.evict(), "an HTTP connection is always evictable");
        assert_eq!(connection.write_u8(1).await.expect_err("evicted").kind(), io::ErrorKind::TimedOut);
    }
}
