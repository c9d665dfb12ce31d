//! Errors of storage, proposals, reads and membership changes.

use std::io;
use std::path::PathBuf;

use flotilla_types::wire::WireError;
use flotilla_types::{EngineError, MemberId};

use crate::ids::{Peer, ReplicaId};

/// The remedy for corruption that is confined to one replica.
const REPLACE_REPLICA_ADVICE: &str = "remove the affected replica and add a new one";
/// The remedy for corruption of the files that all replicas of a node share.
const WIPE_NODE_ADVICE: &str = "once the other nodes are healthy, start this node with an empty data \
                                directory; its replicas rejoin as new members";

/// A failure to open or use a node's data directory or one of its replicas.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file system or database operation failed. The stored data may still be intact.
    #[error("cannot {what}: {source}")]
    Io {
        /// The operation, including its path.
        what: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// Another process holds the data directory's lock.
    #[error(
        "data directory {dir} is in use by another process, which holds {dir}/LOCK: stop that process or \
         choose another directory"
    )]
    Locked {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory is not a data directory and holds other files, which a node might overwrite.
    #[error(
        "directory {dir} is not empty (it contains {entry}) and is not a Flotilla data directory; nothing in \
         it was changed: choose a new or empty directory, such as {dir}/flotilla"
    )]
    NotEmpty {
        /// The directory that caused the error.
        dir: PathBuf,
        /// The name of one of its entries.
        entry: String,
    },
    /// The data directory belongs to another cluster or node.
    #[error(
        "data directory {dir} belongs to {found}, not to {expected}: check the node and cluster ids, or \
         choose an empty directory"
    )]
    IdentityMismatch {
        /// The data directory.
        dir: PathBuf,
        /// The node and cluster recorded in the directory.
        found: String,
        /// The node and cluster that tried to open it.
        expected: String,
    },
    /// The data directory has an older or newer on-disk format.
    #[error(
        "data directory {dir} has format {found}, but this version supports only format {supported}: {}",
        format_advice(.found < .supported)
    )]
    UnsupportedFormat {
        /// The data directory, or the log directory inside it.
        dir: PathBuf,
        /// The format version found on disk.
        found: u32,
        /// The only format version that this build supports.
        supported: u32,
    },
    /// The Raft log has lost writes that were fsynced, so the node may have forgotten votes or acknowledged
    /// entries.
    #[error(
        "Raft log in {dir} is corrupt: batch {synced} was fsynced but recovery ended at batch {recovered}. \
         Votes or acknowledged entries may be lost; refusing to start: {}",
        WIPE_NODE_ADVICE
    )]
    LogCorrupted {
        /// The log directory.
        dir: PathBuf,
        /// Sequence number of the last write batch that was recovered.
        recovered: u64,
        /// Sequence number of the last write batch that the sync marker records as fsynced.
        synced: u64,
    },
    /// Stored data fails its checksum, cannot be decoded or is inconsistent.
    #[error("{what} is corrupt: {detail}; refusing to use it: {advice}")]
    Corrupt {
        /// The corrupt file, directory or replica.
        what: String,
        /// The check that failed.
        detail: String,
        /// The operator's next step: replace one replica, or wipe the node if shared files are corrupt.
        advice: &'static str,
    },
    /// The replica has committed entries that a leader lacks. It may hold the only copy of their writes.
    #[error("its history conflicts with a leader's: {0}")]
    Diverged(String),
    /// The replica is already open, or is being destroyed.
    #[error("replica {0} is already open in this process")]
    AlreadyOpen(ReplicaId),
    /// The replica was destroyed on this disk. Recreating it under the same member id would be unsafe,
    /// because it would have forgotten its vote and entries.
    #[error(
        "replica {0} was removed from this disk and cannot be recreated: add a member with a new id instead"
    )]
    Destroyed(ReplicaId),
    /// The disk has no space for the files that a compaction writes before it deletes the old ones.
    #[error(
        "the compaction of replica {replica} needs {} MiB of free disk space and some inodes for a moment: \
         delete more keys or free some space",
        needed_bytes.div_ceil(1 << 20)
    )]
    NoSpace {
        /// The replica that was not compacted.
        replica: ReplicaId,
        /// The estimated size of the new files.
        needed_bytes: u64,
    },
    /// openraft rejected the configured Raft timings.
    #[error("invalid Raft settings: {0}")]
    InvalidSettings(String),
    /// The replica stopped while it was being opened or used.
    #[error("replica {replica} stopped: {reason}")]
    Stopped {
        /// The replica that stopped.
        replica: ReplicaId,
        /// The cause of the stop.
        reason: String,
    },
}

fn format_advice(is_older: bool) -> &'static str {
    match is_older {
        true => {
            "a development build wrote it, and it cannot be upgraded in place; back up the cluster with that \
             build, and restore the dump into a new cluster"
        }
        false => "start the node with the newer version that wrote it",
    }
}

