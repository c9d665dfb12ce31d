//! Tests of the invariants, and the views that they share.

mod availability;
mod commit_monotonicity;
mod config_order;
mod convergence;
mod dump_consistency;
mod election_safety;
mod freezes;
mod jobs;
mod key_space;
mod leaks;
mod non_vacuity;
mod replica_consistency;
mod reply_fields;
mod reported_quorum;
mod resource_bounds;
mod single_owner;
mod terms;

use flotilla_checker::history::{NodeView, ReplicaView, ShardView};
use flotilla_checker::invariants::{Invariant, Invariants};

/// Returns member 11 of group 1, which leads in term 5 and serves one shard.
fn replica() -> ReplicaView {
    ReplicaView {
        gid: 1,
        incarnation: 1,
        member: 11,
        role: "leader".to_owned(),
        term: 5,
        applied: 90,
        committed: 92,
        snapshot: 50,
        voters: vec![11, 12, 13],
        digest: Some(7),
        config: 3,
        shards: vec![shard(0, "serving", 3)],
        ..ReplicaView::default()
    }
}

fn shard(shard: u32, phase: &str, config: u64) -> ShardView {
    ShardView { shard, phase: phase.to_owned(), config, ..ShardView::default() }
}

/// Returns a view of node 1 with a single replica.
fn view(replica: ReplicaView) -> NodeView {
    node_view(1, vec![replica])
}

fn node_view(node: u64, replicas: Vec<ReplicaView>) -> NodeView {
    NodeView { at_ns: 1_000, node, replicas: Some(replicas) }
}

/// Passes `views` to `invariant` in order and concatenates the violation messages.
fn violation_messages(mut invariant: impl Invariant, views: &[NodeView]) -> String {
    views.iter().flat_map(|view| invariant.observe(view)).map(|violation| violation.message).collect()
}

#[test]
fn healthy_cluster_passes_all_invariants() {
    let mut all = Invariants::default();
    let other =
        ReplicaView { member: 12, role: "follower".to_owned(), applied: 80, digest: Some(6), ..replica() };
    assert_eq!(all.observe(&view(replica())), []);
    assert_eq!(all.observe(&node_view(2, vec![other])), []);
    assert_eq!(all.observe(&NodeView { at_ns: 0, node: 1, replicas: None }), []);
    let unopened = ReplicaView { gid: 1, role: "stopped".to_owned(), ..ReplicaView::default() };
    assert_eq!(all.observe(&view(unopened)), []);
    let broken = ReplicaView { term: 4, ..replica() };
    assert_eq!(all.observe(&view(broken)).len(), 1);
}
