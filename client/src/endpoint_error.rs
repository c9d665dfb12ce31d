//! Errors of a single RPC to one endpoint, including whether the endpoint may have received the request.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use flotilla_env::connections::is_misdirected;
use flotilla_env::dns::explain_timeout;
use flotilla_env::net::is_connection_refused;
use flotilla_env::tls::is_tls_failure;
use flotilla_proto::identity::Rejection;
use tonic::Status;

/// The category of an [`EndpointError`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EndpointErrorKind {
    /// The connection could not be established.
    Unreachable,
    /// The connection broke, or the node aborted the RPC.
    Broken,
    /// No response arrived before the deadline.
    TimedOut,
    /// The endpoint is a node of a different cluster.
    WrongCluster,
    /// The endpoint is a node with another protocol version.
    Incompatible,
    /// The endpoint is a node's peer address, which is only for other nodes.
    PeerPort,
    /// The TLS handshake failed because of a certificate, or because only one side uses TLS.
    Tls,
    /// The endpoint is not a Flotilla node.
    NotFlotilla,
    /// The node's access control denied the request.
    Denied,
    /// The node is overloaded and rejected the request.
    Busy,
    /// The node rejected the request as malformed.
    Malformed,
}

/// The failure of one RPC to one endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointError {
    /// The endpoint's `host:port` address.
    pub endpoint: Arc<str>,
    /// The category of the failure.
    pub kind: EndpointErrorKind,
    /// The message from gRPC, the operating system or the node.
    pub detail: String,
    /// Whether the endpoint may have received and executed the request.
    pub sent: bool,
}

impl fmt::Display for EndpointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.detail)
    }
}

/// Displays a list of errors on one line.
pub(crate) struct EndpointErrorList<'a>(pub &'a [EndpointError]);

impl fmt::Display for EndpointErrorList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no endpoint was tried");
        }
        let texts: Vec<String> = self.0.iter().map(EndpointError::to_string).collect();
        f.write_str(&texts.join("; "))
    }
}

impl EndpointError {
    /// Creates an error for a request that was definitely not executed.
    pub fn unsent(endpoint: &str, kind: EndpointErrorKind, detail: impl Into<String>) -> Self {
        let detail = match kind {
            EndpointErrorKind::TimedOut => explain_timeout(endpoint, detail.into()),
            _ => detail.into(),
        };
        Self { endpoint: endpoint.into(), kind, detail, sent: false }
    }

    /// Creates an error for a request that may have been executed.
    pub fn sent(endpoint: &str, kind: EndpointErrorKind, detail: impl Into<String>) -> Self {
        Self { sent: true, ..Self::unsent(endpoint, kind, detail) }
    }

    /// Returns the error for the caller if this failure is a denial by access control.
    pub(crate) fn denial(&self) -> Option<crate::ClientError> {
        (self.kind == EndpointErrorKind::Denied).then(|| crate::ClientError::Denied {
            endpoint: self.endpoint.to_string(),
            detail: self.detail.clone(),
        })
    }

    /// Classifies a gRPC status. The request counts as sent unless the status proves that it was not
    /// executed. The text of a status is never such a proof.
    pub fn from_status(endpoint: &str, status: &Status) -> Self {
        if let Some(rejection) = Rejection::of(status) {
            let kind = match rejection {
                Rejection::WrongCluster | Rejection::OtherBootstrap => EndpointErrorKind::WrongCluster,
                Rejection::WrongPort => EndpointErrorKind::PeerPort,
                Rejection::Protocol => EndpointErrorKind::Incompatible,
                Rejection::Denied => EndpointErrorKind::Denied,
                Rejection::Tls => EndpointErrorKind::Tls,
            };
            return Self::unsent(endpoint, kind, status.message());
        }
        let detail = describe_status(status);
        match status.code() {
            // A node may also report a failed handshake of its own, with another node.
            _ if is_tls_failure(status.message()) => Self {
                sent: !is_connect_error(status),
                ..Self::unsent(endpoint, EndpointErrorKind::Tls, status.message())
            },
            _ if is_misdirected(status) => Self::unsent(endpoint, EndpointErrorKind::Unreachable, detail),
            tonic::Code::Unimplemented => Self::unsent(endpoint, EndpointErrorKind::NotFlotilla, detail),
            // A status without a source comes from the node, not from the transport, so the node rejected the
            // request.
            tonic::Code::ResourceExhausted if status.source().is_none() => {
                Self::unsent(endpoint, EndpointErrorKind::Busy, detail)
            }
            tonic::Code::InvalidArgument if status.source().is_none() => {
                Self::unsent(endpoint, EndpointErrorKind::Malformed, detail)
            }
            _ if is_connect_error(status) => Self::unsent(endpoint, EndpointErrorKind::Unreachable, detail),
            _ if speaks_another_protocol(status) => {
                Self::sent(endpoint, EndpointErrorKind::NotFlotilla, detail)
            }
            tonic::Code::DeadlineExceeded => Self::sent(endpoint, EndpointErrorKind::TimedOut, detail),
            // tonic reports its own timeout as `Cancelled`.
            tonic::Code::Cancelled if detail.starts_with("Timeout expired") => {
                Self::sent(endpoint, EndpointErrorKind::TimedOut, "request timed out")
            }
            _ => Self::sent(endpoint, EndpointErrorKind::Broken, detail),
        }
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&cause| cause.source())
}

