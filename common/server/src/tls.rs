//! The TLS rules of each port, and the replies that tell a refused client the reason.

use std::convert::Infallible;

use flotilla_env::tls::{
    self, Accepted, Certificate, ClientAuth, HandshakeFailure, Socket, Subject, Tls, buffered,
};
use flotilla_proto::identity::Rejection;
use flotilla_proto::not_applied;
use flotilla_proto::v1::ErrorReason;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;

use crate::Port;

/// The first byte of a TLS connection: the record type of a handshake. No HTTP request starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;
/// The limit on the headers of a request that is refused anyway.
const REFUSED_HEAD_BYTES_MAX: usize = 16 * 1024;

/// The read buffer of a Redis connection. Applications keep many idle ones, and larger reads bypass it.
const REDIS_READ_BUFFER_BYTES: usize = 512;

/// Performs the handshake on a new connection, and returns the connection and the client's certificate. If it
/// fails, it tells the client and the log why, and returns `None`. The caller must limit the time.
pub(crate) async fn accept(
    tls: Tls,
    port: Port,
    socket: TcpStream,
) -> Option<(Box<dyn Socket>, Option<Certificate>)> {
    let remote = socket.peer_addr().ok()?.to_string();
    let mut first = [0];
    // A connection that closes without a byte is the health check of a load balancer.
    socket.peek(&mut first).await.ok().filter(|read| *read > 0)?;
    if first != [HANDSHAKE_RECORD] && port == Port::Redis {
        drop(refuse_redis(socket, &remote).await);
        return None;
    }
    if first != [HANDSHAKE_RECORD] {
        let reason = "the server requires TLS, but the client sent plaintext; connect with the cluster's CA \
                      certificate (--ca-cert, or https:// for HTTP), and start every node with --certs-dir";
        refuse(Box::new(socket), HttpVersion::Detect, reason.to_owned(), &remote).await;
        return None;
    }
    let socket = match port {
        Port::Redis => BufReader::with_capacity(REDIS_READ_BUFFER_BYTES, socket),
        _ => buffered(socket),
    };
    let protocol = match port {
        Port::Client | Port::Peer => Some("h2"),
        Port::Http => Some("http/1.1"),
        Port::Redis => None,
    };
    let auth = if port == Port::Peer { ClientAuth::Required } else { ClientAuth::Optional };
    let Accepted { stream, certificate } = tls.accept(socket, auth, protocol, &remote).await?;
    match certificate.and_then(|certificate| check_subject(port, certificate)) {
        Ok(certificate) => Some((stream, certificate)),
        Err(reason) => {
            let version = if port == Port::Http { HttpVersion::Detect } else { HttpVersion::Http2 };
            refuse(stream, version, reason, &remote).await;
            None
        }
    }
}

fn check_subject(port: Port, certificate: Option<Certificate>) -> Result<Option<Certificate>, String> {
    match (port, certificate.as_ref().map(|certificate| &certificate.subject)) {
        (Port::Client | Port::Http | Port::Redis, _) | (Port::Peer, Some(Subject::Node(_))) => {
            Ok(certificate)
        }
        (Port::Peer, _) => {
            Err("this is a node's peer port, which demands the certificate of a node; use the \
                                node's client address in --endpoints"
                .to_owned())
        }
    }
}

/// The version of HTTP in which a refusal is sent.
#[derive(PartialEq, Eq)]
enum HttpVersion {
    Detect,
    Http2,
}

/// Answers every request on `socket` with `reason`, in gRPC or in HTTP, so that any client can show it.
async fn refuse(socket: Box<dyn Socket>, version: HttpVersion, reason: String, remote: &str) {
    let message = HandshakeFailure(reason).to_string();
    tls::warn(&message, Some(remote));
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let content_type = request.headers().get(CONTENT_TYPE);
        let response = if content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
            let status = not_applied(ErrorReason::Unavailable, Status::unavailable(message.clone()));
            Rejection::Tls.mark(status).into_http::<Body>()
        } else {
            let mut response = Response::new(Body::new(format!("{message}\n")));
            *response.status_mut() = StatusCode::BAD_REQUEST;
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        };
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(REFUSED_HEAD_BYTES_MAX);
    // Over TLS a dialer waits for the server's settings, so the server cannot wait to detect the protocol.
    let builder = if version == HttpVersion::Http2 { builder.http2_only() } else { builder };
    drop(builder.serve_connection(TokioIo::new(socket), service).await);
}

/// Tells a Redis client that has sent plaintext to use TLS, in an error reply.
async fn refuse_redis(mut socket: TcpStream, remote: &str) -> std::io::Result<()> {
    let reason = "the server requires TLS, but the client sent plaintext; connect with TLS and the cluster's \
                  CA certificate (rediss://, or redis-cli --tls --cacert)";
    let message = HandshakeFailure(reason.to_owned()).to_string();
    tls::warn(&message, Some(remote));
    socket.write_all(format!("-ERR {message}\r\n").as_bytes()).await?;
    socket.shutdown().await?;
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}

/// Logs the cause if `bytes`, the first that a listener without TLS has received, start a TLS handshake.
pub(crate) fn warn_if_handshake(bytes: &[u8]) {
    if bytes.starts_with(&[HANDSHAKE_RECORD, 3]) {
        tls::warn("a client tried to use TLS, but this node was started without --certs-dir", None);
    }
}
