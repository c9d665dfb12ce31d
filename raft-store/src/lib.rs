//! Multi-Raft replication on top of openraft and RocksDB. No other crate depends on either library.
//!
//! A node opens one [`Store`] (its data directory), and one [`Group`] for each Raft group that it has a
//! replica of. A `Group` replicates the commands of a deterministic
//! [`StateMachine`](flotilla_types::StateMachine), and serves linearizable reads with ReadIndex. One
//! [`RaftServer`] receives the Raft RPCs for all of the node's groups.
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
//! All groups of a node share one log database, so one fsync covers the entries of many groups. Each replica
//! has its own data database, which runs without a WAL: after a restart, the entries since its last flush are
//! applied again. A Raft snapshot is a RocksDB checkpoint of that database, and is sent as files.
//!
//! All storage goes through the [`Disk`] trait, so the deterministic simulator runs the same Raft code on an
//! in-memory disk.
//!
//! # Invariants
//!
//! * A write is acknowledged after a quorum has fsynced it and this replica has applied it. A vote is granted
//!   after it is fsynced.
//! * A read uses only a leadership confirmation that started after the read arrived, and sees the state
//!   machine and its data at one applied index.
//! * The applied index is written in the same batch as the data it produced. The log is never purged past
//!   what the data database has flushed. A sideloaded SST is durable before that batch, so after a crash its
//!   keys may be present until their entry is applied again.
//! * A storage engine error never becomes a command's response. It stops the replica, and [`Group::stopped`]
//!   returns the reason.
//! * A command with fields that this build does not know also stops the replica.
//! * Every request between members carries the cluster id, the group, its incarnation and both member ids.
//!   The receiver rejects a request that is not addressed to one of its replicas.
//! * A disk that has lost fsynced data is refused ([`StoreError::LogCorrupted`], [`StoreError::Corrupt`]).
//! * A replica whose committed log conflicts with a leader's stops for good ([`StoreError::Diverged`]).
//!
//! # Limits
//!
//! * There are no lease reads, so every linearizable read waits for a round trip to a quorum. In return,
//!   reads do not depend on clocks.
//! * An idle group hibernates, but still costs a few bytes in a message to each peer node every 300 ms.
//! * A failed write to the shared log stops every replica of the node ([`Store::is_poisoned`]), unless it
//!   only lacked space.

mod clock_jump;
pub mod code_probe;
mod convert;
mod dir_check;
mod disk;
mod disk_probe;
mod disk_reads;
mod error;
mod files;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod ids;
mod invariants;
mod log;
mod log_size;
mod metrics;
mod new_dir;
mod open_files;
mod raft_types;
mod rocks;
mod rocks_counters;
mod runtime;
mod scrub;
mod space;
mod state;
#[cfg(test)]
mod storage_tests;
mod store;
#[doc(hidden)]
pub mod test_machine;
mod transport;

pub use disk::{Disk, RocksDisk, RocksOptions};
pub use error::{LeaderInfo, MembershipError, ProposeError, ReadError, StoreError, is_out_of_space};
pub use files::{
    DirEntry, File, FileLock, FileSystem, FileSystemSpace, OpenMode, OsFileSystem, write_durably,
};
use flotilla_resources::blocking;
pub use flotilla_resources::blocking::blocking;
pub use group::disk_space::Growth;
pub use group::force::ForcedMembership;
pub use group::members::{LEADER_LAG_MAX, Members};
pub use group::options::{GroupLimits, GroupOptions, RaftTimings};
pub use group::progress::{Stall, StallCause};
pub use group::quorum::MemberContact;
pub use group::status::{RaftState, Role};
pub use group::{Group, ReplicaStatus};
pub use ids::{ParseReplicaIdError, Peer, ReplicaId};
pub use log::engine::{LogEngine, ScanVisitor};
pub use log::latency::LogLatency;
pub use log::writer::LogWriterMode;
pub use metrics::{DatabaseStats, DiskStats, StoreMetrics};
pub use scrub::Scrubber;
pub use space::{DiskPressure, DiskSpace, SpaceLimits, SpaceReport, TRANSIENT_PRESSURE};
pub use state::engine::{DataEngine, EngineHints};
pub use state::export_checkpoint::ExportCheckpoint;
pub use state::row_watches::RowWatch;
pub use state::slice::Slice;
pub use store::{DiskIdentity, LogCompaction, Store, StoreOptions};
pub use transport::server::RaftServer;
