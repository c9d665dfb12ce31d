//! The timeline chart: one track per node and one per shard, on a common time axis.
//!
//! A track consists of segments, which are intervals with a constant state. Segments are derived from sampled
//! views, so a change is drawn when it was first observed, which may be later than when it happened.

mod nodes;
mod segments;
mod shards;

use serde::Serialize;

use crate::sorted_history::SortedHistory;

/// All tracks of the timeline.
#[derive(Serialize)]
pub(super) struct Timeline {
    /// The gids that appear in any view. 0 is the controller.
    groups: Vec<u64>,
    nodes: Vec<nodes::NodeTrack>,
    shards: Vec<shards::ShardTrack>,
    /// The number of short segments dropped to limit the page size.
    omitted: usize,
}

impl Timeline {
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
