//! The server on a node's HTTP port: HTTP/1.1 with keep-alive.
//!
//! It does not offer HTTP/2. A connection therefore carries one request at a time, and the limits on
//! connections also bound the requests in flight and their headers.

use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::net::Routes;
use flotilla_env::tls::Tls;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http::HeaderValue;
use http::header::CONNECTION;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use crate::Port;
use crate::accept::{Acceptor, Connection};
use crate::quota::NodeQuota;

/// The limit on the request line and the headers. A key of 4 KiB takes up to 12 KiB in a URL.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The limits on what is read and discarded before a connection is closed.
const LINGER_BYTES_MAX: u64 = 32 * 1024 * 1024;
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
/// The part of a request that counts as progress.
const PROGRESS_BYTES: usize = 64 * 1024;
/// How long a connection may wait for its next request. A load balancer answers 502 if the node closes a
/// connection that it is about to use, and Google's keeps them for 600 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(620);

/// Decides when an HTTP connection has made progress, which restarts its timeout.
///
/// Progress is any part of a response, the start of the next request, and every 64 KiB of a request. A slow
/// link can therefore carry a large value, but a client cannot keep a request open by sending single bytes.
#[derive(Default)]
pub(crate) struct ProgressTracker {
    /// Whether nothing has been read since the last write.
    responded: bool,
    /// The bytes read since the last progress.
    read_bytes: usize,
    /// Whether the client has not taken all that was written.
    pub(crate) is_write_blocked: bool,
    /// The sum of the timeouts that have expired since the last progress.
    idle_time: Duration,
}

impl ProgressTracker {
    /// Records a read of `bytes`, and returns whether that is progress.
    pub(crate) fn on_read(&mut self, bytes: usize) -> bool {
        self.read_bytes += bytes;
        let is_progress = bytes > 0 && (self.responded || self.read_bytes >= PROGRESS_BYTES);
        if is_progress {
            *self = Self::default();
        }
        is_progress
    }

    /// Records a write of `bytes`, and returns whether that is progress.
    pub(crate) fn on_write(&mut self, bytes: usize) -> bool {
        if bytes > 0 {
            self.responded = true;
            self.idle_time = Duration::ZERO;
        }
        bytes > 0
    }

    /// Records that `timeout` has passed without progress. Returns whether the connection only waits for its
    /// next request, and may go on waiting.
    pub(crate) fn may_stay_idle(&mut self, timeout: Duration) -> bool {
        self.idle_time += timeout;
        self.responded && !self.is_write_blocked && self.idle_time < IDLE_TIMEOUT
    }
}

/// Tells whether a connection is waiting for the node, which does not count towards its timeout. A handler
/// has its own time limit, and may need long to move a large value between nodes.
#[derive(Default)]
pub(crate) struct Handling {
    /// A request holds a clone until its response begins, and so does a [`QuietBody`] while it waits.
    handlers: Arc<()>,
    /// A request holds a clone until its body has been read or dropped.
    bodies: Arc<()>,
}

impl Handling {
    pub(crate) fn is_waiting_for_handler(&self) -> bool {
        Arc::strong_count(&self.handlers) > 1 && !self.is_waiting_for_body()
    }

    pub(crate) fn is_waiting_for_body(&self) -> bool {
        Arc::strong_count(&self.bodies) > 1
    }
}

/// Serves `routes` until the future is dropped, which also closes the connections.
///
/// Every request carries the [`ClientQuota`](crate::quota::ClientQuota) of its connection as an extension,
/// and with `tls` also the client's [`Certificate`](flotilla_env::tls::Certificate), if it presented one.
pub fn serve(
    socket: TcpListener,
    tls: Option<Tls>,
    routes: Routes,
    quota: Arc<NodeQuota>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut acceptor = Acceptor::new(socket, Port::Http, tls, quota);
        let mut connections = JoinSet::new();
        while let Some(Ok(connection)) = acceptor.next().await {
            while connections.try_join_next().is_some() {}
            connections.spawn(serve_connection(
                connection,
                Port::Http,
                routes.clone(),
                CancellationToken::new(),
            ));
        }
    })
}

/// The body of a response on the etcd port. A watch there may have nothing to send for days, so waiting for
/// the next frame counts as waiting for the handler.
struct QuietBody {
    body: Body,
    handlers: Weak<()>,
    _waiting: Option<Arc<()>>,
}

