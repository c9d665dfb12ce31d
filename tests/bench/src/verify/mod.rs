//! Whether what was acknowledged is there. A benchmark of a store that forgets measures nothing.
//!
//! Some keys are watched: every write to them is noted when it is sent and when it is acknowledged. Every read of them
//! during the run, and one of each when all is over, must give a value that a register with one place could hold:
//!
//! * not one that an acknowledged write replaced before the read began ([`RegisterVerifier`]);
//! * of appends, every acknowledged one exactly once, in an order that fits the times ([`AppendVerifier`]).
//!
//! A write of unknown outcome may be there or not. Not checked: keys that are not watched, beyond that their values are
//! whole and theirs; and whether two reads agree on the order of writes that overlapped (`checker` does that).

mod findings;
mod lists;
mod registers;
mod watched_keys;

pub use findings::Findings;
pub use lists::AppendVerifier;
pub use registers::RegisterVerifier;

/// How a write ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOutcome {
    /// It was acknowledged.
    Acked,
    /// It may have been done.
    Unknown,
    /// It was not done.
    Failed,
}
