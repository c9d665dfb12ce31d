//! The commands, queries and replies of the shard controller.
//!
//! The crate holds message types only, so that `flotilla-proto` and the client can use them without compiling
//! the state machine (`flotilla-shardctrler`). Messages that derive `prost::Message` are stored in the Raft
//! log or sent on the wire, so a tag must never change its meaning.

pub mod command;
mod query;
mod registry;
mod response;
pub mod settings;

pub use command::Command;
pub use query::{ConfigLookup, ControllerStatus, Query, QueryResult};
pub use registry::{ChangeCause, GroupRecord, GroupState, NodeRecord, Registry, Replica, ReplicaChange};
pub use response::{Code, Response};
pub use settings::ClusterSettings;
