//! Errors that prevent a node from starting, or stop a running node.

use std::path::PathBuf;

use flotilla_env::net::NetworkError;
use flotilla_raft_store::StoreError;

use crate::options::OptionsError;

/// An error that prevents a node from starting, or stops a running node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// An option or node setting is invalid.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The data directory or a replica in it cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A listener cannot be bound, or has failed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The controller permanently rejected this node's registration.
    #[error("the controller refused to register this node: {message}")]
    RegistrationRefused {
        /// The controller's reason.
        message: String,
    },
    /// The node was asked to bootstrap a cluster that already exists. The registry has another disk id for
    /// the node, or does not list it as an initial member of the controller group, for example because its
    /// replica was removed.
    #[error(
        "cluster {cluster} already exists (reported by {address}), and node {node} was registered with \
         another disk or is no longer an initial member of the controller group: start it without \
         --bootstrap to join the existing cluster"
    )]
    AlreadyBootstrapped {
        /// The cluster id.
        cluster: String,
        /// The address of the controller node that reported the existing cluster.
        address: String,
        /// This node's id.
        node: u64,
    },
    /// A file in the data directory cannot be read or written.
    #[error("cannot {operation} {}", path.display())]
    File {
        /// The failed operation, as a verb phrase such as "read".
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A write to the Raft log that all replicas on this node share has failed.
    #[error(
        "cannot write the Raft log: {reason}; the node cannot vote or acknowledge entries: check the disk \
         and its free space, then restart the node"
    )]
    LogFailed {
        /// The error of the first failed write.
        reason: String,
    },
    /// Every open replica on this node has stopped with an error.
    #[error("all replicas on this node have stopped: {reason}")]
    ReplicasStopped {
        /// The error of one of the replicas.
        reason: String,
    },
    /// The error that stopped a running node, as returned by [`Node::stopped`](crate::Node::stopped).
    #[error(transparent)]
    Fatal(std::sync::Arc<NodeError>),
}

/// Formats an error and its causes on one line.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        next = cause.source();
    }
    text
}
