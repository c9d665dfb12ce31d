//! The server side of TLS.

use std::convert::Infallible;
use std::sync::Arc;

use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tonic::Status;
use tonic::body::Body;

use super::failure::{self, HandshakeFailure, Remote};
use super::stream::{Socket, Verified, buffered};
use super::{Certificate, Loaded, PROVIDER, Subject, Tls};

/// The first byte of a TLS connection: the record type of a handshake. No HTTP request starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;
/// The limit on the headers of a request that is refused anyway.
const REFUSED_HEAD_BYTES_MAX: usize = 16 * 1024;

/// The read buffer of a Redis connection. Applications keep many idle ones, and larger reads bypass it.
const REDIS_READ_BUFFER_BYTES: usize = 512;

/// The kind of a listener.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// gRPC, with an optional client certificate.
    Client,
    /// gRPC, with a mandatory node certificate.
    Peer,
    /// HTTP/1.1, with an optional client certificate.
    Http,
    /// The Redis protocol, with an optional client certificate.
    Redis,
}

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
        refuse(Box::new(socket), false, reason.to_owned(), &remote).await;
        return None;
    }
    let generation = tls.generation();
    let acceptor = TlsAcceptor::from(config(&tls.loaded(), port)?);
    let socket = match port {
        Port::Redis => BufReader::with_capacity(REDIS_READ_BUFFER_BYTES, socket),
        _ => buffered(socket),
    };
    let stream = match acceptor.accept(socket).into_fallible().await {
        Ok(stream) => stream,
        Err((error, mut socket)) => {
            let failure = failure::explain(&error, Remote::Client, tls.ca_cert())?;
            failure::warn(&failure.to_string(), Some(&remote));
            // Closing a socket with unread data resets the connection, and the client could lose the alert.
            socket.shutdown().await.ok()?;
            drop(tokio::io::copy_buf(&mut socket, &mut tokio::io::sink()).await);
            return None;
        }
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let certificate = chain.first().map(|leaf| Certificate::from_der(leaf)).transpose();
    match certificate.and_then(|certificate| check_subject(port, certificate)) {
        Ok(None) => Some((Box::new(stream), None)),
        Ok(Some(certificate)) => {
            let not_after_ms = certificate.not_after_ms;
            let stream = Verified { stream, tls, generation, chain, not_after_ms, host: None };
            Some((Box::new(stream), Some(certificate)))
        }
        Err(reason) => {
            refuse(Box::new(stream), port != Port::Http, reason, &remote).await;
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

/// Returns `None` if there is no own certificate.
fn config(loaded: &Loaded, port: Port) -> Option<Arc<ServerConfig>> {
    let (key, _) = loaded.identity.as_ref()?;
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_client_cert_verifier(loaded.client_verifier(port == Port::Peer))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.alpn_protocols = match port {
        Port::Client | Port::Peer => vec![b"h2".to_vec()],
        Port::Http => vec![b"http/1.1".to_vec()],
        Port::Redis => Vec::new(),
    };
    // A resumed session would skip the verification of the client's certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Some(Arc::new(config))
}

/// Answers every request on `socket` with `reason`, in gRPC or in HTTP, so that any client can show it.
async fn refuse(socket: Box<dyn Socket>, is_http2: bool, reason: String, remote: &str) {
    let message = HandshakeFailure(reason).to_string();
    failure::warn(&message, Some(remote));
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let content_type = request.headers().get(CONTENT_TYPE);
        let response = if content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
            let mut response = Status::unavailable(message.clone()).into_http::<Body>();
            // This is `Rejection::Tls` of `flotilla-proto`: the request was not executed.
            response.headers_mut().insert("flotilla-rejection", HeaderValue::from_static("tls"));
            response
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
    let builder = if is_http2 { builder.http2_only() } else { builder };
    drop(builder.serve_connection(TokioIo::new(socket), service).await);
}

/// Tells a Redis client that has sent plaintext to use TLS, in an error reply.
async fn refuse_redis(mut socket: TcpStream, remote: &str) -> std::io::Result<()> {
    let reason = "the server requires TLS, but the client sent plaintext; connect with TLS and the cluster's \
                  CA certificate (rediss://, or redis-cli --tls --cacert)";
    let message = HandshakeFailure(reason.to_owned()).to_string();
    failure::warn(&message, Some(remote));
    socket.write_all(format!("-ERR {message}\r\n").as_bytes()).await?;
    socket.shutdown().await?;
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}

/// Logs the cause if `bytes`, the first that a listener without TLS has received, start a TLS handshake.
pub(crate) fn warn_if_handshake(bytes: &[u8]) {
    if bytes.starts_with(&[HANDSHAKE_RECORD, 3]) {
        failure::warn("a client tried to use TLS, but this node was started without --certs-dir", None);
    }
}
