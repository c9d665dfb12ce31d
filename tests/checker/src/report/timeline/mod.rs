//! The lane chart: one lane for each node and one for each shard, on one axis of time.
//!
//! Lanes are made of segments: from when to when something was so. They come from views, which are samples: a change
//! is drawn where it was first seen, which may be later than where it happened.

mod nodes;
mod segments;
mod shards;

use std::collections::BTreeSet;

use serde::Serialize;

use super::sorted_history::SortedHistory;

/// All lanes.
#[derive(Serialize)]
pub(super) struct Timeline {
    /// Every group that appears; 0: the controller.
    groups: Vec<u64>,
    nodes: Vec<nodes::NodeTrack>,
    shards: Vec<shards::ShardTrack>,
    /// Segments that were too short among too many.
    omitted: usize,
}

impl Timeline {
    /// First sights of leaders: for each group and term the moment, the node, the group, the term.
    pub(super) fn elections(&self) -> Vec<(f64, u64, u64, u64)> {
        let mut elections: Vec<_> = self.nodes.iter().flat_map(nodes::NodeTrack::elections).collect();
        elections.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut seen = BTreeSet::new();
        elections.retain(|(_, _, gid, term)| seen.insert((*gid, *term)));
        elections
    }

    /// First sights of shards with another group: the moment, the shard, the group.
    pub(super) fn owner_changes(&self) -> Vec<(f64, u32, u64)> {
        self.shards.iter().flat_map(shards::ShardTrack::owner_changes).collect()
    }

    pub(super) fn new(history: &SortedHistory<'_>) -> Self {
        let replicas = history.views.iter().filter_map(|view| view.replicas.as_ref()).flatten();
        let mut groups: Vec<u64> = replicas.map(|replica| replica.gid).collect();
        groups.sort_unstable();
        groups.dedup();
        let (nodes, nodes_omitted) = nodes::tracks(history);
        let (shards, shards_omitted) = shards::tracks(history);
        Self { groups, nodes, shards, omitted: nodes_omitted + shards_omitted }
    }
}
