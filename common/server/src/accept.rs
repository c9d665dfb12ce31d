//! The accept loop of a node's ports, which bounds what unauthenticated peers can hold.
//!
//! * A node of `flotilla up` first refuses the host's other accounts ([`owner`]), which therefore hold no
//!   connection and evict none.
//! * Each port has [`ConnectionLimits`]: a maximum number of connections, which is also capped at a fraction
//!   of the process's file descriptor limit. A node that cannot open a log file has to stop.
//! * A new connection must complete a handshake within a timeout. On the gRPC port the handshake is the
//!   HTTP/2 preface; after it, the server's keep-alive detects dead peers. On the HTTP port the handshake
//!   never completes. Instead, the timeout starts again whenever the connection makes progress
//!   ([`ProgressTracker`]), and a connection that is in use is evicted only after those that are not.
//!   Between two requests it may be idle for longer, unless it is not evictable and the port is crowded.
//!   On the Redis port the handshake is the first byte. It has no timeout, because clients open the
//!   connections of a pool long before they use them.
//!   A connection to the etcd port follows the rules of the gRPC or the HTTP port, by its first bytes.
//! * At the limit, the [`Acceptor`] evicts the oldest connection that has not completed its handshake. If
//!   there is none, it refuses the new connection. Idle sockets therefore cannot lock clients out. A
//!   connection with a watch is never evicted.
//! * Each connection gets a [`ClientQuota`], and is closed if the quota says so.
//! * A TLS handshake comes first and has the same timeout. It runs in a task of its own, and its connection
//!   counts against the limit and can be evicted meanwhile.
//! * With TLS, a client's connection also stays evictable, and does not count as in use, until one of its
//!   requests has been authenticated. That has no timeout, because health checks need no credentials. From
//!   then on it is not evicted, on any port, and counts against its user's
//!   [share](flotilla_types::shares) instead.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flotilla_env::tls::{Certificate, Socket, Tls};
use flotilla_types::shares::ResourceKind;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_stream::Stream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::http_server::{Handling, ProgressTracker};
use crate::owner::{self, Refusal};
use crate::quota::{ClientQuota, NodeQuota};
use crate::{Port, tls};

/// The limits on the connections to one port.
#[derive(Clone, Copy)]
struct ConnectionLimits {
    /// The most connections at a time.
    connections: usize,
    /// The port accepts at most the process's file descriptor limit divided by this number.
    fd_limit_divisor: usize,
    /// The number of bytes that a peer must send to complete its handshake.
    handshake_bytes: usize,
    /// The time allowed for the handshake.
    handshake_timeout: Duration,
    /// What `handshake_timeout` applies to, besides the TLS handshake.
    timed: Timed,
    /// What the port sends to a client that it refuses.
    refusal: &'static [u8],
    /// What a connection counts as in its user's share.
    resource: ResourceKind,
}

/// What a port's handshake timeout limits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Timed {
    /// The time until the handshake's bytes have arrived.
    Handshake,
    /// The time between two steps of progress.
    Progress,
    /// Nothing.
    Nothing,
}

/// The limits of the clients' gRPC port. The HTTP/2 preface is 24 bytes long, and a client that is busy with
/// other work sends it late.
const GRPC_LIMITS: ConnectionLimits = ConnectionLimits {
    connections: 16384,
    fd_limit_divisor: 3,
    handshake_bytes: 24,
    handshake_timeout: Duration::from_secs(20),
    timed: Timed::Handshake,
    refusal: b"",
    resource: ResourceKind::GrpcConnections,
};
/// The limits of the peer port, to which each other node opens one connection per class of traffic. Clients
/// that use up their port's connections therefore cannot keep nodes apart.
const PEER_LIMITS: ConnectionLimits =
    ConnectionLimits { fd_limit_divisor: 6, handshake_timeout: Duration::from_secs(10), ..GRPC_LIMITS };
