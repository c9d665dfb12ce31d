//! Recovers a cluster in which some groups have lost their quorum for good.
//!
//! Raft cannot change the members of a group without a quorum, so an operator has to overrule it, and
//! acknowledged writes that only the lost replicas had are gone. The approach follows TiKV's online unsafe
//! recovery and CockroachDB's loss-of-quorum recovery.
//!
//! ```text
//!   operator   inspect the nodes --> plan --> confirm --> Begin, in the controller's log
//!                                                           | (forced offline if it has no quorum either)
//!   nodes      each survivor becomes the only voter of its group   (`replica::manager`)
//!   driver     Pausing      every group stops its moves and reports its shard copies
//!              Resetting    each shard goes to the group with its newest copy
//!              Refilling    shards without a complete copy are loaded from a backup, if the plan names one
//!              Replicating  groups get new replicas, up to their former number
//! ```
//!
//! The driver runs on the controller's leader and derives its work from the replicated record, so a recovery
//! continues after any restart. If more nodes are lost meanwhile, a new plan replaces it. Groups that kept
//! their quorum keep serving; their shard moves restart.
//!
//! * `operator`: the calls that an operator's tool makes. `plan` decides what to do with each group, and
//!   `copies` with each shard. Both are pure.
//! * `offline`: recovers the controller in a survivor's data directory.
//! * `driver`: carries out the phases. `service`: the gRPC service.

mod copies;
pub(crate) mod driver;
mod offline;
mod operator;
mod plan;
pub(crate) mod service;

pub use offline::{recover_controller, recover_controller_on};
pub use operator::Operator;
pub use plan::{Inspection, Plan, PlannedGroup};

/// The reason why a recovery cannot be planned or begun. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The request does not fit the state of the cluster. The message says what to do.
    #[error("{0}")]
    Refused(String),
    /// The nodes have not settled after a failure or a start. Planning again shortly may succeed.
    #[error("{0}")]
    Unsettled(String),
    /// The nodes that are needed did not respond.
    #[error("{0}")]
    Unreachable(String),
    /// The operator's credentials are refused, or are not those of an admin.
    #[error("{0}")]
    Denied(String),
    /// The survivor's data directory cannot be opened.
    #[error(transparent)]
    Node(#[from] flotilla_node_base::error::NodeError),
}
