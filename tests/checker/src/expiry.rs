//! Models TTL expiry in a history.
//!
//! A TTL is measured in the shard's replicated time, which clients cannot observe. A history can therefore
//! only state that a given value may disappear at any time after some instant. That is equivalent to an
//! unknown compare-and-delete, which the checkers already support. The one difference is that expiry is not a
//! write: it increments the shard's write counter only while the shard is watched, and a read may find the
//! key absent before that.
//!
//! A value that was written with a Unix expiry time names that time, so that any later read can be checked.

use crate::history::{Action, ByteString, Expected, OpOutcome, Operation};

/// The `reason` that marks an unknown operation as an expiry.
const EXPIRY_REASON: &str = "TTL expiry";

/// What precedes the expiry time in a value that names one.
const EXPIRY_TIME_MARKER: &str = " until ";

/// Returns a value that starts with `token` and names the Unix time in milliseconds at which it expires.
pub fn value_until(token: &str, expires_at_ms: u64) -> ByteString {
    format!("{token}{EXPIRY_TIME_MARKER}{expires_at_ms}").into_bytes().into()
}

/// Returns the expiry time of a value that [`value_until`] returned, and `None` for any other value.
pub fn named_expiry_ms(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.rsplit_once(EXPIRY_TIME_MARKER)?.1.parse().ok()
}

/// Returns an operation that lets `value` expire at any time from `from_ns` on. `client` must not be used for
/// any other operation.
pub fn operation(key: ByteString, value: ByteString, from_ns: u64, client: u64) -> Operation {
    Operation {
        client,
        key,
        action: Action::Swap { expected: Expected::Value(value), new: None },
        called_ns: from_ns,
        returned_ns: None,
        outcome: OpOutcome::Unknown { reason: EXPIRY_REASON.to_owned() },
    }
}

/// Returns whether an operation models an expiry rather than a client request.
pub fn is_expiry(operation: &Operation) -> bool {
    matches!(&operation.outcome, OpOutcome::Unknown { reason } if reason == EXPIRY_REASON)
}
