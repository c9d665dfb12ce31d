//! Shard groups: data placement, moves, outages and exactly-once writes.
//!
//! Nodes 1 to 3 ([`CONTROLLER_NODES`]) run the controller. Tests that kill a whole group usually place it on
//! nodes 4 to 6 ([`OTHER_NODES`]), so that the controller keeps its quorum.

/// The nodes that run the controller.
const CONTROLLER_NODES: &[u64] = &[1, 2, 3];
/// The nodes without a controller replica.
const OTHER_NODES: &[u64] = &[4, 5, 6];

mod counters;
mod exactly_once;
mod groups;
