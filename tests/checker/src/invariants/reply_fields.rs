//! `reply-fields`: the lengths and expiry times in replies agree with the values that reads returned.
//!
//! The length of an append is checked only if a read returned the append's version. An expiry time is checked
//! only if its value names it (see [`expiry::value_until`]).

use std::collections::BTreeMap;

use crate::expiry;
use crate::history::{ByteString, OpReply, Operation, Violation};
use crate::model::reply_of;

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
    history.iter().filter_map(|op| Some((op, reply_of(op)?)))
}
