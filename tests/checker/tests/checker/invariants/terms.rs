//! Tests of `TermMonotonicity`.

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::{Invariant, TermMonotonicity};

use super::{replica, view, violation_messages};

fn at(term: u64, role: &str) -> NodeView {
    view(ReplicaView { term, role: role.to_owned(), ..replica() })
}

#[test]
fn term_regression_is_detected() {
    assert_eq!(
        violation_messages(
            TermMonotonicity::default(),
            &[at(3, "leader"), at(3, "follower"), at(7, "candidate")]
        ),
        ""
    );
    let down = NodeView { at_ns: 0, node: 1, replicas: None };
    let messages =
        violation_messages(TermMonotonicity::default(), &[at(3, "follower"), down, at(2, "follower")]);
    assert!(messages.contains("went back from 3 to 2"));
}

#[test]
fn restart_may_only_lose_unpersisted_term() {
    let after = |before: NodeView, after: NodeView| {
        let mut terms = TermMonotonicity::default();
        terms.observe(&before);
        terms.on_restart(1);
        terms.observe(&after).len()
    };
    assert_eq!(after(at(3, "candidate"), at(2, "follower")), 0, "the vote had not reached the disk");
    let reopened =
        |term, open_id| view(ReplicaView { term, open_id, role: "follower".to_owned(), ..replica() });
    assert_eq!(violation_messages(TermMonotonicity::default(), &[reopened(3, 1), reopened(2, 2)]), "");
    assert!(
        violation_messages(TermMonotonicity::default(), &[at(3, "leader"), reopened(2, 2)])
            .contains("went back from 3 to 2")
    );
    assert_eq!(after(at(3, "leader"), at(2, "follower")), 1, "a leader has persisted its term");
}

#[test]
fn disk_rollback_may_restore_old_term() {
    let violation_count = |node| {
        let mut terms = TermMonotonicity::default();
        terms.observe(&at(3, "leader"));
        terms.on_disk_rollback(node);
        terms.observe(&at(2, "follower")).len()
    };
    assert_eq!((violation_count(1), violation_count(2)), (0, 1), "only the rolled-back node is exempt");
}
