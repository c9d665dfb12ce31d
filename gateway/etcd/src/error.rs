//! Converts failures into the statuses that etcd's clients expect.
//!
//! Those clients recognise an error by its exact code and text. They repeat a read after `UNAVAILABLE`, but
//! not a write. An error that etcd does not have keeps Flotilla's own text.

use flotilla_etcd_messages::keyspace::Failure;
use flotilla_etcd_messages::keyspace::failure::Reason as Failed;
use flotilla_gateway::{Error, Reason};
use flotilla_proto::OUTCOME_METADATA;
use flotilla_server::metrics::Outcome;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The metadata that has Flotilla's own message, if the status must have etcd's text.
pub(crate) const DETAIL_METADATA: &str = "flotilla-detail";
const UNKNOWN: &str = "unknown";

/// Returns the status of a request that has changed nothing.
pub(crate) fn refused(code: Code, message: impl Into<String>) -> Status {
    let mut status = Status::new(code, message);
    status.metadata_mut().insert(OUTCOME_METADATA, MetadataValue::from_static("not-applied"));
    status
}

pub(crate) fn permission_denied() -> Status {
    refused(Code::PermissionDenied, "etcdserver: permission denied")
}

/// Returns the status for a response that does not fit its request.
pub(crate) fn malformed_response() -> Status {
    Status::internal("the keyspace's response does not fit the request; this is a bug, please report it")
}

/// Converts a failure of the keyspace `name`.
pub(crate) fn of_failure(name: &str, failure: &Failure) -> Status {
    use Code::{FailedPrecondition, InvalidArgument, NotFound, OutOfRange, ResourceExhausted};
    let (code, text) = match failure.reason() {
        Failed::Compacted => (OutOfRange, "mvcc: required revision has been compacted"),
        Failed::FutureRevision => (OutOfRange, "mvcc: required revision is a future revision"),
        Failed::NoSpace => (ResourceExhausted, "mvcc: database space exceeded"),
        Failed::KeyNotFound => (InvalidArgument, "key not found"),
        Failed::LeaseNotFound => (NotFound, "requested lease not found"),
        Failed::LeaseExists => (FailedPrecondition, "lease already exists"),
        Failed::LeaseTtlTooLarge => (OutOfRange, "too large lease TTL"),
        Failed::EmptyKey => (InvalidArgument, "key is not provided"),
        Failed::ValueProvided => (InvalidArgument, "value is provided"),
        Failed::LeaseProvided => (InvalidArgument, "lease is provided"),
        Failed::TooManyOps => (InvalidArgument, "too many operations in txn request"),
        Failed::DuplicateKey => (InvalidArgument, "duplicate key given in txn request"),
        Failed::InvalidSortOption => (InvalidArgument, "invalid sort option"),
        Failed::RequestTooLarge => (InvalidArgument, "request is too large"),
        Failed::Limit | Failed::Invalid => return refused(InvalidArgument, &failure.message),
        // Not `NOT_FOUND`, which some clients take for a missing lease.
        Failed::KeyspaceNotFound => {
            let message =
                format!("the keyspace {name} does not exist: create it with `flotilla etcd create {name}`");
            return refused(FailedPrecondition, message);
        }
        Failed::KeyspaceExists => {
            return refused(Code::AlreadyExists, format!("the keyspace {name} exists already"));
        }
        Failed::Importing => {
            let message = format!(
                "a copy is filling the keyspace {name}: retry after `flotilla etcd copy` has finished it"
            );
            return refused(Code::Unavailable, message);
        }
        Failed::Unspecified => return malformed_response(),
    };
    refused(code, format!("etcdserver: {text}"))
}

/// Converts an error of the gateway.
pub(crate) fn of_gateway(error: Error) -> Status {
    let (code, text) = match error.reason {
        Reason::OutcomeUnknown | Reason::ReplyDiscarded => return timed_out(&error.message),
        Reason::Overloaded => (Code::ResourceExhausted, "etcdserver: too many requests"),
        Reason::PermissionDenied => (Code::PermissionDenied, "etcdserver: permission denied"),
        // A client that retries reaches the successor once the load balancer has switched.
        Reason::Fenced => return refused(Code::Unavailable, error.message),
        // `OUT_OF_RANGE` would read as a compaction.
        Reason::TooLarge => return refused(Code::InvalidArgument, error.message),
        _ => return refused(error.code(), error.message),
    };
    with_detail(refused(code, text), &error.message)
}

/// Like [`of_gateway`], for a write.
pub(crate) fn of_write(error: Error) -> Status {
    match error.reason {
        // After this text alone, the Go client repeats a write. It may then reach another node or cluster.
        Reason::Fenced | Reason::ShuttingDown => {
            with_detail(refused(Code::Unavailable, "there is no connection available"), &error.message)
        }
        _ => of_gateway(error),
    }
}

/// Returns the status of a write that may have been applied, or may still be.
pub(crate) fn timed_out(detail: &str) -> Status {
    let mut status = Status::unavailable("etcdserver: request timed out");
    status.metadata_mut().insert(OUTCOME_METADATA, MetadataValue::from_static(UNKNOWN));
    with_detail(status, detail)
}

/// Adds Flotilla's own message to a status that has etcd's text.
pub(crate) fn with_detail(mut status: Status, detail: &str) -> Status {
    if let Ok(detail) = detail.parse() {
        status.metadata_mut().insert(DETAIL_METADATA, detail);
    }
    status
}

/// Classifies the error of a request for the metrics.
pub(crate) fn outcome(status: &Status) -> Outcome {
    let metadata = status.metadata();
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => Outcome::Denied,
        Code::Cancelled => Outcome::Cancelled,
        Code::DeadlineExceeded => Outcome::Timeout,
        _ if metadata.get(OUTCOME_METADATA).is_some_and(|outcome| outcome == UNKNOWN) => Outcome::Timeout,
        // A tenant's full quota has no detail. It is no failure of the cluster.
        Code::ResourceExhausted if metadata.contains_key(DETAIL_METADATA) => Outcome::Overloaded,
        Code::Unavailable | Code::Internal => Outcome::Unavailable,
        _ => Outcome::Rejected,
    }
}
