//! Annotations: events drawn as ticks on the charts.
//!
//! Many histories do not record elections or shard moves as events. These are then inferred from the
//! timeline, at the time of the first view that shows them.

use serde::Serialize;

use super::escaping::truncate;
use super::sorted_history::SortedHistory;
use super::time::ms;
use super::timeline::Timeline;
use crate::history::Event;

/// The limit on annotations per kind. Later ones are dropped.
const ANNOTATIONS_PER_KIND_MAX: usize = 2_000;
const DETAIL_CHARS_MAX: usize = 200;

/// The category of an annotation, which determines its colour.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum AnnotationKind {
    Election,
    Move,
    Other,
}

/// One event on the charts. `at` is in milliseconds.
#[derive(Serialize)]
pub(super) struct Annotation {
    at: f64,
    kind: AnnotationKind,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gid: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    detail: String,
}

/// Returns the recorded and inferred annotations, sorted by time.
pub(super) fn annotations(history: &SortedHistory<'_>, timeline: &Timeline) -> Vec<Annotation> {
    let mut annotations: Vec<Annotation> = history.events.iter().map(|event| from_event(event)).collect();
    if !annotations.iter().any(|annotation| annotation.kind == AnnotationKind::Election) {
        annotations.extend(timeline.elections().into_iter().map(inferred_election));
    }
    if !annotations.iter().any(|annotation| annotation.name == "moved") {
        annotations.extend(timeline.owner_changes().into_iter().map(inferred_move));
    }
    annotations.sort_by(|a, b| a.at.total_cmp(&b.at));
    let mut remaining = [ANNOTATIONS_PER_KIND_MAX; 3];
    annotations.retain(|annotation| {
        let remaining = &mut remaining[annotation.kind as usize];
        *remaining = remaining.saturating_sub(1);
        *remaining > 0
    });
    annotations
}

fn from_event(event: &Event) -> Annotation {
    let Event { at_ns, name, node, gid, shard, detail } = event;
    let starts = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    let kind = if name.contains("elect") {
        AnnotationKind::Election
    } else if starts(&["move", "seal", "join", "leave", "pull", "adopt"]) {
        AnnotationKind::Move
    } else {
        AnnotationKind::Other
    };
    let detail = truncate(detail, DETAIL_CHARS_MAX);
    Annotation { at: ms(*at_ns), kind, name: name.clone(), node: *node, gid: *gid, shard: *shard, detail }
}

fn inferred_election((at, node, gid, term): (f64, u64, u64, u64)) -> Annotation {
    let detail = format!("term {term}; inferred from node views; the actual time is slightly earlier");
    let kind = AnnotationKind::Election;
    let name = "elected".to_owned();
    Annotation { at, kind, name, node: Some(node), gid: Some(gid), shard: None, detail }
}

fn inferred_move((at, shard, gid): (f64, u32, u64)) -> Annotation {
    let detail = "inferred from node views; the actual time is slightly earlier".to_owned();
    let kind = AnnotationKind::Move;
    let name = "moved".to_owned();
    Annotation { at, kind, name, node: None, gid: Some(gid), shard: Some(shard), detail }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{HistoryLine, NodeView, ReplicaView, ShardView};

    fn view(at_ns: u64, gid: u64, role: &str, term: u64, phase: &str) -> HistoryLine {
        let shard = ShardView { phase: phase.into(), config: term, ..ShardView::default() };
        let replica =
            ReplicaView { gid, role: role.into(), term, shards: vec![shard], ..ReplicaView::default() };
        HistoryLine::View(NodeView { at_ns, node: gid, replicas: Some(vec![replica]) })
    }

    #[test]
    fn missing_events_are_inferred_from_timeline() {
        let mut lines = vec![
            view(1_000, 1, "leader", 1, "serving"),
            view(2_000, 2, "leader", 7, "absent"),
            view(3_000, 1, "follower", 1, "absent"),
            view(4_000, 2, "leader", 7, "gcing"),
            view(5_000, 1, "leader", 2, "absent"),
        ];
        lines.push(view(9_000, 1, "leader", 2, "absent"));
        let summarize = |lines: &[HistoryLine]| -> Vec<(f64, String)> {
            let history = SortedHistory::new(lines);
            annotations(&history, &Timeline::new(&history))
                .into_iter()
                .map(|annotation| (annotation.at, annotation.name))
                .collect()
        };
        let expected = [(0.001, "elected"), (0.002, "elected"), (0.004, "moved"), (0.005, "elected")];
        assert_eq!(summarize(&lines), expected.map(|(at, name)| (at, name.to_owned())));
        let event = Event {
            at_ns: 7_000,
            name: "elected".into(),
            node: None,
            gid: None,
            shard: None,
            detail: String::new(),
        };
        lines.push(HistoryLine::Event(event));
        assert_eq!(summarize(&lines).iter().filter(|(_, name)| name == "elected").count(), 1);
    }
}
