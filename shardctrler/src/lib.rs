//! The shard controller: the replicated state machine that holds the cluster's metadata.
//!
//! [`ShardCtrler`] is replicated by the Raft group with gid 0. It stores the numbered configs that assign
//! shards to groups, the registry of nodes and groups, the cluster settings, the access rules, one lock
//! and cloud migration jobs. It moves no data and sends no messages. Nodes and shard groups read from it,
//! adopt each config independently and report their progress back.
//!
//! ```text
//!   group:             Join                     Leave                  settles its Leave config
//!              (none) ------> Live -----------------------> Leaving ---------------------------> TornDown
//!                          owns shards               moves its shards away,      nodes delete its replicas,
//!                                                    still reachable             the gid may join again
//!
//!   configs:   0 (no shard has an owner) -> 1 -> 2 -> ...      each is immutable
//!              [ compacted | retained: still needed by a group, or among the newest 1000 ]
//! ```
//!
//! A group has *settled* a config once it has finished all shard moves up to that config.
//!
//! # Invariants
//!
//! - Config numbers increase by one, and a Move that changes no shard owner creates no config. From the first
//!   Join on, the latest config assigns every shard to a `Live` group. A Join or a Leave balances the shard
//!   counts with the fewest possible moves ([`rebalance()`]).
//! - From cluster version 2, a Move pins its shard. Only another Move, a CancelMove, or the departure of its
//!   group changes the owner of a pinned shard.
//! - A member id is issued once, for one (group, node, disk), and is never reused. A node that registers with
//!   a different disk keeps its replicas, but they get new member ids and join Raft as new members. If the
//!   old disk returns before the membership change has finished, its member is reinstated. Afterwards it is
//!   decommissioned ([`decommission_reason`]). A new disk is not accepted while a shard group's quorum
//!   depends on the old one.
//! - The registry revision increases by one with each command that changes the registry, including a group's
//!   progress report.
//! - A refused command changes nothing except the response cache. A repeated request id gets the cached
//!   response, unless the refusal was transient: [`Code::Paused`], or a failed attempt to acquire a lock.
//! - Reopening from the stored rows yields a state equal to the one in memory. [`RowKey`] lists every row.
//! - Replicated time is the greatest timestamp of any successful lock command. Only the lock uses it.
//! - A recovery from a lost quorum (`apply::recovery`) is the exception: config numbers and revisions may
//!   jump, and its first config may assign shards to a leaving group.
//!
//! # Code map
//!
//! - `apply` has one module per family of commands. `write_batch` updates the in-memory state and the rows
//!   together. `gc` deletes old configs and the records of torn-down groups.
//! - [`placement`], [`leader_balance`] and [`load_balance`] are pure planners that the scheduler on the
//!   controller's leader calls. They propose replica changes ([`api::ReplicaChange`]), leader transfers and
//!   shard moves from the registry and from the health and load that the leader has observed. [`growth`]
//!   plans new groups in the same way, and [`demand`] finds out whether the load needs more. [`redundancy`]
//!   decides their sizes, and which commands need `force`.
//! - The `flotilla-cloud-migration` crate implements the cloud migration commands, and this crate stores
//!   their jobs. While a migration or a restore has paused config changes, Join, Leave and Move are refused
//!   with [`Code::Paused`].
//!
//! # Limits
//!
//! The crate is deterministic: it has no clock, randomness, I/O or hash-ordered collection. Node liveness is
//! not replicated and exists only in the leader's memory. The state machine requests no I/O ([`Action`] is
//! uninhabited), so a cloud migration is driven by the node that claims it. A group that stops settling
//! configs blocks their compaction, and at [`Options::retained_configs_max`] Join, Leave and Move are
//! refused.

mod address;
mod apply;
mod decommission;
pub mod demand;
mod gc;
pub mod growth;
pub mod leader_balance;
pub mod load_balance;
mod node_load;
mod options;
pub mod placement;
mod query;
mod rebalance;
pub mod redundancy;
mod refusal;
mod registry;
mod rows;
mod state_machine;
mod write_batch;

pub use address::is_wildcard as is_wildcard_address;
pub use api::{Code, Command, ConfigLookup, ControllerStatus, Query, QueryResult, Response};
pub use apply::recovery::RECOVERY_STEP;
pub use decommission::decommission_reason;
pub use flotilla_cloud_migration as migration;
pub use flotilla_messages::ctrl as api;
pub use options::Options;
pub use rebalance::rebalance;
pub use rows::{CachedResponse, Counters, LockRecord, PinRecord, RowKey};
pub use state_machine::{Action, Outcome, ShardCtrler};
