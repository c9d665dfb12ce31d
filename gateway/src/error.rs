//! The error of a gateway operation, and its form as a gRPC status.

use std::collections::HashMap;

use flotilla_client::{ClientError, Code, ErrorKind};
use flotilla_proto::identity::Rejection;
use flotilla_proto::kv_v1::RefusalCause;
pub use flotilla_proto::v1::ErrorReason as Reason;
use flotilla_proto::{OUTCOME_METADATA, REASON_METADATA, SUCCESSOR_METADATA};
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic_types::{ErrorDetails, StatusExt};

/// The encoded descriptors of the error details. Tools such as grpcurl fetch them by reflection.
pub const ERROR_DESCRIPTORS: &[u8] = tonic_types::pb::FILE_DESCRIPTOR_SET;
/// The `domain` of the `google.rpc.ErrorInfo` detail.
const ERROR_DOMAIN: &str = "flotilla";

/// A failed operation. It had no effect unless [`Error::is_outcome_unknown`] is true.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The machine-readable reason.
    pub reason: Reason,
    /// The human-readable reason.
    pub message: String,
    /// For [`Reason::Fenced`], the comma-separated addresses of the cluster's successor, once it is known.
    pub successor: Option<String>,
    /// What the gateway's protocols may act on beyond `reason`. Their clients never see it.
    pub cause: RefusalCause,
}

impl Error {
    /// Creates an error.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), successor: None, cause: RefusalCause::Unspecified }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Reason::InvalidArgument, message)
    }

    /// Returns the error of a node that is shutting down.
    pub fn shutting_down() -> Self {
        Self::new(Reason::ShuttingDown, "this node is shutting down: send the request to another node")
    }

    /// Returns whether the write may have been applied, or may still be applied, although the call failed.
    pub fn is_outcome_unknown(&self) -> bool {
        self.reason == Reason::OutcomeUnknown
    }

    /// Returns whether the call had no effect, and ran out of time because another request holds or has
    /// reserved its keys. Their groups work, so a longer wait may succeed.
    pub fn is_key_held(&self) -> bool {
        self.cause == RefusalCause::KeyHeld
    }

    /// Returns whether the call had no effect and may succeed later, so that repeating it is both safe and
    /// useful.
    pub fn is_retryable(&self) -> bool {
        use tonic::Code::{Aborted, ResourceExhausted, Unavailable};
        // A fence may be lifted, and a load balancer soon chooses the successor.
        self.reason == Reason::Fenced || matches!(self.code(), Aborted | ResourceExhausted | Unavailable)
    }

    /// Returns the gRPC status code. An unknown outcome is never `UNAVAILABLE`, which libraries and proxies
    /// retry by themselves.
    pub fn code(&self) -> tonic::Code {
        match self.reason {
            Reason::OutcomeUnknown => tonic::Code::DeadlineExceeded,
            Reason::InvalidArgument => tonic::Code::InvalidArgument,
            Reason::TooLarge | Reason::Compacted => tonic::Code::OutOfRange,
            Reason::NotAnInteger
            | Reason::WrongType
            | Reason::IdempotencyKeyReused
            | Reason::ReplyDiscarded
            | Reason::LockNotHeld
            | Reason::Fenced => tonic::Code::FailedPrecondition,
            Reason::Unauthenticated => tonic::Code::Unauthenticated,
            Reason::PermissionDenied => tonic::Code::PermissionDenied,
            Reason::LockHeld => tonic::Code::Aborted,
            Reason::DiskFull | Reason::Overloaded => tonic::Code::ResourceExhausted,
            Reason::ReadOnly | Reason::NotInitialized | Reason::ShuttingDown | Reason::Unavailable => {
                tonic::Code::Unavailable
            }
            Reason::Internal => tonic::Code::Internal,
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let reason = match &error {
            _ if error.kind() == ErrorKind::Compacted => Reason::Compacted,
            ClientError::Unknown { .. } => Reason::OutcomeUnknown,
            ClientError::Invalid(_) => Reason::InvalidArgument,
            ClientError::Timeout { .. } => Reason::Unavailable,
            ClientError::Stopped => return Self::shutting_down(),
            // The client's own message is about endpoints, which a user of the gateway does not choose.
            ClientError::Unreachable { tried, gid, .. } => {
                let group = gid.map_or("the controller".to_owned(), |gid| format!("group {gid}"));
                let tried: String = tried.iter().map(|failure| format!(" ({failure})")).collect();
                let message = format!(
                    "this node reached no replica of {group} before the deadline{tried}, and the request had \
                     no effect: retry on another node, or check flotilla status"
                );
                return Self::new(Reason::Unavailable, message);
            }
            ClientError::Refused { code: Code::KeyReserved, .. } => {
                return Self {
                    cause: RefusalCause::KeyHeld,
                    ..Self::new(Reason::Unavailable, error.to_string())
                };
            }
            ClientError::Refused { code, .. } => match code {
                Code::Invalid => Reason::InvalidArgument,
                Code::TooLarge => Reason::TooLarge,
                Code::NotAnInteger | Code::Overflow => Reason::NotAnInteger,
                Code::WrongType => Reason::WrongType,
                Code::IdempotencyKeyReused => Reason::IdempotencyKeyReused,
                Code::ReplyDiscarded => Reason::ReplyDiscarded,
                Code::IdempotencyKeysFull => Reason::Overloaded,
                Code::ReadOnly => Reason::ReadOnly,
                Code::Fenced => Reason::Fenced,
                Code::DiskFull => Reason::DiskFull,
                Code::SessionExpired => Reason::Unavailable,
                _ => Reason::Internal,
            },
            ClientError::Replaced { endpoints, .. } => {
                let successor = Some(endpoints.join(","));
                return Self { successor, ..Self::new(Reason::Fenced, error.to_string()) };
            }
            ClientError::LockHeld { .. } => Reason::LockHeld,
            ClientError::Admin { .. } => Reason::Internal,
            // The other errors mean that another node does not accept this one.
            _ => {
                let message = format!(
                    "this node forwarded the request, but another node refused it, so it had no effect: retry \
                     on another node. The cause concerns this node, not your credentials: {error}"
                );
                return Self::new(Reason::Unavailable, message);
            }
        };
        Self::new(reason, error.to_string())
    }
}

