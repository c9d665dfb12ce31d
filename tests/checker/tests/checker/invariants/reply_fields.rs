//! Tests of `invariants::reply_fields`.

use flotilla_checker::expiry;
use flotilla_checker::history::{Action, OpOutcome, OpReply, Operation};
use flotilla_checker::invariants::reply_fields::check;

fn op(action: Action, reply: OpReply) -> Operation {
    let outcome = OpOutcome::Ok(OpReply { done: true, version: Some(4), ..reply });
    Operation { client: 1, key: "k".into(), action, called_ns: 1, returned_ns: Some(2), outcome }
}

#[test]
fn wrong_length_and_wrong_or_lost_expiry_time_are_violations() {
    let violations = |length, expires_at_ms, has_clock_resets| {
        let value = Some(expiry::value_until("a", 70));
        let history = [
            op(Action::Append { value: "0".into() }, OpReply { length: Some(length), ..OpReply::default() }),
            op(Action::Get, OpReply { value, expires_at_ms: Some(expires_at_ms), ..OpReply::default() }),
        ];
        check(&history, has_clock_resets).violations.len()
    };
    assert_eq!([violations(10, 70, false), violations(10, 69, true)], [0, 0]);
    assert_eq!([violations(9, 70, false), violations(10, 71, false), violations(10, 0, false)], [1, 1, 1]);
}
