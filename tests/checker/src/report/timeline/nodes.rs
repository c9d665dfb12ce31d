//! Node tracks: each replica's role and term, and the periods in which the node was down, paused, partitioned
//! or unresponsive.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::segments::{Segment, SegmentLimit, Segments};
use crate::history::{NodeView, ReplicaView};
use crate::report::faults::FaultEffect;
use crate::report::time::ms;
use crate::sorted_history::SortedHistory;

/// The maximum number of fault periods drawn per node.
const STATES_MAX: usize = 1_000;

/// The track of one node.
#[derive(Serialize)]
pub(super) struct NodeTrack {
    node: u64,
    rows: Vec<ReplicaRow>,
    /// The periods in which a fault affected the node.
    states: Vec<Segment<FaultState>>,
    /// The periods in which the node did not respond to status requests.
    unresponsive: Vec<Segment<bool>>,
}

/// One replica of the node.
#[derive(Serialize)]
struct ReplicaRow {
    gid: u64,
    segments: Vec<Segment<ReplicaRole>>,
}

/// The name of a fault's [`FaultEffect`], and the fault's class.
#[derive(Clone, PartialEq, Debug, Serialize)]
struct FaultState {
    effect: &'static str,
    kind: String,
}

/// A replica's reported Raft state.
#[derive(Clone, PartialEq, Debug, Serialize)]
struct ReplicaRole {
    role: String,
    term: u64,
    member: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    problem: String,
}

#[derive(Default)]
struct TrackBuilder {
    rows: BTreeMap<u64, Segments<ReplicaRole>>,
    unresponsive: Segments<bool>,
}

impl TrackBuilder {
    fn observe(&mut self, view: &NodeView) {
        let replicas = view.replicas.as_deref();
        self.unresponsive.set(view.at_ns, replicas.is_none().then_some(true));
        let replicas = replicas.unwrap_or_default();
        for (gid, row) in &mut self.rows {
            if !replicas.iter().any(|replica| replica.gid == *gid) {
                row.set(view.at_ns, None);
            }
        }
        for replica in replicas {
            self.rows.entry(replica.gid).or_default().set(view.at_ns, Some(role(replica)));
        }
    }
}

fn role(replica: &ReplicaView) -> ReplicaRole {
    let ReplicaView { role, term, member, problem, .. } = replica.clone();
    ReplicaRole { role, term, member, problem }
}

/// Returns a track for each node that appears in a view or a fault, and the number of omitted segments.
pub(super) fn tracks(history: &SortedHistory<'_>) -> (Vec<NodeTrack>, usize) {
    let mut nodes: BTreeMap<u64, TrackBuilder> = BTreeMap::new();
    let faulted: BTreeSet<u64> =
        history.faults.iter().flat_map(|fault| fault.nodes.iter().copied()).collect();
    for node in faulted {
        nodes.entry(node).or_default();
    }
    for view in &history.views {
        nodes.entry(view.node).or_default().observe(view);
    }
    let mut limit = SegmentLimit::new(nodes.values().map(|node| node.rows.len()).sum());
    let tracks = nodes.into_iter().map(|(node, builder)| track(node, builder, history, &mut limit)).collect();
    (tracks, limit.omitted)
}

fn track(
    node: u64,
    builder: TrackBuilder,
    history: &SortedHistory<'_>,
    limit: &mut SegmentLimit,
) -> NodeTrack {
    let rows = builder.rows.into_iter();
    NodeTrack {
        node,
        rows: rows
            .map(|(gid, row)| ReplicaRow { gid, segments: row.finish(history.span_ns, limit) })
            .collect(),
        states: states(node, history),
        unresponsive: builder.unresponsive.finish(history.span_ns, limit),
    }
}

/// Returns the periods in which a fault kept `node` down, paused or partitioned. A fault without an end time
/// is skipped; it shows up only if it made the node unresponsive.
fn states(node: u64, history: &SortedHistory<'_>) -> Vec<Segment<FaultState>> {
    let faults = history.faults.iter().filter(|fault| fault.nodes.contains(&node));
    let drawn = faults.filter_map(|fault| {
        let effect = FaultEffect::of(&fault.kind);
        let state = FaultState { effect: effect.name(), kind: fault.kind.clone() };
        let until = fault.until_ns.filter(|_| effect != FaultEffect::Degraded)?;
        Some(Segment(ms(fault.at_ns), ms(until), state))
    });
    drawn.take(STATES_MAX).collect()
}