/// Converts the result of a [`Caller`](flotilla_server::auth::Caller)'s check, which precedes any effect.
impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let reason = match status.code() {
            tonic::Code::Unauthenticated => Reason::Unauthenticated,
            tonic::Code::Unavailable => Reason::Unavailable,
            tonic::Code::Internal => Reason::Internal,
            _ => Reason::PermissionDenied,
        };
        Self::new(reason, status.message())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let reason = error.reason.as_str_name();
        let outcome = if error.is_outcome_unknown() { "unknown" } else { "not-applied" };
        let mut metadata = MetadataMap::new();
        metadata.insert(REASON_METADATA, MetadataValue::from_static(reason));
        metadata.insert(OUTCOME_METADATA, MetadataValue::from_static(outcome));
        let mut info = HashMap::from([("outcome".to_owned(), outcome.to_owned())]);
        if let Some(successor) = &error.successor
            && let Ok(value) = successor.parse()
        {
            metadata.insert(SUCCESSOR_METADATA, value);
            info.insert("successor".to_owned(), successor.clone());
        }
        let details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, info);
        let is_denial = matches!(error.reason, Reason::Unauthenticated | Reason::PermissionDenied);
        let status = Self::with_error_details_and_metadata(error.code(), error.message, details, metadata);
        if is_denial { Rejection::Denied.mark(status) } else { status }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn fenced_error_names_the_successor() {
        let endpoints = vec!["a:1".to_owned(), "b:2".to_owned()];
        let error = ClientError::Replaced { operation: String::new(), successor: String::new(), endpoints };
        let status = Status::from(Error::from(error));
        let info = status.get_details_error_info().expect("an ErrorInfo detail");
        assert_eq!((info.reason.as_str(), info.metadata["successor"].as_str()), ("FENCED", "a:1,b:2"));
        assert_eq!(status.metadata().get(SUCCESSOR_METADATA).expect("the successor"), "a:1,b:2");
        assert!(status.message().ends_with("a:1,b:2"), "{status}");
    }

    #[test]
    fn only_an_indeterminate_client_error_has_an_unknown_outcome() {
        let operation = String::new;
        let after = Duration::ZERO;
        let last_error = String::new;
        let errors = [
            ClientError::Unknown { operation: operation(), after, last_error: last_error() },
            ClientError::Timeout { operation: operation(), after, last_error: last_error(), no_quorum: true },
            ClientError::Unreachable { after, tried: Vec::new(), gid: None, answering_endpoint: None },
            ClientError::Refused {
                operation: operation(),
                code: Code::DiskFull,
                gid: 1,
                message: last_error(),
            },
            ClientError::Refused {
                operation: operation(),
                code: Code::KeyReserved,
                gid: 1,
                message: last_error(),
            },
            ClientError::Stopped,
        ];
        for error in errors {
            let expected = if error.is_indeterminate() { "unknown" } else { "not-applied" };
            assert_eq!(Error::from(error.clone()).is_retryable(), !error.is_indeterminate(), "{error:?}");
            let status = Status::from(Error::from(error));
            let info = status.get_details_error_info().expect("an ErrorInfo detail");
            assert_eq!(status.metadata().get(OUTCOME_METADATA).expect("the outcome"), expected);
            assert_eq!(info.metadata["outcome"], expected);
            assert_eq!(status.metadata().get(REASON_METADATA).expect("the reason"), &info.reason);
        }
    }
}
