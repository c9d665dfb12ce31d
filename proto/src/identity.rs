//! The gRPC metadata that names a request's cluster, bootstrap and protocol version. All are optional, and a
//! node rejects a mismatch with `FAILED_PRECONDITION`. The status names its [`Rejection`] in metadata too.

use flotilla_types::ClusterId;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

/// The metadata key of the cluster id, whose value is 32 lowercase hex digits.
pub const CLUSTER_METADATA: &str = "flotilla-cluster-id";

/// The metadata key of the bootstrap id, whose value is the result of [`format_bootstrap_id`].
pub const BOOTSTRAP_METADATA: &str = "flotilla-bootstrap-id";

/// The response metadata that holds a [`Rejection`].
const REJECTION_METADATA: &str = "flotilla-rejection";

/// Why a node rejected a request without executing it. Callers decide by this, because the text of another
/// error may quote that of a rejection. The names of the variants are part of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Rejection {
    /// The request names another cluster id.
    WrongCluster,
    /// The request names this cluster id, but another bootstrap id.
    OtherBootstrap,
    /// The request was meant for the node's other gRPC port.
    WrongPort,
    /// The request has another protocol version.
    Protocol,
    /// Access control denied the request.
    Denied,
    /// The connection lacks TLS, or the kind of certificate that the port requires.
    Tls,
}

impl Rejection {
    /// Returns `status` with this reason in its metadata.
    pub fn mark(self, mut status: Status) -> Status {
        status.metadata_mut().insert(REJECTION_METADATA, MetadataValue::from_static(self.into()));
        status
    }

    /// Returns the reason with which `status` is marked, if any.
    pub fn of(status: &Status) -> Option<Self> {
        status.metadata().get(REJECTION_METADATA)?.to_str().ok()?.parse().ok()
    }
}

/// Formats a bootstrap id as 16 lowercase hex digits.
pub fn format_bootstrap_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Returns the status with which a node of bootstrap `own` rejects a request from another one.
pub fn other_bootstrap_status(own: u64) -> Status {
    Rejection::OtherBootstrap.mark(Status::failed_precondition(format!(
        "wrong cluster: the same cluster id, but created by another flotilla init (bootstrap {own:016x})"
    )))
}

/// Returns whether `status` came from [`other_bootstrap_status`].
pub fn is_other_bootstrap(status: &Status) -> bool {
    Rejection::of(status) == Some(Rejection::OtherBootstrap)
}

/// The metadata key that marks a call as a node's, and so as meant for a peer port. It proves nothing.
pub const FROM_NODE_METADATA: &str = "flotilla-from-node";

/// Returns the status with which a node rejects a request that was meant for its other gRPC port.
pub fn wrong_port_status(explanation: &str) -> Status {
    Rejection::WrongPort.mark(Status::failed_precondition(format!("wrong port: {explanation}")))
}

/// The metadata key of the size of the largest value that the caller wants from a get or a scan.
pub const VALUE_BYTES_MAX_METADATA: &str = "flotilla-value-bytes-max";

/// The metadata key of the protocol version. A request without it, such as one from grpcurl, is assumed to
/// use the current version.
pub const PROTOCOL_METADATA: &str = "flotilla-protocol";

/// The protocol version that this build sends, which is the oldest that it accepts. Earlier ones were never
/// released.
pub const PROTOCOL: u32 = 15;

/// The newest protocol version that this build accepts. It grows only when two builds would misread each
/// other's messages, and at least one release before [`PROTOCOL`] does.
pub const PROTOCOL_MAX: u32 = 15;

/// Checks the protocol version of a request.
///
/// # Errors
/// Returns a [`Rejection::Protocol`] if the version is below [`PROTOCOL`] or above [`PROTOCOL_MAX`].
pub fn check_protocol(found: u32) -> Result<(), Status> {
    let message = if found > PROTOCOL_MAX {
        format!(
            "protocol {found} is newer than this node's, {PROTOCOL_MAX}: restart this node with the newer \
             software first"
        )
    } else if found < PROTOCOL {
        format!(
            "protocol {found} is older than this node's, {PROTOCOL}: upgrade the client or node that sent \
             the request"
        )
    } else {
        return Ok(());
    };
    Err(Rejection::Protocol.mark(Status::failed_precondition(message)))
}

/// Returns whether `status` is a denial by access control. A denied request has not been executed.
pub fn is_denial(status: &Status) -> bool {
    Rejection::of(status) == Some(Rejection::Denied)
}

/// Wraps `message` in a request with this build's protocol version and the id of `cluster`. With `None`, any
/// cluster accepts the request.
pub fn with_identity<T>(message: T, cluster: Option<ClusterId>) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(PROTOCOL_METADATA, MetadataValue::from(PROTOCOL));
    if let Some(cluster) = cluster {
        let value = MetadataValue::try_from(cluster.to_string()).expect("hexadecimal digits are ASCII");
        request.metadata_mut().insert(CLUSTER_METADATA, value);
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_protocol_version_is_refused_with_advice() {
        assert!(check_protocol(PROTOCOL - 1).is_err_and(|it| it.message().contains("upgrade the client")));
        assert!(check_protocol(PROTOCOL).is_ok());
        let status = check_protocol(PROTOCOL_MAX + 1).expect_err("newer");
        assert!(status.message().contains("newer software"), "{status}");
    }
}