/// The limits of the HTTP port. The timeout does not apply while a handler works on a complete request.
const HTTP_LIMITS: ConnectionLimits = ConnectionLimits {
    connections: 1024,
    fd_limit_divisor: 8,
    handshake_bytes: usize::MAX,
    handshake_timeout: Duration::from_secs(30),
    timed: Timed::Progress,
    refusal: concat!(
        "HTTP/1.1 429 Too Many Requests\r\n",
        "content-type: application/json\r\nretry-after: 1\r\nconnection: close\r\n\r\n",
        r#"{"error":"the node has reached its limit of HTTP connections: retry, or use another node","#,
        r#""code":"OVERLOADED","retryable":true}"#,
    )
    .as_bytes(),
    resource: ResourceKind::HttpConnections,
};
/// The limits of the Redis port.
const REDIS_LIMITS: ConnectionLimits = ConnectionLimits {
    fd_limit_divisor: 16,
    handshake_bytes: 1,
    timed: Timed::Nothing,
    refusal: b"-ERR max number of clients reached\r\n",
    resource: ResourceKind::RedisConnections,
    ..GRPC_LIMITS
};
/// The limits of the etcd port.
const ETCD_LIMITS: ConnectionLimits = ConnectionLimits { fd_limit_divisor: 24, ..GRPC_LIMITS };
/// The start of the HTTP/2 preface. No method of HTTP/1.1 starts like it.
const HTTP2_START: [u8; 3] = *b"PRI";

impl ConnectionLimits {
    // Reads the file descriptor limit on every call, because an operator may change it at run time.
    fn connections_max(self) -> usize {
        let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
        self.connections.min(files.unwrap_or(usize::MAX) / self.fd_limit_divisor)
    }

    /// Returns whether `open` connections are close to the whole share of one user, which is 7/16.
    fn is_crowded(self, open: usize) -> bool {
        8 * open > 3 * self.connections_max()
    }
}

/// The delay after a failed `accept`, which would otherwise fail again at once.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most refused connections that stay open until their clients have read the reason, and for how long.
const REFUSALS_MAX: usize = 16;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The reply of a full HTTP port to a liveness probe. A refusal would make an orchestrator restart the node.
const ALIVE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\nconnection: close\r\n\r\nok\n";

async fn is_liveness_probe(stream: &mut Box<dyn Socket>) -> bool {
    const PROBE: &[u8] = b"GET /healthz ";
    let mut start = [0_u8; PROBE.len()];
    let _ = timeout(REFUSAL_TIMEOUT / 4, stream.read_exact(&mut start)).await;
    start.as_slice() == PROBE
}

/// The stream of a socket's accepted connections. It never ends, and it logs errors instead of yielding them.
pub(crate) struct Acceptor {
    socket: TcpListener,
    port: Port,
    limits: ConnectionLimits,
    quota: Arc<NodeQuota>,
    open: Arc<AtomicUsize>,
    /// Connections that may be evictable, oldest first.
    pending: VecDeque<Weak<ConnectionPermit>>,
    tls: Option<Tls>,
    /// Whether a connection is anonymous until a request has been authenticated.
    needs_credentials: bool,
    /// The TLS handshakes in progress, each of which holds a permit, and the refusals.
    tls_handshakes: JoinSet<Option<Connection>>,
    refusals: Arc<Semaphore>,
    retry_delay: Option<Pin<Box<Sleep>>>,
}

impl Acceptor {
    pub(crate) fn new(socket: TcpListener, port: Port, tls: Option<Tls>, quota: Arc<NodeQuota>) -> Self {
        let mut limits = match port {
            Port::Client => GRPC_LIMITS,
            Port::Peer => PEER_LIMITS,
            Port::Http => HTTP_LIMITS,
            Port::Redis => REDIS_LIMITS,
            Port::Etcd => ETCD_LIMITS,
        };
        limits.connections = limits.connections.min(quota.connections_max());
        Self {
            socket,
            port,
            limits,
            quota,
            open: Arc::default(),
            pending: VecDeque::new(),
            // On the peer port, the TLS handshake authenticates the caller.
            needs_credentials: tls.is_some() && port != Port::Peer,
            tls,
            tls_handshakes: JoinSet::new(),
            refusals: Arc::new(Semaphore::new(REFUSALS_MAX)),
            retry_delay: None,
        }
    }

