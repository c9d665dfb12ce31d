//! The commands, queries and replies of the shard controller.
//!
//! The controller is Raft group 0. It stores the numbered configs, which assign shards to groups, and the
//! [`Registry`], which lists the nodes and the replicas of each group. It also stores the cluster settings,
//! the [`AccessRules`], cloud migration jobs and their lock. A [`Command`] changes this state and yields a
//! [`Response`]; a [`Query`] reads it.

pub mod access;
pub mod command;
mod query;
pub mod recovery;
mod redundancy;
mod registry;
mod registry_delta;
mod response;
pub mod settings;

pub use flotilla_types::ShardConfig;
pub use generated::*;
pub use query::{ConfigLookup, ControllerStatus, Query, QueryResult};
pub use recovery::{RecoveryAction, RecoveryPhase};
pub use redundancy::{FAULT_TOLERANT_REPLICAS_MIN, Weakness};

use crate::generated::ctrl::v1 as generated;
