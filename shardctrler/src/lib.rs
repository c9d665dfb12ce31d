//! The shard controller: configurations, rebalancing, nodes, locks. Pure.
//!
//! [`ShardCtrler`] is the machine that the controller's group (gid 0) replicates. It decides who owns each shard
//! and who is where; it moves no data and sends nothing. Groups and nodes ask it, adopt what it says at their own pace, and
//! report back.
//!
//! ```text
//!   a group:          Join                    Leave                   settled >= its Leave
//!             (none) ------> Live -----------------------> Leaving ------------------------> TornDown
//!                              owns shards       gives its shards away            nodes remove it;
//!                                                stays addressable                the gid may join again
//!
//!   a configuration:  0 (nobody owns anything) -> 1 -> 2 -> ...   each immutable once numbered
//!                     [ forgotten | kept: not yet settled by all, or among the newest 1000 ]
//! ```
//!
//! * Numbers of configurations grow by one, and only if something changed. From the first Join on each shard belongs to
//!   a live group. After a Join or a Leave the shards are balanced, and as few as possible moved ([`rebalance()`]).
//! * A member id is issued once, for (group, node, disk), and never again. A node that comes with another disk gets
//!   new member ids in the same places: the wiped replica is a new member. If the old disk comes back before the group has
//!   changed its members, so does the old member.
//! * The directory's revision grows by one with each change of a group or a node, a report that changes something included.
//! * A refusal changes nothing but the memory of its request id. The same request id again gives the same answer, unless the
//!   refusal only meant "not yet": [`Code::Paused`], or a lock that is not to be had.
//! * `open` over the stored rows gives a machine equal to the one in memory ([`RowKey`] lists every row).
//! * Time is what lock commands were stamped with, the greatest so far; nothing else looks at it.
//!
//! Cloud migrations are judged by the crate `flotilla-cloud-migration`; here are their rows, and the pause: while one holds the
//! configuration still, Join, Leave and Move are refused as [`Code::Paused`].
//!
//! Which nodes host a group changes by commands too ([`api::Change`]); what to change when nodes are lost or drained, and who should lead,
//! is worked out by [`placement`] and [`leader_balance`] from the directory and from what the controller's leader has heard.
//!
//! Code map: `apply` holds one file for each family of commands, each of which judges first and writes after;
//! `txn` writes mirror and rows together; `gc` forgets old configurations and torn-down groups.
//!
//! Absent, on purpose: *last seen* (the leader's memory, not state), work for the leader ([`Action`] has no
//! values: a cloud migration is driven by its owner, which claims it), clocks, randomness and hash-ordered collections.

mod address;
mod apply;
mod gc;
pub mod leader_balance;
pub mod load_balance;
mod options;
pub mod placement;
mod query;
mod rebalance;
mod refusal;
mod rows;
mod state_machine;
mod txn;

pub use api::{Code, Command, ConfigLookup, ControllerStatus, Query, QueryResult, Response};
pub use flotilla_cloud_migration as migration;
pub use flotilla_shardctrler_api as api;
pub use options::Options;
pub use rebalance::rebalance;
pub use rows::{CachedResponse, Counters, LockRecord, RowKey};
pub use state_machine::{Action, Outcome, ShardCtrler};