    // Returns `None` if the connection is refused, or if it needs a TLS handshake first.
    fn admit(&mut self, stream: TcpStream) -> Option<Connection> {
        if let Some(Err(refusal)) = self.quota.owner_only.map(|owners| owner::check(owners, &stream)) {
            if let Refusal::Denied(message) = refusal
                && let Ok(permit) = self.refusals.clone().try_acquire_owned()
            {
                self.spawn_refusal(permit, owner::deny(self.port, stream, message));
            }
            return None;
        }
        if self.open.load(Ordering::Acquire) >= self.limits.connections_max() && !self.evict() {
            let hint = match self.limits.connections_max() < self.limits.connections {
                true => "; raise the open file limit (ulimit -n) to allow more",
                false if self.limits.connections == self.quota.connections_max() => {
                    "; the limit follows from --memory-limit-bytes"
                }
                false => "",
            };
            self.warn(&format!("connection limit reached: refusing a new connection{hint}"), None);
            self.refuse(stream);
            return None;
        }
        // Nagle's algorithm would delay small responses by 40 ms.
        drop(stream.set_nodelay(true));
        let quota = self.quota.connect_from(stream.peer_addr().ok());
        quota.set_port(self.limits.resource, self.limits.connections_max());
        let permit = ConnectionPermit::acquire(&self.open, quota, self.needs_credentials);
        self.pending.push_back(Arc::downgrade(&permit));
        self.prune_pending();
        let limits = self.limits;
        let local_address = stream.local_addr().ok();
        let port = self.port;
        let Some(tls) = self.tls.clone() else {
            return Some(Connection::new(Box::new(stream), local_address, permit, limits));
        };
        self.tls_handshakes.spawn(async move {
            let handshake = timeout(limits.handshake_timeout, Box::pin(tls::accept(tls, port, stream)));
            let tls::Secured { stream, certificate, is_http2 } =
                permit.evicted.run_until_cancelled(handshake).await?.ok()??;
            let connection = Connection::new(stream, local_address, permit, limits);
            Some(Connection { certificate, is_http2, expects_plaintext: false, ..connection })
        });
        None
    }

    // Tells a client that the port is full, if its protocol has a way to.
    fn refuse(&mut self, stream: TcpStream) {
        let refusal = self.limits.refusal;
        let tls = self.tls.clone();
        let Some(permit) = self.refusals.clone().try_acquire_owned().ok().filter(|_| !refusal.is_empty())
        else {
            if tls.is_none() {
                // The socket does not block, and its buffer is empty.
                drop(stream.into_std().and_then(|mut stream| stream.write(refusal)));
            }
            return;
        };
        let port = self.port;
        let is_http = self.limits.resource == ResourceKind::HttpConnections;
        let answer = async move {
            let mut stream: Box<dyn Socket> = match tls {
                Some(tls) => tls::accept(tls, port, stream).await?.stream,
                None => Box::new(stream),
            };
            let reply = if is_http && is_liveness_probe(&mut stream).await { ALIVE } else { refusal };
            stream.write_all(reply).await.ok()?;
            stream.shutdown().await.ok()?;
            // Closing a socket with unread data resets it, and the client could lose the refusal.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok()
        };
        self.spawn_refusal(permit, answer);
    }

    fn spawn_refusal(&mut self, permit: OwnedSemaphorePermit, answer: impl Future + Send + 'static) {
        let answer = Box::pin(answer);
        self.tls_handshakes.spawn(async move {
            drop(timeout(REFUSAL_TIMEOUT, answer).await);
            drop(permit);
            None
        });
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
        // A long-lived HTTP connection at the front must not keep the entries of closed ones behind it.
        if self.pending.len() > 2 * self.limits.connections {
            self.pending.retain(|permit| permit.upgrade().is_some_and(|p| !p.is_established_or_released()));
        }
    }

