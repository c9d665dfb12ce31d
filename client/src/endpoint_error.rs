//! An endpoint that did not answer as it should: what happened, and whether it may have acted on what it was sent.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use flotilla_env::net::is_connection_refused;
use tonic::Status;

/// How an endpoint failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EndpointErrorKind {
    /// No connection came about.
    Unreachable,
    /// The connection broke, or the node ended the call.
    Broken,
    /// No answer in time.
    TimedOut,
    /// A node of another cluster.
    WrongCluster,
    /// Not a Flotilla node.
    NotFlotilla,
    /// Too busy to take the request.
    Busy,
    /// It says that the request makes no sense.
    Malformed,
}

/// An endpoint that did not answer as it should.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointError {
    /// Who.
    pub endpoint: Arc<str>,
    /// How.
    pub kind: EndpointErrorKind,
    /// What was heard.
    pub detail: String,
    /// Whether the endpoint may have got the request, and so may have done what it asks.
    pub sent: bool,
}

impl fmt::Display for EndpointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.detail)
    }
}

/// Several failures, for people.
pub(crate) struct EndpointErrorList<'a>(pub &'a [EndpointError]);

impl fmt::Display for EndpointErrorList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none could be tried");
        }
        let texts: Vec<String> = self.0.iter().map(EndpointError::to_string).collect();
        f.write_str(&texts.join("; "))
    }
}

/// What HTTP/2 and gRPC libraries say when the other side speaks neither.
const PROTOCOL_ERROR_PATTERNS: [&str; 7] = [
    "frame with invalid size",
    "FRAME_SIZE_ERROR",
    "PROTOCOL_ERROR",
    "grpc-status header missing",
    "invalid compression flag",
    "failed to decode Protobuf",
    "invalid content-type",
];

impl EndpointError {
    /// Nothing left this process.
    pub fn unsent(endpoint: &str, kind: EndpointErrorKind, detail: impl Into<String>) -> Self {
        Self { endpoint: endpoint.into(), kind, detail: detail.into(), sent: false }
    }

    /// The request left, and no answer came.
    pub fn sent(endpoint: &str, kind: EndpointErrorKind, detail: impl Into<String>) -> Self {
        Self { endpoint: endpoint.into(), kind, detail: detail.into(), sent: true }
    }

    /// What a gRPC status means. In doubt the request counts as sent.
    pub fn from_status(endpoint: &str, status: &Status) -> Self {
        let detail = describe_status(status);
        match status.code() {
            tonic::Code::FailedPrecondition if status.message().contains("wrong cluster") => {
                Self::unsent(endpoint, EndpointErrorKind::WrongCluster, status.message())
            }
            tonic::Code::Unimplemented => Self::unsent(endpoint, EndpointErrorKind::NotFlotilla, detail),
            // From the node itself, not from the connection: it did not take the request.
            tonic::Code::ResourceExhausted if status.source().is_none() => {
                Self::unsent(endpoint, EndpointErrorKind::Busy, detail)
            }
            tonic::Code::InvalidArgument if status.source().is_none() => {
                Self::unsent(endpoint, EndpointErrorKind::Malformed, detail)
            }
            _ if is_connect_error(status) => Self::unsent(endpoint, EndpointErrorKind::Unreachable, detail),
            _ if PROTOCOL_ERROR_PATTERNS.iter().any(|pattern| detail.contains(pattern)) => {
                Self::sent(endpoint, EndpointErrorKind::NotFlotilla, detail)
            }
            tonic::Code::DeadlineExceeded => Self::sent(endpoint, EndpointErrorKind::TimedOut, detail),
            // What tonic says of its own deadline.
            tonic::Code::Cancelled if detail.starts_with("Timeout expired") => {
                Self::sent(endpoint, EndpointErrorKind::TimedOut, "no answer in time")
            }
            _ => Self::sent(endpoint, EndpointErrorKind::Broken, detail),
        }
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let mut next = status.source();
    std::iter::from_fn(move || {
        let cause = next?;
        next = cause.source();
        Some(cause)
    })
}

/// Errors of making a connection: the request cannot have left.
fn is_connect_error(status: &Status) -> bool {
    status.message().starts_with("Service was not ready")
        || is_connection_refused(status)
        || causes(status).any(|cause| cause.is::<tonic::ConnectError>())
}

/// The status' message and its causes, without repetition. An error of the operating system says it all.
fn describe_status(status: &Status) -> String {
    if let Some(error) = causes(status).find(|cause| cause.is::<std::io::Error>()) {
        return error.to_string().to_lowercase();
    }
    let mut text = status.message().trim().to_owned();
    for cause in causes(status).map(|cause| cause.to_string()) {
        if !text.contains(&cause) && cause != "transport error" {
            text = if text.is_empty() { cause } else { format!("{text}: {cause}") };
        }
    }
    match (text.as_str(), status.code()) {
        ("", tonic::Code::Unimplemented) => "it does not know this gRPC method".to_owned(),
        ("", code) => format!("gRPC status {code:?}"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_counts_as_sent_unless_provably_unsent() {
        let failure = |status: Status| EndpointError::from_status("a:1", &status);
        assert!(failure(Status::unavailable("connection reset")).sent);
        assert!(failure(Status::internal("h2 protocol error")).sent);
        assert!(!failure(Status::unknown("Service was not ready: transport error")).sent);
        assert!(!failure(Status::resource_exhausted("the controller has too much waiting")).sent);
        assert!(!failure(Status::failed_precondition("wrong cluster: this is ...")).sent);
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let refused = failure(Status::from_error(Box::new(refused)));
        assert_eq!((refused.kind, refused.sent), (EndpointErrorKind::Unreachable, false));
        assert_eq!(failure(Status::unimplemented("")).kind, EndpointErrorKind::NotFlotilla);
    }
}
