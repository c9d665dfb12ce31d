//! The I/O side of a shard move. `flotilla-shardkv` decides what happens next; this module carries it out.
//!
//! ```text
//!   target group's leader                               source group
//!   actions --> target ---- GetShardsData ------------> source   (reads a chunk; seals the shard at the end)
//!               target ---- DeleteShardsData ---------> source   (deletes the shard)
//! ```
//!
//! The target's leader drives a move. It copies the shard's rows and sessions in chunks (the base phase)
//! while the source keeps serving, and then the rows that changed meanwhile (the delta phase). When little
//! remains, the source *seals* the shard and stops serving it. The target commits the final chunk, starts
//! serving, and tells the source to delete its copy. The shard is unavailable only during this *handoff*.
//! Every chunk is committed through the target's Raft log. The scheme resembles pre-copy live migration of
//! virtual machines (Clark et al., NSDI 2005).
//!
//! Four mechanisms throttle a move:
//!
//! 1. `limiter` bounds the number of concurrent moves into this node.
//! 2. `limiter` also bounds their bytes per second.
//! 3. `duty_cycle` pauses the base phase between chunks while there is client traffic.
//! 4. `write_throttle` slows the writers of a shard whose move would not converge otherwise.
//!
//! Two optimisations save round trips: `prefetch` requests the next chunk while the current one commits, and
//! `handoff` lets writes queue behind the final chunk. `progress` records statistics for operators.
//!
//! None of this state is replicated, and no guarantee depends on it. A new leader resumes a move from the
//! cursor in the group's replicated state.

mod duty_cycle;
mod handoff;
mod limiter;
mod prefetch;
mod progress;
pub(crate) mod source;
mod target;
mod write_throttle;

pub use handoff::Handoffs;
pub use limiter::{MoveLimiter, MoveLimits};
pub use progress::{MoveKey, MoveTracker, STEP_DELETING};
pub(crate) use target::MoveTarget;
pub use write_throttle::WriteThrottle;

use flotilla_node_base::controller::topology::Topology;

/// The state that all shard moves on one node share. Cheap to clone.
#[derive(Clone)]
pub struct ShardMoves {
    /// Statistics of the moves into groups that this node leads.
    pub progress: MoveTracker,
    /// The limits on moves into this node.
    pub limiter: MoveLimiter,
    /// Slows the writers of shards that move away from this node.
    pub write_throttle: WriteThrottle,
    /// The shards whose final chunk has been proposed on this node.
    pub handoffs: Handoffs,
}

impl ShardMoves {
    /// Creates the state. `limits` apply where the cluster settings in `topology` do not override them.
    pub fn new(topology: Topology, limits: MoveLimits) -> Self {
        Self {
            progress: MoveTracker::default(),
            limiter: MoveLimiter::new(topology, limits),
            write_throttle: WriteThrottle::default(),
            handoffs: Handoffs::default(),
        }
    }
}
