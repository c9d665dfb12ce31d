//! The state that is kept between runs, so that a run can verify values written by an earlier one.

use std::sync::Arc;
use std::time::Instant;

use crate::bench::keys::KeySpace;
use crate::bench::plan::BenchPlan;
use crate::bench::target::Target;
use crate::bench::value::ValueCodec;
use crate::bench::verify::Verifier;
use crate::bench::ycsb::Inserts;

/// The approximate number of keys whose writes and reads are verified. Each operation on them takes about 40
/// bytes of memory until the run ends.
pub const WATCHED_KEYS: u32 = 500;

/// The state of one target across several runs on the same keys.
#[derive(Clone, Debug)]
pub struct TargetState {
    /// The system under test.
    pub target: Target,
    /// The id that distinguishes this process's values from those of other processes.
    pub run_id: u32,
    /// The origin of the verifier's timestamps.
    pub epoch: Instant,
    /// The codec for the values of all runs.
    pub codec: Arc<ValueCodec>,
    /// The record of puts to watched keys.
    pub verifier: Arc<Verifier>,
    /// Whether every key has been written at least once.
    pub filled: bool,
    /// The keys that workloads have added after the prefilled ones.
    pub(crate) inserts: Arc<Inserts>,
    last_client_id: u32,
}

impl TargetState {
    /// Creates the initial state. `run_id` must differ from that of any earlier process that wrote to the
    /// target.
    pub fn new(target: Target, run_id: u32, plan: &BenchPlan) -> Self {
        Self {
            target,
            run_id,
            epoch: Instant::now(),
            codec: Arc::new(ValueCodec::new(run_id, plan.value_bytes)),
            verifier: Arc::new(Verifier::new(plan.keys, WATCHED_KEYS)),
            filled: false,
            inserts: Arc::new(Inserts::new(plan.keys)),
            last_client_id: 0,
        }
    }

    /// Returns a client id that is unique across the runs on this target.
    pub fn allocate_client_id(&mut self) -> u32 {
        self.last_client_id += 1;
        self.last_client_id
    }

    /// Returns the key space for puts, gets and scans.
    pub fn keys(plan: &BenchPlan) -> KeySpace {
        KeySpace::new(&plan.prefix, plan.keys, plan.key_distribution()).with_hot_keys(plan.hot_keys.clone())
    }

    /// Returns a fresh key space for an append run, so that its keys start empty and have no other writers.
    pub fn append_keys(&mut self, plan: &BenchPlan) -> KeySpace {
        let id = self.allocate_client_id();
        let prefix = format!("{}a{:08x}-{id}:", plan.prefix, self.run_id);
        KeySpace::new(&prefix, plan.keys, plan.distribution)
    }
}