    // Evicts the oldest connection that is not established, and returns whether there was one.
    // Its permit is released at once; its socket closes when the server next polls it.
    // A connection that was used since it was last considered gets a second chance, as in the CLOCK cache.
    fn evict(&mut self) -> bool {
        let mut second_chances = self.pending.len();
        for _ in 0..2 * self.pending.len() {
            let Some(permit) = self.pending.pop_front() else { break };
            if let Some(permit) = permit.upgrade().filter(|permit| !permit.is_established_or_released()) {
                if permit.quota.has_watches() {
                    self.pending.push_back(Arc::downgrade(&permit));
                    continue;
                }
                if permit.used.swap(false, Ordering::Relaxed) && !permit.is_anonymous() && second_chances > 0
                {
                    second_chances -= 1;
                    self.pending.push_back(Arc::downgrade(&permit));
                    continue;
                }
                permit.release();
                permit.evicted.cancel();
                return true;
            }
        }
        false
    }

    /// Logs a warning. The node's log limits their rate.
    fn warn(&self, message: &str, error: Option<&io::Error>) {
        tracing::warn!(
            open = self.open.load(Ordering::Relaxed),
            max = self.limits.connections_max(),
            error = error.map(tracing::field::display),
            "{message}"
        );
    }
}

impl Stream for Acceptor {
    type Item = io::Result<Connection>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let acceptor = self.get_mut();
        loop {
            while let Poll::Ready(Some(finished)) = acceptor.tls_handshakes.poll_join_next(cx) {
                if let Ok(Some(connection)) = finished {
                    return Poll::Ready(Some(Ok(connection)));
                }
            }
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
    handshake_done: AtomicBool,
    needs_credentials: bool,
    quota: ClientQuota,
    /// Whether an HTTP connection has made progress since the [`Acceptor`] last considered evicting it.
    used: AtomicBool,
    evicted: CancellationToken,
}

impl ConnectionPermit {
    fn acquire(open: &Arc<AtomicUsize>, quota: ClientQuota, needs_credentials: bool) -> Arc<Self> {
        open.fetch_add(1, Ordering::AcqRel);
        let counted = AtomicBool::new(true);
        let handshake_done = AtomicBool::new(false);
        let used = AtomicBool::new(false);
        let evicted = CancellationToken::new();
        let open = open.clone();
        Arc::new(Self { open, counted, handshake_done, needs_credentials, quota, used, evicted })
    }

    fn is_anonymous(&self) -> bool {
        self.needs_credentials && !self.quota.is_authenticated()
    }

    fn is_established(&self) -> bool {
        if self.needs_credentials {
            self.quota.is_authenticated()
        } else {
            self.handshake_done.load(Ordering::Acquire)
        }
    }

    fn is_established_or_released(&self) -> bool {
        self.is_established() || !self.counted.load(Ordering::Acquire)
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
        self.quota.disconnect();
    }
}

/// An accepted connection. Its reads and writes fail once it has timed out or been evicted.
pub struct Connection {
    stream: Box<dyn Socket>,
    local_address: Option<SocketAddr>,
    /// The certificate that the client presented in the TLS handshake.
    certificate: Option<Certificate>,
    /// Whether the TLS handshake has selected HTTP/2.
    is_http2: bool,
    /// What [`Self::detect_http2`] has read, which the next read returns.
    unread: Vec<u8>,
    /// Whether the port has no TLS and nothing has been read yet.
    expects_plaintext: bool,
    permit: Arc<ConnectionPermit>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    /// `None` once the handshake is complete.
    handshake: Option<Handshake>,
    /// Set only if the connection uses HTTP/1.1.
    pub(crate) handling: Option<Arc<Handling>>,
}

/// A handshake in progress.
struct Handshake {
    /// The number of bytes still to be received.
    bytes: usize,
    timeout: Option<Pin<Box<Sleep>>>,
    progress: Option<ProgressTracker>,
    limits: ConnectionLimits,
}

impl Handshake {
    fn new(limits: ConnectionLimits) -> Self {
        Self {
            bytes: limits.handshake_bytes,
            timeout: (limits.timed != Timed::Nothing).then(|| Box::pin(sleep(limits.handshake_timeout))),
            progress: (limits.timed == Timed::Progress).then(ProgressTracker::default),
            limits,
        }
    }

