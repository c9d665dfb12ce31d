//! Shard groups: large data, corner cases of moves, and outages.

mod edge_case_values;
mod large;
mod moves;
mod partial_outage;
mod replicas;
mod scans;

/// The nodes that run the controller.
const CONTROLLER_NODES: &[u64] = &[1, 2, 3];
/// The nodes without a controller replica. A group on them can die while the controller keeps its quorum.
const OTHER_NODES: &[u64] = &[4, 5, 6];
