//! The TLS rules of each port, and the replies that tell a refused client the reason.

use flotilla_env::tls::{
    self, Accepted, Certificate, ClientAuth, HandshakeFailure, Socket, Subject, Tls, buffered,
};
use flotilla_proto::identity::Rejection;
use flotilla_proto::not_applied;
use flotilla_proto::v1::ErrorReason;
use http::{Response, StatusCode};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tonic::Status;

use crate::Port;
use crate::refusal::{self, HttpVersion};

/// The first byte of a TLS connection: the record type of a handshake. No HTTP request starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;

/// The read buffer of a Redis connection. Applications keep many idle ones, and larger reads bypass it.
const REDIS_READ_BUFFER_BYTES: usize = 512;

/// A connection whose handshake has succeeded.
pub(crate) struct Secured {
    pub stream: Box<dyn Socket>,
    pub certificate: Option<Certificate>,
    /// Whether ALPN has selected HTTP/2.
    pub is_http2: bool,
}

/// Performs the handshake on a new connection. If it fails, it tells the client and the log why, and returns
/// `None`. The caller must limit the time.
pub(crate) async fn accept(tls: Tls, port: Port, socket: TcpStream) -> Option<Secured> {
    let remote = socket.peer_addr().ok()?.to_string();
    let mut first = [0];
    // A connection that closes without a byte is the health check of a load balancer.
    socket.peek(&mut first).await.ok().filter(|read| *read > 0)?;
    if first != [HANDSHAKE_RECORD] && port == Port::Redis {
        drop(refuse_redis(socket, &remote).await);
        return None;
    }
    if first != [HANDSHAKE_RECORD] {
        let advice = match port {
            Port::Etcd => "(https:// and --cacert)",
            _ => "(--ca-cert, or https:// for HTTP), and start every node with --certs-dir",
        };
        let reason = format!(
            "the server requires TLS, but the client sent plaintext; connect with the cluster's CA \
             certificate {advice}"
        );
        refuse(Box::new(socket), HttpVersion::Detect, reason, &remote).await;
        return None;
    }
    let socket = match port {
        Port::Redis => BufReader::with_capacity(REDIS_READ_BUFFER_BYTES, socket),
        _ => buffered(socket),
    };
    let protocols: &[&str] = match port {
        Port::Client | Port::Peer => &["h2"],
        Port::Http => &["http/1.1"],
        Port::Etcd => &["h2", "http/1.1"],
        Port::Redis => &[],
    };
    let auth = if port == Port::Peer { ClientAuth::Required } else { ClientAuth::Optional };
    let Accepted { stream, certificate, is_http2 } = tls.accept(socket, auth, protocols, &remote).await?;
    match certificate.and_then(|certificate| check_subject(port, certificate)) {
        Ok(certificate) => Some(Secured { stream, certificate, is_http2 }),
        Err(reason) => {
            let may_be_http1 = port == Port::Http || (port == Port::Etcd && !is_http2);
            let version = if may_be_http1 { HttpVersion::Detect } else { HttpVersion::Http2 };
            refuse(stream, version, reason, &remote).await;
            None
        }
    }
}

fn check_subject(port: Port, certificate: Option<Certificate>) -> Result<Option<Certificate>, String> {
    match (port, certificate.as_ref().map(|certificate| &certificate.subject)) {
        (Port::Client | Port::Http | Port::Redis | Port::Etcd, _) | (Port::Peer, Some(Subject::Node(_))) => {
            Ok(certificate)
        }
        (Port::Peer, _) => {
            Err("this is a node's peer port, which demands the certificate of a node; use the \
                                node's client address in --endpoints"
                .to_owned())
        }
    }
}

/// Answers every request on `socket` with `reason`, in gRPC or in HTTP, so that any client can show it.
async fn refuse(socket: Box<dyn Socket>, version: HttpVersion, reason: String, remote: &str) {
    let message = HandshakeFailure(reason).to_string();
    tls::warn(&message, Some(remote));
    let mut response = Response::new(format!("{message}\n"));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    let status = Rejection::Tls.mark(not_applied(ErrorReason::Unavailable, Status::unavailable(message)));
    refusal::answer_http(socket, version, status, response).await;
}

/// Tells a Redis client that has sent plaintext to use TLS, in an error reply.
async fn refuse_redis(socket: TcpStream, remote: &str) -> std::io::Result<()> {
    let reason = "the server requires TLS, but the client sent plaintext; connect with TLS and the cluster's \
                  CA certificate (rediss://, or redis-cli --tls --cacert)";
    let message = HandshakeFailure(reason.to_owned()).to_string();
    tls::warn(&message, Some(remote));
    refusal::answer_redis(socket, &format!("ERR {message}")).await
}

/// Logs the cause if `bytes`, the first that a listener without TLS has received, start a TLS handshake.
pub(crate) fn warn_if_handshake(bytes: &[u8]) {
    if bytes.starts_with(&[HANDSHAKE_RECORD, 3]) {
        tls::warn("a client tried to use TLS, but this node was started without --certs-dir", None);
    }
}
