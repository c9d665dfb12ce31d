//! Generates histories to test the checkers: valid ones, and ones with a single injected anomaly.
//!
//! ```text
//!   clients --call--> [latency] --> model store (applies atomically) --> [latency] --return--> history
//!                        |                     ^
//!                        |                     `-- an Anomaly makes it misbehave once
//!                        `-- unknown outcome: applied late, or never
//! ```
//!
//! Generation is deterministic in the seed. An [`Anomaly`] is injected into the first suitable operation
//! after a random starting point. The affected key is then left alone until a final read, so that the
//! evidence is not overwritten.
//!
//! Transactions, scans and TTLs are not generated.

mod anomaly;
mod clients;
mod store;

pub use anomaly::Anomaly;

use crate::history::Operation;

/// The parameters of a generated history.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct HistoryShape {
    /// The number of operations, excluding the final reads.
    pub operations: usize,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The number of keys in use at a time.
    pub keys: usize,
    /// The average number of operations on a key before it is replaced by a fresh one.
    pub operations_per_key: usize,
    /// How many of `keys` receive only appends and reads. These keys are never replaced.
    pub append_only_keys: usize,
    /// The number of shards.
    pub shards: u32,
    /// The share of operations with an unknown outcome, in thousandths.
    pub unknown_per_mille: u64,
    /// The share of operations that fail without effect, in thousandths.
    pub failed_per_mille: u64,
    /// The share of operations that are preceded by a shard move, in thousandths.
    pub moved_per_mille: u64,
}

impl Default for HistoryShape {
    fn default() -> Self {
        Self {
            operations: 300,
            clients: 5,
            keys: 4,
            operations_per_key: 100,
            append_only_keys: 1,
            shards: 2,
            unknown_per_mille: 20,
            failed_per_mille: 20,
            moved_per_mille: 20,
        }
    }
}

/// Generates a valid history.
pub fn history(seed: u64, shape: &HistoryShape) -> Vec<Operation> {
    clients::run(seed, shape, None).0
}

/// Generates a history with one instance of `anomaly`. Returns `None` if no operation was suitable for it.
pub fn history_with_anomaly(seed: u64, shape: &HistoryShape, anomaly: Anomaly) -> Option<Vec<Operation>> {
    let (history, happened) = clients::run(seed, shape, Some(anomaly));
    happened.then_some(history)
}
