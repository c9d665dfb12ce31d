//! Raft between nodes.
//!
//! ```text
//!   leader                                        follower
//!   one StreamAppend for each (group, peer)  -->  RaftServer: cluster? group? member? -> Group
//!   one StreamHeartbeats for each node       -->  the replicas here, all at once
//!   snapshots: files in checksummed chunks   -->  tmp-*, verified, synced, then installed
//! ```
//!
//! * [`link`]: openraft's network client. [`stream`]: replication. [`send`]: snapshots out. [`laggards`]: who gets one.
//! * [`heartbeat`]: heartbeats to one member. [`exchange`]: those of all groups to one node. [`hearing`]: there.
//! * [`followers`]: who has answered them. [`voters`]: what is known of a follower before it is asked.
//! * [`server`]: the service; routes and checks. [`handler`]: a group behind it. [`receive`]: snapshots in.

pub(crate) mod clocks;
pub(crate) mod exchange;
pub(crate) mod followers;
pub(crate) mod handler;
pub(crate) mod hearing;
pub(crate) mod laggards;
pub(crate) mod link;
pub(crate) mod receive;
pub(crate) mod send;
pub(crate) mod server;
pub(crate) mod sst_staging;
pub(crate) mod stream;
