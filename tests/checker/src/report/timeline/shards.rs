//! Shard tracks: the owning group and its phase, and the group that is pulling the shard.
//!
//! A group's state is taken from the replica with the highest applied index, so lagging replicas are ignored.
//! Groups are sampled at different times, so both source and target may appear to own a shard during a move;
//! the one at the higher config is drawn.

use std::collections::BTreeMap;

use serde::Serialize;

use super::segments::{Segment, SegmentLimit, Segments};
use crate::history::{ReplicaView, ShardView};
use crate::sorted_history::SortedHistory;

/// The phases in which a group holds the shard's complete data.
const OWNING_PHASES: [&str; 4] = ["serving", "be_pulling", "sealed", "gcing"];

/// The track of one shard.
#[derive(Serialize)]
pub(super) struct ShardTrack {
    shard: u32,
    owner: Vec<Segment<Owner>>,
    /// The gid of the move's target, while it is pulling.
    pulling: Vec<Segment<u64>>,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
struct Owner {
    gid: u64,
    phase: String,
    config: u64,
}

#[derive(Default)]
struct TrackBuilder {
    owner: Segments<Owner>,
    pulling: Segments<u64>,
    /// Each group's latest view of the shard.
    by_group: BTreeMap<u64, ShardView>,
}

impl TrackBuilder {
    fn update(&mut self, at: u64) {
        let owning = self.by_group.iter().filter(|(_, shard)| OWNING_PHASES.contains(&&shard.phase[..]));
        let owner = owning.max_by_key(|(_, shard)| (shard.config, shard.phase != "sealed"));
        let owner =
            owner.map(|(gid, shard)| Owner { gid: *gid, phase: shard.phase.clone(), config: shard.config });
        self.owner.set(at, owner);
        let pulling = self.by_group.iter().find(|(_, shard)| shard.phase == "pulling");
        self.pulling.set(at, pulling.map(|(gid, _)| *gid));
    }
}

/// Returns a track for each shard that appears in a view, and the number of omitted segments.
pub(super) fn tracks(history: &SortedHistory<'_>) -> (Vec<ShardTrack>, usize) {
    let mut shards: BTreeMap<u32, TrackBuilder> = BTreeMap::new();
    let mut newest: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for view in &history.views {
        for replica in view.replicas.iter().flatten().filter(|replica| replica.gid != 0) {
            let now = (replica.incarnation, replica.applied);
            let newest = newest.entry(replica.gid).or_default();
            if now >= *newest && replica.role != "starting" {
                *newest = now;
                observe(&mut shards, view.at_ns, replica);
            }
        }
    }
    let mut limit = SegmentLimit::new(shards.len());
    let track = |(shard, track): (u32, TrackBuilder)| ShardTrack {
        shard,
        owner: track.owner.finish(history.span_ns, &mut limit),
        pulling: track.pulling.finish(history.span_ns, &mut limit),
    };
    let tracks = shards.into_iter().map(track).collect();
    (tracks, limit.omitted)
}

fn observe(shards: &mut BTreeMap<u32, TrackBuilder>, at: u64, replica: &ReplicaView) {
    for track in shards.values_mut() {
        track.by_group.remove(&replica.gid);
    }
    for shard in &replica.shards {
        shards.entry(shard.shard).or_default().by_group.insert(replica.gid, shard.clone());
    }
    shards.values_mut().for_each(|track| track.update(at));
}
