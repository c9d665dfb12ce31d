//! The options of the client workload.

use std::ops::Range;
use std::time::Duration;

/// The maximum number of workers that share a key.
pub const WORKERS_PER_KEY_MAX: usize = 10;
/// The maximum number of operations on one key.
pub const OPS_PER_KEY_MAX: u64 = 200;
/// The range of the very short timeouts that provoke unknown outcomes.
pub(crate) const SHORT_TIMEOUT: Range<Duration> = Duration::from_millis(1)..Duration::from_millis(50);

/// The options of a [`Workload`](crate::Workload).
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of workers, each with its own client.
    pub clients: usize,
    /// The client number of the first worker. Workloads on the same cluster must use disjoint numbers.
    pub first_client: u64,
    /// The number of workers that share a key pool, clamped to between 1 and [`WORKERS_PER_KEY_MAX`].
    pub workers_per_key: usize,
    /// The number of keys in each pool that are only appended to and read.
    pub append_keys: usize,
    /// The number of keys in each pool that get the full operation mix.
    pub shared_keys: usize,
    /// The prefix of all keys. Workloads on the same cluster must use different prefixes.
    pub prefix: String,
    /// The number of operations after which a key is replaced by a fresh one, at most [`OPS_PER_KEY_MAX`].
    pub ops_per_key: u64,
    /// The operation mix. Append-only keys use only its `get` and `append` weights.
    pub mix: OpMix,
    /// The size range of the values of puts and compare-and-sets. A value starts with a unique token, even if
    /// that makes it longer.
    pub value_bytes: Range<u64>,
    /// The range from which the minimum interval between the starts of a worker's operations is drawn.
    pub think_time: Range<Duration>,
    /// The limit on operations per second for all workers together, or `None` for no limit.
    pub rate: Option<u32>,
    /// The share of operations, per mille, that are sent as a transaction with other keys of the same shard.
    pub txn_per_mille: u32,
    /// The share of operations, per mille, that are scans.
    pub scan_per_mille: u32,
    /// The share of operations, per mille, that use the key for values with a TTL.
    pub expire_per_mille: u32,
    /// The share of operations, per mille, that increment or read a counter, or change its TTL.
    pub counter_per_mille: u32,
    /// The share of single writes, per mille, that are sent three times with an idempotency key.
    pub repeat_per_mille: u32,
    /// The share of operations, per mille, that get a very short timeout to provoke unknown outcomes.
    pub short_timeout_per_mille: u32,
    /// The share of operations, per mille, after which the worker replaces its client with a new one.
    pub reconnect_per_mille: u32,
    /// The number of operations after which each worker exits, or `None` to run until stopped.
    pub ops_per_client: Option<u64>,
    /// Whether every second worker sends its requests through the gateway, except for those with a short TTL.
    pub uses_gateway: bool,
}

/// The relative weights of the operation kinds.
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
            txn_per_mille: 40,
            scan_per_mille: 5,
            expire_per_mille: 20,
            counter_per_mille: 30,
            repeat_per_mille: 30,
            short_timeout_per_mille: 5,
            reconnect_per_mille: 1,
            ops_per_client: None,
            uses_gateway: false,
        }
    }
}

impl WorkloadOptions {
    /// Returns the default options with this seed.
    pub fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    /// Returns `workers_per_key`, clamped to its valid range.
    pub(crate) fn workers_per_key(&self) -> usize {
        self.workers_per_key.clamp(1, WORKERS_PER_KEY_MAX)
    }
}
