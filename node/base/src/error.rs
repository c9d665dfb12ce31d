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
    /// This build does not support the cluster version.
    #[error(transparent)]
    ClusterVersion(#[from] flotilla_types::cluster_version::Unsupported),
    /// Another node runs a release before the previous one.
    #[error(
        "node {node} runs a release that supports at most cluster version {max}, which is too old to run beside \
         this one; stop all nodes and then start them with this release, or upgrade by one release at a time; \
         this node's data is left in place"
    )]
    PeerTooOld {
        /// The other node.
        node: u64,
        /// Its highest cluster version.
        max: u32,
    },
    /// The process's limit on open files is too low.
    #[error(transparent)]
    OpenFiles(#[from] crate::limits::OpenFilesError),
    /// A task that must run for as long as the node does has ended.
    #[error("{task} has ended, and the node cannot work without it: restart the node")]
    TaskEnded {
        /// The task's name, such as "the replica manager".
        task: &'static str,
    },
    /// A listener cannot be bound, or has failed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The listener for other nodes cannot be bound. The operator may never have chosen its port.
    #[error("cannot open the peer port, which --peer-listen sets")]
    PeerListen(#[source] NetworkError),
    /// The controller permanently rejected this node's registration.
    #[error("the controller refused to register this node: {message}")]
    RegistrationRefused {
        /// The controller's reason.
        message: String,
    },
    /// The data directory must not be used: its node was removed or replaced, or it is a copy.
    #[error("{reason}")]
    DiskRejected {
        /// The cause and the next step.
        reason: String,
    },
    /// The controller nodes belong to another bootstrap of the same cluster id.
    #[error(
        "the controller nodes at {peers} have this cluster's id but were created by another flotilla init, \
         and two bootstraps never mix; this node's data is left in place; to keep that data, stop those \
         nodes and see flotilla recover; to join them instead, start this node with an empty data directory"
    )]
    OtherBootstrap {
        /// The addresses of those nodes.
        peers: String,
    },
    /// The file with the bootstrap id is damaged, or is missing although the node has replicas.
    #[error(
        "{} is missing or corrupt, so the node cannot tell which cluster its replicas belong to; once the \
         other nodes are healthy, start this node with an empty data directory",
        path.display()
    )]
    BootstrapFileCorrupt {
        /// The file that caused the error.
        path: PathBuf,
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
    /// The error that stopped a running node, as returned by `Node::stopped`.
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
