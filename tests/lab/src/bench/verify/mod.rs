//! Verifies during a benchmark that the target keeps its acknowledged writes. The throughput of a store that
//! loses writes is meaningless.
//!
//! A sample of the keys is *watched*: the start and the acknowledgement of every write to them are recorded.
//! Each read of a watched key is checked against that record, and each watched key is read once more after
//! the run.
//!
//! * [`RegisterVerifier`] checks that a read does not return a value that an acknowledged put had overwritten
//!   before the read began.
//! * [`AppendVerifier`] checks that each acknowledged append appears exactly once, in an order that is
//!   consistent with real time.
//!
//! A write with an unknown outcome may be visible or not. For keys that are not watched, reads check only
//! that the value exists, has the right length and belongs to the key. This is weaker than linearizability:
//! two reads may disagree on the order of concurrent writes without being caught. `flotilla-checker` checks
//! that.
//!
//! The benchmark does not use that checker, which needs the whole history in memory, because a run makes
//! millions of operations. Here, reads are checked as they return and overwritten puts are pruned. The
//! benchmark also has to verify its own load, on etcd too, which `flotilla-workload` cannot drive.

mod appends;
mod findings;
mod registers;
#[cfg(test)]
mod tests;
mod watched_keys;

pub use appends::AppendVerifier;
pub use findings::Findings;
pub use registers::RegisterVerifier;

/// The outcome of a write, as its client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOutcome {
    /// The write was acknowledged.
    Acked,
    /// The write failed but may have been applied.
    Unknown,
    /// The write failed and was not applied.
    Failed,
}
