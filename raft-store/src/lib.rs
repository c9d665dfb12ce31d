//! Raft groups stored in RocksDB. This is the only crate that names openraft and rocksdb.
//!
//! ```text
//!                 Group<M> (one replica of a group; M is its state machine)
//!                    | propose, read, members                    RaftServer  <- peers
//!                    v                                               |
//!                 openraft  <----------------------------------------'
//!                 /       \
//!     log/ (one per node)    state/ (one per replica)          transport/ -> peers
//!     every write fsynced    no WAL: the Raft log is its WAL
//! ```
//!
//! Invariants:
//! * A write is acknowledged after a quorum has fsynced it and this replica has applied it. A vote is granted
//!   after it is fsynced.
//! * A read uses only a leadership confirmation that started after the read arrived, and sees the state
//!   machine and its data at one applied index.
//! * The applied index is written in the same batch as the data it produced. The log is never purged past
//!   what the data database has flushed. A sideloaded SST is durable before that batch, so after a crash its
//!   keys may be present until their entry is applied again.
//! * An engine error is never a response. It stops the replica, and [`Group::stopped`] gives the reason.
//! * A command with fields that this build does not know also stops the replica.
//! * Every request between members names the cluster, the group, its incarnation and both members, and the
//!   receiver checks all of them.
//! * A disk that has lost fsynced data is refused ([`StoreError::Rot`], [`StoreError::Corrupt`]).
//!
//! There are deliberately no lease reads, no snapshots in memory and no WAL of our own.

mod blocking;
mod convert;
mod disk;
mod error;
mod files;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod ids;
mod invariants;
mod log;
mod raft_types;
mod rocks;
mod runtime;
mod state;
mod store;
#[cfg(test)]
mod suite_test;
#[doc(hidden)]
pub mod test_machine;
mod transport;

pub use blocking::blocking;
pub use disk::{Disk, RocksDisk, RocksOptions};
pub use error::{LeaderInfo, MembershipError, ProposeError, ReadError, StoreError};
pub use files::{DirEntry, File, FileLock, FileSystem, OpenMode, OsFileSystem};
pub use group::members::{LEADER_LAG_MAX, Members};
pub use group::options::{GroupLimits, GroupOptions, RaftTimings};
pub use group::status::{RaftState, Role};
pub use group::{Group, ReplicaStatus};
pub use ids::{ParseReplicaIdError, Peer, ReplicaId};
pub use log::engine::{LogEngine, ScanVisitor};
pub use log::writer::LogWriterMode;
pub use state::engine::{DataEngine, EngineHints};
pub use state::export_checkpoint::ExportCheckpoint;
pub use store::{DiskIdentity, Store, StoreOptions};
pub use transport::server::RaftServer;
