//! Models TTL expiry in a history.
//!
//! A TTL is measured in the shard's replicated time, which clients cannot observe. A history can therefore
//! only state that a given value may disappear at any time after some instant. That is equivalent to an
//! unknown compare-and-delete, which the checkers already support. The one difference is that expiry is not a
//! write: it increments the shard's write counter only while the shard is watched, and a read may find the
//! key absent before that.

use crate::history::{Action, ByteString, Expected, OpOutcome, Operation};

/// The `reason` that marks an unknown operation as an expiry.
const EXPIRY_REASON: &str = "TTL expiry";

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
