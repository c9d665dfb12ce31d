//! Annotations: the history's events, drawn as ticks on the timeline.

use serde::Serialize;

use super::escaping::truncate;
use super::time::ms;
use crate::sorted_history::SortedHistory;

/// The limit on annotations. Later ones are dropped.
const ANNOTATIONS_MAX: usize = 4_000;
const DETAIL_CHARS_MAX: usize = 200;

/// One event of a node or a shard. `at` is in milliseconds.
#[derive(Serialize)]
pub(super) struct Annotation {
    at: f64,
    name: String,
    node: Option<u64>,
    gid: Option<u64>,
    shard: Option<u32>,
    detail: String,
}

/// Returns the annotations, sorted by time.
pub(super) fn annotations(history: &SortedHistory<'_>) -> Vec<Annotation> {
    let events = history.events.iter().filter(|event| event.node.is_some() || event.shard.is_some());
    let annotations = events.map(|event| Annotation {
        at: ms(event.at_ns),
        name: event.name.clone(),
        node: event.node,
        gid: event.gid,
        shard: event.shard,
        detail: truncate(&event.detail, DETAIL_CHARS_MAX),
    });
    annotations.take(ANNOTATIONS_MAX).collect()
}