    /// Returns whether the timeout has expired. It starts again if an HTTP connection is not stalled.
    fn has_expired(
        &mut self,
        cx: &mut Context<'_>,
        handling: Option<&Handling>,
        permit: &ConnectionPermit,
    ) -> bool {
        let Some(timeout) = &mut self.timeout else { return false };
        while timeout.as_mut().poll(cx).is_ready() {
            let Some((handling, tracker)) = handling.zip(self.progress.as_mut()) else { return true };
            if !handling.is_waiting_for_handler() {
                let is_in_the_way =
                    permit.is_established() && self.limits.is_crowded(permit.open.load(Ordering::Relaxed));
                if is_in_the_way
                    || handling.is_waiting_for_body()
                    || !tracker.may_stay_idle(self.limits.handshake_timeout)
                {
                    return true;
                }
                permit.used.store(false, Ordering::Relaxed);
            }
            timeout.as_mut().reset(Instant::now() + self.limits.handshake_timeout);
        }
        false
    }
}

impl Connection {
    fn new(
        stream: Box<dyn Socket>,
        local_address: Option<SocketAddr>,
        permit: Arc<ConnectionPermit>,
        limits: ConnectionLimits,
    ) -> Self {
        let evicted = Box::pin(permit.evicted.clone().cancelled_owned());
        let handshake = Some(Handshake::new(limits));
        Self {
            stream,
            local_address,
            certificate: None,
            is_http2: false,
            unread: Vec::new(),
            expects_plaintext: true,
            permit,
            evicted,
            handshake,
            handling: None,
        }
    }

    /// Returns whether a new connection uses HTTP/2. If not, it gets the timeouts of the HTTP port.
    pub(crate) async fn detect_http2(&mut self) -> io::Result<bool> {
        // Over TLS, a client may wait for the server's settings before it sends anything.
        if self.is_http2 {
            return Ok(true);
        }
        let mut start = [0; HTTP2_START.len()];
        self.read_exact(&mut start).await?;
        self.unread = start.to_vec();
        if let Some(handshake) = self.handshake.as_mut().filter(|_| start != HTTP2_START) {
            let ConnectionLimits { connections, fd_limit_divisor, .. } = handshake.limits;
            *handshake = Handshake::new(ConnectionLimits { connections, fd_limit_divisor, ..HTTP_LIMITS });
        }
        Ok(start == HTTP2_START)
    }

    /// Returns the connection's share of the node's memory and CPU.
    pub fn quota(&self) -> &ClientQuota {
        &self.permit.quota
    }

    /// Returns the certificate that the client presented, if any.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.certificate.as_ref()
    }

