//! The commands, queries and replies of the shard controller.
//!
//! The controller is Raft group 0. It stores the numbered configs, which assign shards to groups, and the
//! [`Registry`], which lists the nodes and the replicas of each group. It also stores the cluster settings,
//! the [`AccessRules`], named locks and cloud migration jobs. A [`Command`] changes this state and yields a
//! [`Response`]; a [`Query`] reads it.
//!
//! The crate holds message types only, so that `flotilla-proto` and the client can use them without compiling
//! the state machine (`flotilla-shardctrler`). Messages that derive `prost::Message` are stored in the Raft
//! log or sent on the wire, so a tag must never change its meaning.

pub mod access;
pub mod command;
mod query;
pub mod recovery;
mod registry;
mod response;
pub mod settings;

pub use access::AccessRules;
pub use command::Command;
pub use query::{ConfigLookup, ControllerStatus, Query, QueryResult};
pub use recovery::{RecoveredGroup, Recovery, RecoveryAction, RecoveryPhase, RefillSource, ShardLosses};
pub use registry::{
    ChangeCause, GroupRecord, GroupState, NodeRecord, Registry, RemovedDisk, Replica, ReplicaChange,
};
pub use response::{Code, Response};
pub use settings::ClusterSettings;
