//! Scenarios B: shard groups, as real processes over real gRPC with real RocksDB.
//!
//! Nodes 1 to 3 ([`CONTROLLER_NODES`]) run the controller and are seldom harmed; nodes 4 to 6 ([`OTHER_NODES`]) host the groups that die.

/// The nodes that run the controller.
const CONTROLLER_NODES: &[u64] = &[1, 2, 3];
/// Nodes without it.
const OTHER_NODES: &[u64] = &[4, 5, 6];

mod data;
mod exactly_once;
mod groups;
mod large;
mod moves;
mod partial_outage;
mod replicas;
