//! What load to put on a cluster.

use std::ops::Range;
use std::time::Duration;

/// The most workers that use one key.
pub const WORKERS_PER_KEY_MAX: usize = 10;
/// The most operations on one key.
pub const OPS_PER_KEY_MAX: u64 = 200;

/// What load to put on a cluster.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// Everything random comes from it.
    pub seed: u64,
    /// How many workers, each with a client of its own.
    pub clients: usize,
    /// The number of the first one's client: other loads on the same cluster use others.
    pub first_client: u64,
    /// How many workers share keys: 1 to [`WORKERS_PER_KEY_MAX`]; more is cut to that.
    pub workers_per_key: usize,
    /// How many keys each crew works on at a time that are only appended to and read.
    pub append_keys: usize,
    /// How many keys each crew works on at a time with the whole mix.
    pub shared_keys: usize,
    /// What keys begin with: two loads on one cluster need different ones.
    pub prefix: String,
    /// After so many operations a key gets a new name; at most [`OPS_PER_KEY_MAX`].
    pub ops_per_key: u64,
    /// What is done with shared keys; on append keys only its gets and appends count.
    pub mix: OpMix,
    /// How long values of puts and swaps are, in bytes. Each begins with a unique token, however short it should be.
    pub value_bytes: Range<u64>,
    /// How long a worker rests between two operations.
    pub think_time: Range<Duration>,
    /// At most so many operations a second, all workers together; none: as many as come.
    pub rate: Option<u32>,
    /// So many operations in a thousand have others beside them, on keys of the same shard, in one batch.
    pub batch_per_mille: u32,
    /// Instead of so many operations in a thousand, a row of keys is scanned.
    pub scan_per_mille: u32,
    /// Instead of so many operations in a thousand, one is done on a key whose values expire.
    pub expire_per_mille: u32,
    /// So many operations in a thousand get next to no time, so that their outcome is often unknown.
    pub short_timeout_per_mille: u32,
    /// How much time those get.
    pub short_timeout: Range<Duration>,
    /// Before so many operations in a thousand, the worker drops its client and connects a new one.
    pub reconnect_per_mille: u32,
    /// Each worker stops by itself after so many operations; none: only when it is told to.
    pub ops_per_client: Option<u64>,
}

/// How often what is done, as weights.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpMix {
    /// Reads.
    pub get: u32,
    /// Overwrites.
    pub put: u32,
    /// Appends of a unique token.
    pub append: u32,
    /// Deletes.
    pub delete: u32,
    /// Compare-and-sets.
    pub swap: u32,
}

impl Default for OpMix {
    fn default() -> Self {
        Self { get: 40, put: 15, append: 25, delete: 5, swap: 15 }
    }
}

impl Default for WorkloadOptions {
    fn default() -> Self {
        Self {
            seed: 1,
            clients: 10,
            first_client: 0,
            workers_per_key: 5,
            append_keys: 5,
            shared_keys: 5,
            prefix: String::new(),
            ops_per_key: 150,
            mix: OpMix::default(),
            value_bytes: 8..100,
            think_time: Duration::ZERO..Duration::from_millis(10),
            rate: None,
            batch_per_mille: 40,
            scan_per_mille: 5,
            expire_per_mille: 20,
            short_timeout_per_mille: 5,
            short_timeout: Duration::from_millis(1)..Duration::from_millis(50),
            reconnect_per_mille: 1,
            ops_per_client: None,
        }
    }
}

impl WorkloadOptions {
    /// Defaults with this seed.
    pub fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    /// How many workers share keys.
    pub(crate) fn workers_per_key(&self) -> usize {
        self.workers_per_key.clamp(1, WORKERS_PER_KEY_MAX)
    }
}
