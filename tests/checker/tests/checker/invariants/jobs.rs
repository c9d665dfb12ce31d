//! Tests of `JobStateOrder`.

use flotilla_checker::history::{JobView, NodeView, ReplicaView};
use flotilla_checker::invariants::JobStateOrder;

use super::{replica, view, violation_messages};

fn at(revision: u64, state: &str) -> NodeView {
    let job = JobView { id: 7, state: state.to_owned(), revision, ..JobView::default() };
    view(ReplicaView { gid: 0, jobs: vec![job], ..replica() })
}

#[test]
fn out_of_order_views_pass() {
    let views = [at(9, "cancelled"), at(3, "setup"), at(5, "dump"), at(4, "dump"), at(12, "cancelled")];
    assert_eq!(violation_messages(JobStateOrder::default(), &views), "");
}

#[test]
fn job_state_regression_is_detected() {
    assert!(
        violation_messages(JobStateOrder::default(), &[at(4, "cancelled"), at(6, "done")])
            .contains("is done at revision 6")
    );
    assert!(
        violation_messages(JobStateOrder::default(), &[at(6, "dump"), at(4, "error")])
            .contains("dump at revision 6")
    );
    assert!(
        violation_messages(JobStateOrder::default(), &[at(6, "error"), at(6, "cancelled")])
            .contains("error at revision 6")
    );
    assert!(
        violation_messages(JobStateOrder::default(), &[at(6, "upload"), at(8, "dump")])
            .contains("upload at revision 6")
    );
}
