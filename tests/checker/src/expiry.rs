//! Values that expire, in a history.
//!
//! A time to live counts in the shard's replicated time (`wiki/Glossary.md`), which no client sees. So a history says no more than
//! this: from some moment on, this value of this key may go away, whenever it likes. That is a swap of unknown outcome, and the
//! checkers know what that is. One difference there is: an expiry is no write, so the shard's counter stands still.

use crate::history::{Action, ByteString, Expected, OpOutcome, Operation};

/// Why nobody knows when it happened, and the mark of such an operation.
const EXPIRY_REASON: &str = "its time to live ends";

/// The expiry of a value that may have gone from `from_ns` on. `client` must do nothing else.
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

/// Whether an operation stands for an expiry: no client ever waited for it.
pub fn is_expiry(operation: &Operation) -> bool {
    matches!(&operation.outcome, OpOutcome::Unknown { reason } if reason == EXPIRY_REASON)
}
