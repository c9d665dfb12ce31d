//! `reply-fields`: the lengths and expiry times in replies agree with the values that reads returned.
//!
//! The length of an append is checked only if a read returned the append's version. An expiry time is checked
//! only if its value names it (see [`expiry::value_until`]).

use std::collections::BTreeMap;

use crate::expiry;
use crate::history::{ByteString, OpOutcome, OpReply, Operation, Violation};

/// The result of [`check`].
#[derive(Debug, Default)]
pub struct CheckedReplies {
    /// The number of lengths that were compared.
    pub lengths: u64,
    /// The number of expiry times that were compared.
    pub expiry_times: u64,
    /// One violation for each reply that disagrees.
    pub violations: Vec<Violation>,
}

/// Checks the acknowledged operations of `history`. A clock reset moves expiry times earlier, so they are
/// checked only if `has_clock_resets` is false.
pub fn check(history: &[Operation], has_clock_resets: bool) -> CheckedReplies {
    let lengths: BTreeMap<(&ByteString, u64), u64> =
        replies(history).filter_map(|(op, reply)| Some(((&op.key, reply.version?), reply.length?))).collect();
    let mut checked = CheckedReplies::default();
    for (op, reply) in replies(history) {
        let (Some(value), Some(version)) = (&reply.value, reply.version) else { continue };
        let mut report = |problem: String| {
            checked.violations.push(Violation {
                at_ns: op.called_ns,
                check: "reply-fields".to_owned(),
                message: format!("version {version} of {} is {value}, but {problem}", op.key),
                key: Some(op.key.clone()),
            });
        };
        let length = lengths.get(&(&op.key, version));
        if let Some(length) = length.filter(|length| **length != value.0.len() as u64) {
            report(format!("its append reported the length {length}"));
        }
        let times = reply.expires_at_ms.zip(expiry::named_expiry_ms(&value.0)).filter(|_| !has_clock_resets);
        if let Some((reported, _)) = times.filter(|(reported, named)| reported != named) {
            report(format!("a get reported the expiry time {reported}"));
        }
        checked.lengths += u64::from(length.is_some());
        checked.expiry_times += u64::from(times.is_some());
    }
    checked
}

fn replies(history: &[Operation]) -> impl Iterator<Item = (&Operation, &OpReply)> {
    history.iter().filter_map(|op| match &op.outcome {
        OpOutcome::Ok(reply) => Some((op, reply)),
        OpOutcome::Fail { .. } | OpOutcome::Unknown { .. } => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Action;

    fn op(action: Action, reply: OpReply) -> Operation {
        let outcome = OpOutcome::Ok(OpReply { done: true, version: Some(4), ..reply });
        Operation { client: 1, key: "k".into(), action, called_ns: 1, returned_ns: Some(2), outcome }
    }

    #[test]
    fn wrong_length_and_wrong_or_lost_expiry_time_are_violations() {
        let violations = |length, expires_at_ms, has_clock_resets| {
            let value = Some(expiry::value_until("a", 70));
            let history = [
                op(
                    Action::Append { value: "0".into() },
                    OpReply { length: Some(length), ..OpReply::default() },
                ),
                op(Action::Get, OpReply { value, expires_at_ms: Some(expires_at_ms), ..OpReply::default() }),
            ];
            check(&history, has_clock_resets).violations.len()
        };
        assert_eq!([violations(10, 70, false), violations(10, 69, true)], [0, 0]);
        assert_eq!(
            [violations(9, 70, false), violations(10, 71, false), violations(10, 0, false)],
            [1, 1, 1]
        );
    }
}
