//! Keeps the host's other accounts out of an open node, which has no credentials to check.
//!
//! The kernel tells which account has opened a connection. The node serves its own account and root, which
//! can read its files anyway.

use flotilla_proto::identity::Rejection;
use flotilla_proto::not_applied;
use flotilla_proto::v1::ErrorReason;
use flotilla_resources::platform::SocketOwners;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use serde_json::json;
use tokio::net::TcpStream;
use tonic::Status;

use crate::Port;
use crate::refusal::{self, HttpVersion};

/// Why a connection is not served.
pub(crate) enum Refusal {
    /// Another account has opened it. The client is told this message.
    Denied(String),
    /// Its account is unknown. It is closed without a reply, so a client of the owner connects again.
    Unknown,
}

/// Checks that the node's own account or root has opened the other end of `stream`, and logs a refusal.
pub(crate) fn check(owners: SocketOwners, stream: &TcpStream) -> Result<(), Refusal> {
    let addresses = || Some((stream.local_addr().ok()?, stream.peer_addr().ok()?));
    let (local, peer) = addresses().ok_or(Refusal::Unknown)?;
    let own = rustix::process::geteuid().as_raw();
    match owners.peer_uid(local, peer) {
        // After a reset, the addresses could have passed to another connection before the lookup.
        Ok(Some(uid)) if uid == own || uid == 0 => addresses().map(drop).ok_or(Refusal::Unknown),
        Ok(Some(uid)) => {
            tracing::warn!(uid, port = local.port(), "refused a connection from another account");
            Err(Refusal::Denied(format!(
                "access denied: without TLS, this node serves only its owner (uid {own}) and root, not uid \
                 {uid}; have the owner secure it or restart it with --insecure, or start your own cluster \
                 with `flotilla up --base-port PORT`"
            )))
        }
        // A check for an open port ends like this, so it is no cause for a warning.
        Ok(None) => {
            tracing::debug!(%peer, "dropped a connection whose client has closed it or is not on this host");
            Err(Refusal::Unknown)
        }
        Err(error) => {
            tracing::warn!(%error, "dropped a connection, because its account cannot be looked up");
            Err(Refusal::Unknown)
        }
    }
}

/// Tells the client of `stream` the `message` of a [`Refusal::Denied`]. The caller must limit the time.
pub(crate) async fn deny(port: Port, stream: TcpStream, message: String) {
    if port == Port::Redis {
        // Redis uses this code in its protected mode.
        return drop(refusal::answer_redis(stream, &format!("DENIED {message}")).await);
    }
    let reason = ErrorReason::PermissionDenied;
    let body = json!({ "error": message, "code": reason.as_str_name(), "retryable": false });
    let mut response = Response::new(body.to_string());
    *response.status_mut() = StatusCode::FORBIDDEN;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let status = Rejection::Denied.mark(not_applied(reason, Status::permission_denied(message)));
    refusal::answer_http(Box::new(stream), HttpVersion::Detect, status, response).await;
}
