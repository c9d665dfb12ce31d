//! Tests of `CommitMonotonicity`.

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::CommitMonotonicity;

use super::{replica, view, violation_messages};

fn at(committed: u64, applied: u64, snapshot: u64) -> NodeView {
    view(ReplicaView { committed, applied, snapshot, ..replica() })
}

#[test]
fn growing_indices_and_restarts_pass() {
    let down = NodeView { at_ns: 0, node: 1, replicas: None };
    assert_eq!(
        violation_messages(
            CommitMonotonicity::default(),
            &[at(9, 8, 5), at(9, 9, 5), at(12, 10, 9), down, at(9, 9, 9)]
        ),
        ""
    );
    let reopened = view(ReplicaView { open_id: 2, committed: 7, applied: 7, ..replica() });
    assert_eq!(violation_messages(CommitMonotonicity::default(), &[at(9, 8, 50), reopened]), "");
}

#[test]
fn index_regression_and_uncommitted_apply_are_detected() {
    let messages = |views: &[NodeView]| violation_messages(CommitMonotonicity::default(), views);
    assert!(messages(&[at(9, 8, 5), at(8, 8, 5)]).contains("committed index went back from 9 to 8"));
    assert!(messages(&[at(9, 8, 5), at(9, 7, 5)]).contains("applied index went back from 8 to 7"));
    assert!(messages(&[at(9, 8, 5), at(9, 8, 4)]).contains("snapshot index went back from 5 to 4"));
    assert!(messages(&[at(9, 10, 5)]).contains("applied index 10 exceeds commit index 9"));
}
