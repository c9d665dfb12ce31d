//! Tests of `ReplicaConsistency`.

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::{Invariant, ReplicaConsistency};

use super::{node_view, replica, violation_messages};

fn on(node: u64, applied: u64, digest: u64) -> NodeView {
    node_view(node, vec![ReplicaView { applied, digest: Some(digest), ..replica() }])
}

#[test]
fn digests_may_differ_across_indices() {
    assert_eq!(
        violation_messages(ReplicaConsistency::default(), &[on(1, 5, 50), on(2, 6, 60), on(3, 5, 50)]),
        ""
    );
    let other_group =
        node_view(2, vec![ReplicaView { incarnation: 2, applied: 5, digest: Some(1), ..replica() }]);
    assert_eq!(violation_messages(ReplicaConsistency::default(), &[on(1, 5, 50), other_group]), "");
}

#[test]
fn diverged_replica_is_detected() {
    let messages =
        violation_messages(ReplicaConsistency::default(), &[on(1, 5, 50), on(2, 6, 60), on(3, 5, 51)]);
    assert!(messages.contains("rows differ at index 5") && messages.contains("on node 3"), "{messages}");
}

#[test]
fn only_the_latest_4096_indices_are_remembered() {
    let mut digests = ReplicaConsistency::default();
    for applied in 0..2 * 4096 {
        assert_eq!(digests.observe(&on(1, applied, applied)), []);
    }
    assert_eq!(digests.observe(&on(2, 4095, 0)), []);
    assert_eq!(digests.observe(&on(2, 4096, 0)).len(), 1);
}
