//! One key as its clients see it: a value or nothing, and what each operation makes of it.
//!
//! This is the whole of what the searching checkers know. Versions are none of it: of a swap that expects a version
//! only its effect is judged, not whether it was due.

use bytes::Bytes;

use crate::byte_string::ByteString;
use crate::history::{Action, Expected, OpOutcome, OpReply, Operation};

/// A key's value; none: no such key.
pub(crate) type Value = Option<Bytes>;

/// The value after an action, if this answer to it (none: it is not known) fits the value before.
pub(crate) fn step(action: &Action, reply: Option<&OpReply>, value: &Value) -> Option<Value> {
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
    }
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
        // Only a key that is there has a version of its own; whether it was this one, the value does not say.
        Expected::Version(_) => value.is_some() && done != Some(false),
    };
    let after = if matches { new.map(|text| text.0.clone()) } else { value.clone() };
    done.is_none_or(|done| done == matches).then_some(after)
}

/// What an operation was answered, if it was.
pub(crate) fn reply_of(op: &Operation) -> Option<&OpReply> {
    match &op.outcome {
        OpOutcome::Ok(reply) => Some(reply),
        OpOutcome::Fail { .. } | OpOutcome::Unknown { .. } => None,
    }
}

/// Whether an operation says anything of the value: a read without an answer does not, nor does what was not done.
pub(crate) fn is_relevant(op: &Operation) -> bool {
    match &op.outcome {
        OpOutcome::Ok(_) => true,
        OpOutcome::Fail { .. } => false,
        OpOutcome::Unknown { .. } => op.action != Action::Get,
    }
}

/// The bytes that an operation brings into the value, if it acts.
pub(crate) fn written_value(action: &Action) -> Option<&ByteString> {
    match action {
        Action::Put { value } | Action::Append { value } => Some(value),
        Action::Swap { new, .. } => new.as_ref(),
        Action::Get | Action::Delete => None,
    }
}
