//! Lanes: one write in flight each.
//!
//! The cluster remembers the last write of each lane in each shard, and refuses an older one. So a lane is used by one
//! write at a time, each with a higher number than the one before. A write that was given up on with its outcome
//! unknown leaves its lane usable: what of it may still travel is older than the lane's next write, and where that was applied
//! it is refused.
//!
//! Each shard has lanes of its own, as many as the client has ever had writes to it in flight at once: mostly one or two. If all shards
//! shared them, each shard would remember every lane, and each write would replace a row that nobody had touched for thousands of writes.

use std::collections::BTreeMap;

use flotilla_types::ShardId;
use parking_lot::Mutex;

/// The lanes of one client. How many may be in use at once is decided before one is taken (`shares`).
#[derive(Default)]
pub(crate) struct Lanes(Mutex<LanePool>);

#[derive(Default)]
struct LanePool {
    /// How many there are. No two shards have one in common: rows of several shards may come together when a dump is restored.
    count: u32,
    /// The free ones of each shard with the number of their last write; the one used last is at the end.
    free: BTreeMap<ShardId, Vec<(u32, u64)>>,
}

/// A lane in use; dropping it gives it back.
pub(crate) struct Lane<'a> {
    lanes: &'a Lanes,
    shard: ShardId,
    pub id: u32,
    pub seq: u64,
}

impl Lanes {
    /// A lane to a shard: the free one that was used last, so that a client that writes little leaves few traces.
    pub fn acquire(&self, shard: ShardId) -> Lane<'_> {
        let mut pool = self.0.lock();
        let free = pool.free.get_mut(&shard).and_then(Vec::pop);
        let (id, last) = free.unwrap_or_else(|| {
            pool.count += 1;
            (pool.count - 1, 0)
        });
        Lane { lanes: self, shard, id, seq: last + 1 }
    }
}

impl Lane<'_> {
    /// Goes on to the lane's next write: only after the present one was definitely refused.
    pub fn advance(&mut self) {
        self.seq += 1;
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        self.lanes.0.lock().free.entry(self.shard).or_default().push((self.id, self.seq));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_are_exclusive_and_sequence_numbers_increase() {
        let lanes = Lanes::default();
        let take = |shard| lanes.acquire(ShardId(shard));
        let (first, second) = (take(7), take(7));
        assert_eq!(((first.id, first.seq), (second.id, second.seq)), ((0, 1), (1, 1)));
        drop(second);
        let third = take(7);
        assert_eq!((third.id, third.seq), (1, 2));
        drop(first);
        drop(third);
        let reused = take(7);
        assert_eq!((reused.id, reused.seq), (1, 3), "the one used last");
        assert_eq!((take(7).id, take(8).id), (0, 2), "no two shards have one in common");
    }
}
