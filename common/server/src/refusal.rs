//! Tells a client in its own protocol why its connection is refused. The caller must limit the time.

use std::convert::Infallible;
use std::io;

use flotilla_env::tls::Socket;
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;

/// The limit on the headers of a request that is refused anyway.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// The version of HTTP in which a refusal is sent.
#[derive(PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Detect,
    Http2,
}

/// Answers every gRPC call on `socket` with `status`, and every other request with `response`.
pub(crate) async fn answer_http(
    socket: Box<dyn Socket>,
    version: HttpVersion,
    status: Status,
    mut response: Response<String>,
) {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let response = if crate::grpc_server::is_grpc(request.headers()) {
            status.clone().into_http::<Body>()
        } else {
            response.clone().map(Body::new)
        };
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(HEAD_BYTES_MAX);
    // Over TLS a dialer waits for the server's settings, so the server cannot wait to detect the protocol.
    let builder = if version == HttpVersion::Http2 { builder.http2_only() } else { builder };
    drop(builder.serve_connection(TokioIo::new(socket), service).await);
}

/// Sends a Redis client the reply `error`, which starts with its code.
pub(crate) async fn answer_redis(mut socket: TcpStream, error: &str) -> io::Result<()> {
    socket.write_all(format!("-{error}\r\n").as_bytes()).await?;
    socket.shutdown().await?;
    // Closing a socket with unread data resets it, and the client could lose the reply.
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}