    /// Returns the address to which the client connected.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.local_address
    }

    pub(crate) fn info(&self) -> ConnectionInfo {
        ConnectionInfo { quota: self.permit.quota.clone(), certificate: self.certificate.clone() }
    }

    // Restarts the timeout of an HTTP connection if `is_progress` returns true.
    fn track_progress(&mut self, is_progress: impl FnOnce(&mut ProgressTracker) -> bool) {
        if let Some(Handshake { progress: Some(tracker), timeout: Some(timeout), .. }) = &mut self.handshake
            && is_progress(tracker)
        {
            timeout.as_mut().reset(Instant::now() + HTTP_LIMITS.handshake_timeout);
            self.permit.used.store(true, Ordering::Relaxed);
        }
    }

    // Polls a write or a flush, and tells the tracker of an HTTP connection whether it is blocked.
    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        output: impl FnOnce(Pin<&mut Box<dyn Socket>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let polled = output(Pin::new(self.check_handshake(cx)?), cx);
        if let Some(Handshake { progress: Some(tracker), .. }) = &mut self.handshake {
            tracker.is_write_blocked = polled.is_pending();
        }
        polled
    }

    // Fails once the handshake has timed out or the connection is evicted. Writes and flushes check this too,
    // because a server that is blocked on writing a response does not read.
    fn check_handshake(&mut self, cx: &mut Context<'_>) -> io::Result<&mut Box<dyn Socket>> {
        let handling = self.handling.as_deref();
        let expired = self.handshake.as_mut().is_some_and(|it| it.has_expired(cx, handling, &self.permit));
        // Polling takes a lock. An established connection skips it, unless its eviction had already begun.
        let is_safe = self.permit.is_established() && self.permit.counted.load(Ordering::Acquire);
        let evicted = !is_safe && self.evicted.as_mut().poll(cx).is_ready();
        self.permit.quota.wake_on_eviction(cx.waker());
        if expired || evicted || self.permit.quota.is_evicted() {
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
        if !this.unread.is_empty() {
            let bytes = this.unread.len().min(buffer.remaining());
            buffer.put_slice(this.unread.drain(..bytes).as_slice());
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let polled = Pin::new(this.check_handshake(cx)?).poll_read(cx, buffer);
        if polled.is_ready() && std::mem::take(&mut this.expects_plaintext) {
            tls::warn_if_handshake(&buffer.filled()[before..]);
        }
        let read = buffer.filled().len() - before;
        this.permit.quota.record_transfer(read);
        this.track_progress(|tracker| tracker.on_read(read));
        if let Some(handshake) = &mut this.handshake {
            handshake.bytes = handshake.bytes.saturating_sub(read);
            if handshake.bytes == 0 {
                this.permit.handshake_done.store(true, Ordering::Release);
                this.handshake = None;
            }
        }
        polled
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(this.poll_output(cx, |stream, cx| stream.poll_write(cx, bytes)))?;
        this.permit.quota.record_transfer(written);
        this.track_progress(|tracker| tracker.on_write(written));
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_output(cx, |stream, cx| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().check_handshake(cx)?).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(this.poll_output(cx, |stream, cx| stream.poll_write_vectored(cx, slices)))?;
        this.permit.quota.record_transfer(written);
        this.track_progress(|tracker| tracker.on_write(written));
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// What the requests of one connection have in common.
pub(crate) struct ConnectionInfo {
    pub(crate) quota: ClientQuota,
    certificate: Option<Certificate>,
}

impl ConnectionInfo {
    /// Adds the quota and the client's certificate to the extensions of a request.
    pub(crate) fn add_to(&self, extensions: &mut http::Extensions) {
        extensions.insert(self.quota.clone());
        if let Some(certificate) = &self.certificate {
            extensions.insert(certificate.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt;

    use super::*;

    async fn pair(acceptor: &mut Acceptor) -> (TcpStream, Connection) {
        let address = acceptor.socket.local_addr().expect("bound");
        let client = TcpStream::connect(address).await.expect("connect");
        (client, acceptor.next().await.expect("the stream never ends").expect("accept"))
    }

    async fn acceptor(limits: ConnectionLimits) -> Acceptor {
        let socket = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        Acceptor { limits, ..Acceptor::new(socket, Port::Client, None, Arc::default()) }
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
    async fn secure_connection_is_evictable_until_authenticated_but_does_not_time_out() {
        let limits = ConnectionLimits { connections: 4, ..GRPC_LIMITS };
        let mut acceptor = Acceptor { needs_credentials: true, ..acceptor(limits).await };
        let (mut first, mut user) = pair(&mut acceptor).await;
        let (mut second, mut anonymous) = pair(&mut acceptor).await;
        for (client, connection) in [(&mut first, &mut user), (&mut second, &mut anonymous)] {
            client.write_all(&[7; GRPC_LIMITS.handshake_bytes]).await.expect("write");
            connection.read_exact(&mut [0; GRPC_LIMITS.handshake_bytes]).await.expect("read the preface");
        }
        user.quota().set_authenticated();
        for _ in 0..20 {
            drop(pair(&mut acceptor).await);
        }
        assert!(acceptor.pending.len() <= 8, "{} entries", acceptor.pending.len());
        tokio::time::pause();
        tokio::time::advance(GRPC_LIMITS.handshake_timeout * 2).await;
        anonymous.write_u8(1).await.expect("nothing is evicted below the limit");

        assert!(acceptor.evict() && !acceptor.evict(), "only the anonymous connection is evictable");
        anonymous.quota().set_authenticated();
        assert!(anonymous.write_u8(1).await.is_err(), "a connection without a permit must not stay open");
        user.write_u8(1).await.expect("the connection is still open");
    }

    #[tokio::test]
    async fn anonymous_http_connection_in_use_is_evicted_before_a_newer_one() {
        let mut acceptor = Acceptor { needs_credentials: true, ..acceptor(HTTP_LIMITS).await };
        let (_client, mut in_use) = pair(&mut acceptor).await;
        let (_new_client, mut new) = pair(&mut acceptor).await;
        in_use.write_u8(1).await.expect("write");
        assert!(acceptor.evict() && in_use.write_u8(1).await.is_err());
        new.write_u8(1).await.expect("the connection is still open");
    }

    #[tokio::test]
    async fn owner_only_port_drops_what_a_closed_socket_has_sent() {
        let owners = flotilla_resources::platform::SocketOwners::detect().expect("the host shows owners");
        let mut quota = NodeQuota::default();
        quota.owner_only = Some(owners);
        let mut acceptor = Acceptor { quota: Arc::new(quota), ..acceptor(REDIS_LIMITS).await };
        let address = acceptor.socket.local_addr().expect("bound");
        // The kernel reports a closed socket as root's, even if another account has opened it.
        let mut closed = TcpStream::connect(address).await.expect("connect");
        closed.write_u8(1).await.expect("write");
        drop(closed);
        let (mut client, mut connection) = pair(&mut acceptor).await;
        client.write_u8(2).await.expect("write");
        assert_eq!(connection.read_u8().await.expect("read"), 2);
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
    async fn silent_redis_connection_does_not_time_out_and_a_refused_one_is_told_why() {
        let mut acceptor = acceptor(ConnectionLimits { connections: 1, ..REDIS_LIMITS }).await;
        let (mut client, mut connection) = pair(&mut acceptor).await;
        tokio::time::pause();
        tokio::time::advance(2 * REDIS_LIMITS.handshake_timeout).await;
        client.write_u8(1).await.expect("write");
        connection.read_u8().await.expect("the connection is still open");

        let mut refused = TcpStream::connect(client.peer_addr().expect("connected")).await.expect("connect");
        let mut reply = Vec::new();
        tokio::select! {
            _ = acceptor.next() => panic!("a connection above the limit was admitted"),
            read = refused.read_to_end(&mut reply) => assert_eq!(read.expect("read"), reply.len()),
        }
        assert_eq!(reply, REDIS_LIMITS.refusal);
    }

    #[tokio::test]
    async fn http_connection_in_use_outlives_the_timeout_and_an_unfinished_request_does_not() {
        let mut acceptor = acceptor(HTTP_LIMITS).await;
        let (mut client, mut connection) = pair(&mut acceptor).await;
        // The bytes are sent first, because a paused clock advances while a task waits for a socket.
        client.write_all(&[7; 10]).await.expect("write");
        connection.read_u8().await.expect("read");
        connection.write_u8(1).await.expect("write");
        tokio::time::pause();
        let pause = || tokio::time::advance(HTTP_LIMITS.handshake_timeout * 2 / 3);
        for _ in 0..3 {
            pause().await;
            connection.read_u8().await.expect("a request begins on an idle connection");
            pause().await;
            connection.write_u8(1).await.expect("the request has the whole timeout");
        }
        connection.read_u8().await.expect("a request begins");
        pause().await;
        connection.read_u8().await.expect("the request continues");
        pause().await;
        assert_eq!(connection.read_u8().await.expect_err("timed out").kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn only_an_http_connection_between_requests_outlasts_a_load_balancer() {
        let mut acceptor = Acceptor { needs_credentials: true, ..acceptor(HTTP_LIMITS).await };
        for case in ["idle", "unused", "header", "unread", "crowded"] {
            acceptor.limits.connections = if case == "crowded" { 2 } else { 8 };
            let (mut client, mut connection) = pair(&mut acceptor).await;
            connection.handling = Some(Arc::default());
            connection.quota().set_authenticated();
            if case != "unused" {
                connection.write_u8(1).await.expect("a response");
            }
            if case == "header" {
                client.write_u8(1).await.expect("write");
                connection.read_u8().await.expect("a request begins");
            }
            tokio::time::pause();
            let started = Instant::now();
            let error = match case {
                "unread" => connection.write_all(&vec![0; 64 << 20]).await.expect_err("timed out"),
                _ => connection.read_u8().await.expect_err("timed out"),
            };
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            assert_eq!(started.elapsed().as_secs() > 600, case == "idle", "{case}");
            tokio::time::resume();
        }
    }

    #[tokio::test]
    async fn http_connection_in_use_is_evicted_after_a_newer_silent_one() {
        let mut acceptor = acceptor(HTTP_LIMITS).await;
        let (_client, mut in_use) = pair(&mut acceptor).await;
        let (_silent_client, mut silent) = pair(&mut acceptor).await;
        in_use.write_u8(1).await.expect("write");
        assert!(acceptor.evict() && silent.write_u8(1).await.is_err());
        in_use.write_u8(1).await.expect("the connection is still open");
    }

    #[tokio::test]
    async fn closed_connections_behind_a_long_lived_one_are_forgotten() {
        let mut acceptor = acceptor(ConnectionLimits { connections: 4, ..HTTP_LIMITS }).await;
        let _long_lived = pair(&mut acceptor).await;
        for _ in 0..20 {
            drop(pair(&mut acceptor).await);
        }
        assert!(acceptor.pending.len() <= 8, "{} entries", acceptor.pending.len());
    }

    #[tokio::test]
    async fn http_connection_beyond_the_limit_gets_429_and_ends_no_watch() {
        let mut acceptor = acceptor(ConnectionLimits { connections: 1, ..HTTP_LIMITS }).await;
        let (client, mut watching) = pair(&mut acceptor).await;
        let watch = watching.quota().watch_permit(flotilla_types::shares::UNMETERED);
        for (path, status) in [("/v1", "HTTP/1.1 429 "), ("/healthz", "HTTP/1.1 200 ")] {
            let mut refused =
                TcpStream::connect(client.peer_addr().expect("connected")).await.expect("connect");
            refused.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).await.expect("write");
            let mut reply = String::new();
            tokio::select! {
                _ = acceptor.next() => panic!("a connection above the limit was admitted"),
                read = refused.read_to_string(&mut reply) => assert!(read.is_ok(), "{read:?}"),
            }
            assert!(reply.starts_with(status), "{reply}");
        }
        watching.write_u8(1).await.expect("the connection is still open");
        drop(watch);
        assert!(acceptor.evict());
    }

    #[tokio::test]
    async fn http_connection_stays_evictable() {
        let mut acceptor = acceptor(HTTP_LIMITS).await;
        let (mut client, mut connection) = pair(&mut acceptor).await;
        client.write_all(&[7; 1000]).await.expect("write");
        connection.read_exact(&mut [0; 1000]).await.expect("read");
        connection.write_all(b"response").await.expect("write before the timeout");
        assert!(acceptor.evict(), "an HTTP connection without a watch is evictable");
        assert_eq!(connection.write_u8(1).await.expect_err("evicted").kind(), io::ErrorKind::TimedOut);
    }
}
