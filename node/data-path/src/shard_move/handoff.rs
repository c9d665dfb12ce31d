//! Tracks the shards whose final chunk is in this node's proposal queue.
//!
//! A write that is proposed after the final chunk is applied after it, when the shard already serves. So the
//! shard's writers need not wait for the chunk to commit, which shortens the handoff by one Raft round trip.
//!
//! This is only a hint. A write that is applied too early is refused by the state machine, as usual.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_types::{GroupId, ShardId};
use tokio::sync::watch;

/// The handoffs in progress on this node, by target group and shard. Cheap to clone.
#[derive(Clone, Default)]
pub struct Handoffs(Arc<watch::Sender<BTreeSet<(GroupId, ShardId)>>>);

/// Ends a handoff when it is dropped, which happens once the final chunk is applied or its proposal fails.
pub struct HandoffGuard {
    handoffs: Handoffs,
    key: (GroupId, ShardId),
}

impl Drop for HandoffGuard {
    fn drop(&mut self) {
        self.handoffs.0.send_if_modified(|handoffs| handoffs.remove(&self.key));
    }
}

impl Handoffs {
    /// Records that the final chunk of `shard` is in the proposal queue of group `gid`.
    pub fn begin(&self, gid: GroupId, shard: ShardId) -> HandoffGuard {
        self.0.send_if_modified(|handoffs| handoffs.insert((gid, shard)));
        HandoffGuard { handoffs: self.clone(), key: (gid, shard) }
    }

    /// Returns whether the final chunk of `shard` is in the proposal queue of group `gid`.
    pub fn contains(&self, gid: GroupId, shard: ShardId) -> bool {
        self.0.borrow().contains(&(gid, shard))
    }

    /// Subscribes to the set of handoffs.
    pub fn watch(&self) -> watch::Receiver<BTreeSet<(GroupId, ShardId)>> {
        self.0.subscribe()
    }
}