/// Returns whether `status` is a failure to connect, in which case the request was not sent.
fn is_connect_error(status: &Status) -> bool {
    is_connection_refused(status) || causes(status).any(|cause| cause.is::<tonic::ConnectError>())
}

/// Returns whether the peer has sent something other than HTTP/2 frames, or a response that is not gRPC.
fn speaks_another_protocol(status: &Status) -> bool {
    let mut reasons = causes(status).filter_map(|cause| cause.downcast_ref::<h2::Error>()?.reason());
    let content_type = status.metadata().get("content-type");
    reasons.any(|reason| [h2::Reason::FRAME_SIZE_ERROR, h2::Reason::PROTOCOL_ERROR].contains(&reason))
        || content_type.is_some_and(|it| !it.as_bytes().starts_with(b"application/grpc"))
}

/// Joins the status message and its causes, omitting duplicates. If a cause is an I/O error, returns only
/// that.
fn describe_status(status: &Status) -> String {
    if let Some(error) = causes(status).find(|cause| cause.is::<std::io::Error>()) {
        // Only the operating system's messages start with a capital letter.
        let mut text = error.to_string();
        text.get_mut(..1).into_iter().for_each(str::make_ascii_lowercase);
        return text;
    }
    let mut text = status.message().trim().to_owned();
    for cause in causes(status).map(|cause| cause.to_string()) {
        if !text.contains(&cause) && cause != "transport error" {
            text = if text.is_empty() { cause } else { format!("{text}: {cause}") };
        }
    }
    match (text.as_str(), status.code()) {
        ("", tonic::Code::Unimplemented) => "the gRPC method is not implemented".to_owned(),
        ("", code) => format!("gRPC status {code:?}"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::identity::{check_protocol, other_bootstrap_status, wrong_port_status};

    use super::*;

    #[test]
    fn request_counts_as_sent_unless_provably_unsent() {
        let failure = |status: Status| EndpointError::from_status("a:1", &status);
        assert!(failure(Status::unavailable("connection reset")).sent);
        assert!(failure(Status::internal("h2 protocol error")).sent);
        assert!(!failure(Status::resource_exhausted("too many pending requests")).sent);
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let refused = failure(Status::from_error(Box::new(refused)));
        assert_eq!((refused.kind, refused.sent), (EndpointErrorKind::Unreachable, false));
        assert_eq!(failure(Status::unimplemented("")).kind, EndpointErrorKind::NotFlotilla);
    }

    #[test]
    fn text_of_a_node_never_shows_another_protocol() {
        let status = Status::internal("the call to node 2 failed: PROTOCOL_ERROR");
        assert_eq!(EndpointError::from_status("a:1", &status).kind, EndpointErrorKind::Broken);
    }

    #[test]
    fn metadata_proves_a_rejection_and_text_does_not() {
        use EndpointErrorKind::{Denied, Incompatible, PeerPort, Tls, WrongCluster};
        let failure = |status: Status| EndpointError::from_status("a:1", &status);
        for (status, kind) in [
            (Rejection::WrongCluster.mark(Status::failed_precondition("wrong cluster")), WrongCluster),
            (Rejection::Denied.mark(Status::permission_denied("access denied: no role")), Denied),
            (Rejection::Tls.mark(Status::unavailable("TLS handshake failed: plaintext")), Tls),
            (other_bootstrap_status(1), WrongCluster),
            (wrong_port_status("this is a peer address"), PeerPort),
            (check_protocol(0).expect_err("an older version"), Incompatible),
        ] {
            assert!(failure(Status::new(status.code(), status.message())).sent, "{status}");
            let response = status.into_http::<tonic::body::Body>();
            let rejected = failure(Status::from_header_map(response.headers()).expect("a status"));
            assert_eq!((rejected.kind, rejected.sent), (kind, false));
        }
        assert!(failure(Status::unknown("Service was not ready: transport error")).sent);
    }
}