impl http_body::Body for QuietBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        this._waiting = this.handlers.upgrade().filter(|_| polled.is_pending());
        polled
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Serves one connection until it ends. If `stop` is cancelled or the [fence](crate::fence) demands it, the
/// connection is closed after the response in progress.
pub(crate) async fn serve_connection(
    mut connection: Connection,
    port: Port,
    routes: Routes,
    stop: CancellationToken,
) {
    let info = connection.info();
    let quota = connection.quota().clone();
    let requested = Arc::new(Notify::new());
    // Every connection gets one response, which may be an operator's. Clients do not repeat a first request.
    let fenced = {
        let quota = quota.clone();
        let requested = requested.clone();
        async move {
            requested.notified().await;
            quota.fence().begun().await;
        }
    };
    let handling = Arc::new(Handling::default());
    connection.handling = Some(handling.clone());
    let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
        requested.notify_one();
        info.add_to(request.extensions_mut());
        let handler = handling.handlers.clone();
        let unread = (!request.body().is_end_stream()).then(|| handling.bodies.clone());
        let hold = move |error: hyper::Error| {
            let _held = &unread;
            error
        };
        let request = request.map(|body| Body::new(body.map_err(hold)));
        let quota = quota.clone();
        routes.serve(request).map_ok(move |mut response| {
            if port == Port::Etcd {
                let handlers = Arc::downgrade(&handler);
                response = response.map(|body| Body::new(QuietBody { body, handlers, _waiting: None }));
            }
            drop(handler);
            if quota.fence().age().is_some() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    });
    let mut builder = http1::Builder::new();
    // The connection has its own timeout. Without `writev`, hyper would copy each response into a buffer that
    // the quota does not count.
    builder.header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX).writev(true);
    let result = {
        let mut serving = pin!(builder.serve_connection(TokioIo::new(&mut connection), service));
        tokio::select! {
            biased;
            result = &mut serving => result,
            _ = stop.run_until_cancelled(fenced) => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "an HTTP connection failed");
    }
    // Closing a socket with unread data resets it, and a client that is still sending a refused request would
    // never see the response. The server therefore discards the rest first, like nginx's `lingering_close`.
    let linger = async {
        drop(connection.shutdown().await);
        tokio::io::copy(&mut (&mut connection).take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
    };
    drop(stop.run_until_cancelled(tokio::time::timeout(LINGER_TIMEOUT, linger)).await);
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn slow_handler_outlives_the_timeout_and_an_unfinished_body_does_not() {
        for (body, is_answered) in [("ab", true), ("a", false)] {
            let started = Arc::new(Notify::new());
            let signal = started.clone();
            let handler = move |body: axum::body::Body| async move {
                signal.notify_one();
                if axum::body::to_bytes(body, 2).await.is_ok() {
                    tokio::time::sleep(Duration::from_secs(100)).await;
                }
            };
            let routes = axum::Router::new().route("/", axum::routing::put(handler));
            let socket = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let mut client = TcpStream::connect(socket.local_addr().expect("bound")).await.expect("connect");
            let request = format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\n{body}");
            client.write_all(request.as_bytes()).await.expect("write");
            tokio::spawn(serve(socket, None, Routes::from_service(routes), Arc::default()));
            started.notified().await;
            tokio::time::pause();
            assert_eq!(client.read_u8().await.is_ok(), is_answered);
            tokio::time::resume();
        }
    }

    #[tokio::test]
    async fn fence_closes_each_connection_after_the_response_in_progress() {
        let quota = Arc::new(NodeQuota::default());
        let node = quota.clone();
        let begin_fence = move || async move {
            node.fence.set(true);
            tokio::time::sleep(Duration::from_millis(20)).await;
            "applied"
        };
        let routes = axum::Router::new()
            .route("/", axum::routing::get(async || "!"))
            .route("/fence", axum::routing::get(begin_fence));
        let socket = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = socket.local_addr().expect("bound");
        tokio::spawn(serve(socket, None, Routes::from_service(routes), quota.clone()));
        let send = async |paths: &[&str]| {
            let mut client = TcpStream::connect(address).await.expect("connect");
            for path in paths {
                let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n");
                client.write_all(request.as_bytes()).await.expect("write");
            }
            client
        };
        // The limit is below the port's own timeout.
        let read_until_closed = async |mut client: TcpStream| {
            let mut text = String::new();
            let read = tokio::time::timeout(Duration::from_secs(20), client.read_to_string(&mut text)).await;
            read.expect("the connection is closed").expect("read");
            text
        };

        let mut unused = send(&[]).await;
        let mut idle = send(&["/"]).await;
        while idle.read_u8().await.expect("a response") != b'!' {}
        assert!(read_until_closed(send(&["/fence", "/"]).await).await.ends_with("applied"));
        assert_eq!(read_until_closed(idle).await, "");
        unused.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.expect("write");
        assert!(read_until_closed(unused).await.contains("connection: close"));
        assert_eq!(read_until_closed(send(&["/", "/"]).await).await.matches("200 OK").count(), 1);

        quota.fence.set(false);
        assert_eq!(read_until_closed(send(&["/", "/fence"]).await).await.matches("200 OK").count(), 2);
    }
}
