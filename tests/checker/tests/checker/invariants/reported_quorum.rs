//! Tests of `ReportedQuorum`.

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::ReportedQuorum;

use super::{replica, view, violation_messages};

/// The time for which a replaced leader may still report a quorum.
const DELAY_NS: u64 = 8_000_000_000;

#[test]
fn replaced_leader_may_report_a_quorum_only_briefly() {
    let leader = |at_ns, term, has_quorum| NodeView {
        at_ns,
        ..view(ReplicaView { member: term, term, has_quorum, ..replica() })
    };
    let after =
        |last| violation_messages(ReportedQuorum::default(), &[leader(0, 5, true), leader(1, 6, true), last]);
    assert_eq!(after(leader(DELAY_NS, 5, true)), "");
    assert_eq!(after(leader(2 * DELAY_NS, 5, false)), "");
    assert_eq!(after(leader(2 * DELAY_NS, 6, true)), "");
    assert!(after(leader(2 * DELAY_NS, 5, true)).contains("reports a quorum in term 5"));
}