impl StoreError {
    pub(crate) fn io(what: impl Into<String>, source: io::Error) -> Self {
        Self::Io { what: what.into(), source }
    }

    /// Reports corruption of one replica. Use [`Self::node_wide`] on the result for shared files.
    pub(crate) fn corrupt(what: impl ToString, detail: impl ToString) -> Self {
        Self::Corrupt { what: what.to_string(), detail: detail.to_string(), advice: REPLACE_REPLICA_ADVICE }
    }

    /// Marks a [`Self::Corrupt`] as affecting the node's identity file, sync marker or log database, which
    /// replacing a replica cannot repair. Other errors are returned unchanged.
    pub(crate) fn node_wide(mut self) -> Self {
        if let Self::Corrupt { advice, .. } = &mut self {
            *advice = WIPE_NODE_ADVICE;
        }
        self
    }

    /// Classifies a failed read or write of `what`: `InvalidData` becomes [`Self::Corrupt`]. Any other kind
    /// becomes [`Self::Io`], because the data may be intact.
    pub(crate) fn from_io(what: impl ToString, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::corrupt(what, error),
            _ => Self::io(format!("access {}", what.to_string()), error),
        }
    }

    pub(crate) fn from_engine(what: impl ToString, error: EngineError) -> Self {
        Self::from_io(what, engine_error_to_io(error))
    }
}

/// Returns whether an error's `message` reports that the file system had no space, inodes or quota left.
/// RocksDB and openraft pass such errors on only as text.
pub fn is_out_of_space(message: &str) -> bool {
    message.contains("No space left on device") || message.contains("Disk quota exceeded")
}

/// Formats an error and its chain of sources on one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        message.push_str(": ");
        message.push_str(&inner.to_string());
        cause = inner.source();
    }
    message
}

/// Converts an engine error to the `io::Error` that openraft expects. Corruption maps to `InvalidData`.
pub(crate) fn engine_error_to_io(error: EngineError) -> io::Error {
    io::Error::new(engine_error_kind(&error), error_chain(&error))
}

/// Returns whether the error reports corrupt data, as opposed to an I/O failure.
pub(crate) fn is_corrupt(error: &EngineError) -> bool {
    engine_error_kind(error) == io::ErrorKind::InvalidData
}

pub(crate) fn engine_error_kind(error: &EngineError) -> io::ErrorKind {
    let Some(source) = &error.source else { return io::ErrorKind::InvalidData };
    match source.downcast_ref::<io::Error>() {
        Some(source) => source.kind(),
        None if source.is::<WireError>() => io::ErrorKind::InvalidData,
        None => io::ErrorKind::Other,
    }
}

/// A leader's member id, with its node and address.
pub type LeaderInfo = (MemberId, Peer);

/// A proposal that failed or whose outcome is unknown.
///
/// After [`ProposeError::Unknown`] the command may still be applied. After any other variant it never is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica is not the leader.
    #[error("this replica is not the leader of its group")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// The proposal queue or the node's log write queue is full, or the proposal timed out while queued.
    #[error("the group's proposal queue is full, retry in {retry_after_ms} ms")]
    Overloaded {
        /// Suggested delay before a retry.
        retry_after_ms: u64,
    },
    /// The proposal exceeds the maximum size of a log entry.
    #[error("a proposal of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        /// Encoded size of the proposal.
        bytes: usize,
        /// Maximum size in bytes.
        limit: usize,
    },
    /// The command was rejected before replication because replicas could not decode or apply it.
    #[error("the command cannot be replicated: {0}")]
    Invalid(String),
    /// The proposal may or may not take effect, now or later.
    #[error("the outcome of the proposal is unknown: {0}")]
    Unknown(String),
    /// The replica had stopped before the proposal was submitted.
    #[error("the replica has stopped")]
    Stopped,
}

impl ProposeError {
    /// Returns whether the command may have been applied, or may still be.
    pub fn is_indeterminate(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

/// A failed read. Reads have no side effects, so a retry is always safe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This replica is not the leader.
    #[error("this replica is not the leader of its group")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// The read timed out waiting for a quorum to confirm leadership, or for the read index to be applied.
    #[error("timed out waiting for a quorum to confirm the read")]
    NoQuorum,
    /// The read queue is full.
    #[error("the group's read queue is full, retry in {retry_after_ms} ms")]
    Overloaded {
        /// Suggested delay before a retry.
        retry_after_ms: u64,
    },
    /// The storage failed.
    #[error("the read failed: {0}")]
    Failed(String),
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// A membership change or leader transfer that failed or whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This replica is not the leader.
    #[error("this replica is not the leader of its group")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// An earlier membership change, or the leader's first entry, has not been committed yet.
    #[error("another membership change is in progress: {0}")]
    InProgress(String),
    /// The membership change is invalid, or the target of a leader transfer is not eligible.
    #[error("the membership change was refused: {0}")]
    Refused(String),
    /// The membership change may or may not take effect.
    #[error("the outcome of the membership change is unknown: {0}")]
    Unknown(String),
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}
