//! Tests of `ElectionSafety`.

use flotilla_checker::history::ReplicaView;
use flotilla_checker::invariants::ElectionSafety;

use super::{replica, view, violation_messages};

#[test]
fn two_leaders_in_same_term_are_detected() {
    let leads = |member, term| view(ReplicaView { member, term, ..replica() });
    assert_eq!(
        violation_messages(ElectionSafety::default(), &[leads(11, 3), leads(12, 4), leads(11, 3)]),
        ""
    );
    assert!(
        violation_messages(ElectionSafety::default(), &[leads(11, 3), leads(12, 3)])
            .contains("two leaders in term 3")
    );
    let follows = view(ReplicaView { member: 12, term: 3, role: "follower".to_owned(), ..replica() });
    assert_eq!(violation_messages(ElectionSafety::default(), &[leads(11, 3), follows]), "");
}
