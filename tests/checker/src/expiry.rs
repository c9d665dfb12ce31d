//! Values that expire, in a history.
//!
//! A time to live counts in the shard's replicated time (`wiki/Glossary.md`), which no client sees. So a history says no more than
//! this: from some moment on, this value of this key may go away, whenever it likes. That is a swap of unknown outcome, and the
//! checkers know what that is. One difference there is: an expiry is no write, so the shard's counter stands still.

use crate::history::{Action, Expected, Operation, Outcome, Text};

/// Why nobody knows when it happened, and the mark of such an operation.
const WHY: &str = "its time to live ends";

/// The expiry of a value that may have gone from `from_ns` on. `client` must do nothing else.
pub fn of(key: Text, value: Text, from_ns: u64, client: u64) -> Operation {
    Operation {
        client,
        key,
        action: Action::Swap { expected: Expected::Value(value), new: None },
        called_ns: from_ns,
        returned_ns: None,
        outcome: Outcome::Unknown { why: WHY.to_owned() },
    }
}

/// Whether an operation stands for an expiry: no client ever waited for it.
pub fn is(operation: &Operation) -> bool {
    matches!(&operation.outcome, Outcome::Unknown { why } if why == WHY)
}
