//! Lanes, which let one client have many deduplicated writes in flight.
//!
//! A write id contains a client id, a lane and a sequence number. For each lane, a shard stores the sequence
//! number and reply of the latest write. It returns the stored reply for a duplicate and refuses a lower
//! sequence number. A lane therefore carries one write at a time, with increasing sequence numbers.
//!
//! A lane can be reused after a write with an unknown outcome. A delayed copy of that write has a lower
//! sequence number than the lane's next write, so the shard refuses it once the next write has been applied.
//!
//! Each shard has its own lanes: as many as the client's peak number of concurrent writes to that shard,
//! usually one or two. If shards shared lanes, every shard would store a session row for every lane, and each
//! write would update a cold row that was last used thousands of writes ago.

use std::collections::BTreeMap;

use flotilla_types::ShardId;
use parking_lot::Mutex;

/// The lanes of one client. The number in use is bounded by the caller, through `GroupLimits`.
#[derive(Default)]
pub(crate) struct Lanes(Mutex<LanePool>);

#[derive(Default)]
struct LanePool {
    /// The number of lanes created, and so the next lane id. Ids are unique across shards, because a restore
    /// may merge the session rows of several shards into one.
    count: u32,
    /// The free lanes of each shard, as a stack of (lane id, last sequence number).
    free: BTreeMap<ShardId, Vec<(u32, u64)>>,
}

/// A lane in use. Dropping it returns it to the pool.
pub(crate) struct Lane<'a> {
    lanes: &'a Lanes,
    shard: ShardId,
    pub id: u32,
    pub seq: u64,
}

impl Lanes {
    /// Takes the most recently used free lane of `shard`, or creates one. This order minimizes the number of
    /// live session rows.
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
    /// Advances to the next sequence number. Call this only after the current write was definitely refused.
    pub fn advance(&mut self) {
        self.seq += 1;
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        let mut pool = self.lanes.0.lock();
        let free = pool.free.entry(self.shard).or_default();
        debug_assert!(free.iter().all(|(id, _)| *id != self.id), "two writes have shared lane {}", self.id);
        free.push((self.id, self.seq));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_are_exclusive_and_sequence_numbers_increase() {
        let lanes = Lanes::default();
        let take = |shard| lanes.acquire(ShardId(shard));
        let first = take(7);
        let second = take(7);
        assert_eq!(((first.id, first.seq), (second.id, second.seq)), ((0, 1), (1, 1)));
        drop(second);
        let third = take(7);
        assert_eq!((third.id, third.seq), (1, 2));
        drop(first);
        drop(third);
        let reused = take(7);
        assert_eq!((reused.id, reused.seq), (1, 3), "the most recently used lane is reused");
        assert_eq!((take(7).id, take(8).id), (0, 2), "lane ids are unique across shards");
    }
}
