//! What must be remembered of a target from one run to the next: what was written there.

use std::sync::Arc;
use std::time::Instant;

use crate::keys::KeySpace;
use crate::plan::BenchPlan;
use crate::target::Target;
use crate::value::ValueCodec;
use crate::verify::RegisterVerifier;

/// A target over several runs on the same keys.
#[derive(Clone, Debug)]
pub struct TargetState {
    /// Who is measured.
    pub target: Target,
    /// Tells what this process wrote from what others did.
    pub run_id: u32,
    /// When time began for the witness.
    pub epoch: Instant,
    /// Makes and reads values.
    pub values: Arc<ValueCodec>,
    /// What was promised.
    pub registers: Arc<RegisterVerifier>,
    /// Whether every key was written.
    pub filled: bool,
    last_client_id: u32,
}

impl TargetState {
    /// A target of which nothing is known. `run_id` is any number that no earlier process has used.
    pub fn new(target: Target, run_id: u32, plan: &BenchPlan) -> Self {
        Self {
            target,
            run_id,
            epoch: Instant::now(),
            values: Arc::new(ValueCodec::new(run_id, plan.value_bytes)),
            registers: Arc::new(RegisterVerifier::new(plan.keys, plan.watched_keys)),
            filled: plan.filled,
            last_client_id: 0,
        }
    }

    /// A number that no client has had before.
    pub fn allocate_client_id(&mut self) -> u32 {
        self.last_client_id += 1;
        self.last_client_id
    }

    /// The keys that are put and read.
    pub fn keys(plan: &BenchPlan) -> KeySpace {
        KeySpace::new(&plan.prefix, plan.keys, plan.distribution)
    }

    /// The keys that one run appends to: nobody else does.
    pub fn append_keys(&mut self, plan: &BenchPlan) -> KeySpace {
        let id = self.allocate_client_id();
        let prefix = format!("{}a{:08x}-{id}:", plan.prefix, self.run_id);
        KeySpace::new(&prefix, plan.keys, plan.distribution)
    }
}
