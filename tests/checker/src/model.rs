//! The sequential specification of one key, used by the `wgl` and `porcupine` checkers.
//!
//! The model has values but no versions. For a swap that expects a version, it therefore checks the effect
//! but not whether the condition held.

use bytes::Bytes;

use crate::byte_string::ByteString;
use crate::history::{Action, Expected, OpOutcome, OpReply, Operation};

/// A key's value. `None` if the key is absent.
pub type Value = Option<Bytes>;

/// Applies `action` to `value` and returns the new value, or `None` if `reply` is impossible in that state.
/// `reply` is `None` for an unknown operation.
pub fn step(action: &Action, reply: Option<&OpReply>, value: &Value) -> Option<Value> {
    match action {
        Action::Get => {
            let matches =
                reply.is_none_or(|reply| reply.value.as_ref().map(|text| &text.0) == value.as_ref());
            matches.then(|| value.clone())
        }
        Action::Put { value: new } => Some(Some(new.0.clone())),
        Action::Append { value: suffix } => {
            let old = value.as_deref().unwrap_or_default();
            Some(Some(Bytes::from([old, suffix.bytes()].concat())))
        }
        Action::Delete => reply.is_none_or(|reply| reply.done == value.is_some()).then_some(None),
        Action::Swap { expected, new } => swap(expected, new.as_ref(), reply, value),
        Action::Expire { .. } => {
            reply.is_none_or(|reply| reply.done == value.is_some()).then(|| value.clone())
        }
        Action::Increment { delta } => {
            let old = value.as_deref().map_or(Some(0), integer);
            let Some(sum) = old.and_then(|old| old.checked_add(*delta)) else {
                // The increment is refused, so it cannot have been acknowledged.
                return reply.is_none().then(|| value.clone());
            };
            let new = Some(Bytes::from(sum.to_string()));
            step(&Action::Get, reply, &new)
        }
    }
}

/// Parses the value of a counter.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    let number = std::str::from_utf8(text).ok()?.parse::<i64>().ok()?;
    (number.to_string().as_bytes() == text).then_some(number)
}

/// Returns whether an operation is an increment. On a key that has one, a value does not identify its writer.
pub(crate) fn is_increment(op: &Operation) -> bool {
    matches!(op.action, Action::Increment { .. })
}

fn swap(
    expected: &Expected,
    new: Option<&ByteString>,
    reply: Option<&OpReply>,
    value: &Value,
) -> Option<Value> {
    let done = reply.map(|reply| reply.done);
    let matches = match expected {
        Expected::Absent => value.is_none(),
        Expected::Value(text) => value.as_ref() == Some(&text.0),
        // Only an existing key has a version. The model cannot tell whether it matched, so it trusts the
        // reply.
        Expected::Version(_) => value.is_some() && done != Some(false),
    };
    let after = if matches { new.map(|text| text.0.clone()) } else { value.clone() };
    done.is_none_or(|done| done == matches).then_some(after)
}

/// Returns the reply of an acknowledged operation.
pub fn reply_of(op: &Operation) -> Option<&OpReply> {
    match &op.outcome {
        OpOutcome::Ok(reply) => Some(reply),
        OpOutcome::Fail { .. } | OpOutcome::Unknown { .. } => None,
    }
}

/// Returns whether an operation can affect or constrain the value. Failed operations and unknown reads
/// cannot.
pub fn is_relevant(op: &Operation) -> bool {
    match &op.outcome {
        OpOutcome::Ok(_) => true,
        OpOutcome::Fail { .. } => false,
        OpOutcome::Unknown { .. } => op.action != Action::Get,
    }
}

/// Returns the bytes that an action writes if it takes effect.
pub(crate) fn written_value(action: &Action) -> Option<&ByteString> {
    match action {
        Action::Put { value } | Action::Append { value } => Some(value),
        Action::Swap { new, .. } => new.as_ref(),
        Action::Get | Action::Delete | Action::Increment { .. } | Action::Expire { .. } => None,
    }
}
