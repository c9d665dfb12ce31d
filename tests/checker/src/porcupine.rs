//! The `porcupine` checker: an independent linearizability check by the `porcupine-rs` crate.
//!
//! It uses the same value-only model as the `wgl` checker and must reach the same verdicts. An unknown
//! operation is given an infinite return time.
//!
//! Versions and configs are left to the `version` checker. A key is undecided if it has too many operations
//! or unknown operations, or if its search times out (see [`CheckLimits`]).

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use porcupine_rs::Model;

use crate::byte_string::ByteString;
use crate::history::Action;
use crate::keys::OpsByKey;
use crate::model::Value;
use crate::verdict::{CheckLimits, Verdict};
use crate::wgl::{PrefixPruner, SearchEntry, entries, find_read_of_failed_write, unobserved_writes};

/// The name of this checker in verdicts and violations.
pub(crate) const NAME: &str = "porcupine";

/// Checks each key for linearizability.
pub fn check(keys: &OpsByKey<'_>, limits: &CheckLimits) -> Verdict {
    let mut verdict = Verdict::new(NAME);
    for (key, operations) in keys {
        let entries = entries(operations);
        if entries.len() > limits.search_ops_max {
            verdict.add_undecided(key, format!("{} operations are too many to search", entries.len()));
        } else if let Some((read, _)) = find_read_of_failed_write(operations) {
            verdict.keys += 1;
            verdict.add_violation(read, "a read returned the value of a failed write".to_owned());
        } else {
            search(key, &without_unobserved_writes(entries), limits, &mut verdict);
        }
    }
    verdict
}

fn search(key: &ByteString, entries: &[SearchEntry<'_>], limits: &CheckLimits, verdict: &mut Verdict) {
    let pruner = PrefixPruner::new(entries);
    let budget = TimeBudget::new(limits.search_time_max);
    let unknown = entries.iter().filter(|entry| entry.reply.is_none()).count();
    if unknown > limits.search_unknown_max && !pruner.is_active() {
        return verdict.add_undecided(key, format!("{unknown} unknown outcomes are too many to search"));
    }
    let model_ops =
        entries.iter().map(|entry| operation(ModelOp { entry, pruner: &pruner, budget: &budget }));
    let is_linearizable = porcupine_rs::check_operations::<KeyModel<'_>>(&model_ops.collect::<Vec<_>>());
    if !is_linearizable && budget.is_exhausted() {
        return verdict.add_undecided(key, "the search timed out");
    }
    verdict.keys += 1;
    if !is_linearizable {
        let last = entries.last().expect("an empty history is linearizable").op;
        verdict.add_violation(last, "the history is not linearizable".to_owned());
    }
}

fn operation(model_op: ModelOp<'_>) -> porcupine_rs::Operation<KeyModel<'_>> {
    let ns = |at: u64| i64::try_from(at).unwrap_or(i64::MAX);
    porcupine_rs::Operation {
        client_id: None,
        call_time: ns(model_op.entry.op.called_ns),
        return_time: model_op.entry.returned().map_or(i64::MAX, ns),
        op: model_op,
        metadata: None,
    }
}

/// Removes unknown writes whose value appears in no reply; each would double the search without changing the
/// verdict. Keys with deletes, swaps or expires are left unchanged, since those replies reveal whether the
/// key existed.
fn without_unobserved_writes<'a>(entries: Vec<SearchEntry<'a>>) -> Vec<SearchEntry<'a>> {
    let observes_presence = |entry: &SearchEntry<'_>| {
        matches!(entry.op.action, Action::Delete | Action::Swap { .. } | Action::Expire { .. })
    };
    if entries.iter().all(|entry| entry.reply.is_some()) || entries.iter().any(observes_presence) {
        return entries;
    }
    let unobserved = unobserved_writes(&entries);
    let numbered = entries.into_iter().enumerate();
    numbered.filter(|(at, _)| unobserved.binary_search(at).is_err()).map(|(_, entry)| entry).collect()
}

/// The deadline for searching one key. The library's own timeout is not used because it spawns threads for
/// every key.
#[derive(Debug)]
struct TimeBudget {
    deadline: Instant,
    steps: AtomicU64,
}

impl TimeBudget {
    /// The number of steps between clock reads.
    const STEPS_PER_CLOCK_CHECK: u64 = 1024;
    /// The value of `steps` once the deadline has passed.
    const EXHAUSTED: u64 = u64::MAX;

    fn new(time: Duration) -> Self {
        Self { deadline: Instant::now() + time, steps: AtomicU64::new(1) }
    }

    /// Counts a step. Returns false if the deadline has passed.
    fn try_step(&self) -> bool {
        let steps = self.steps.load(Ordering::Relaxed);
        let exhausted = steps == Self::EXHAUSTED
            || (steps.is_multiple_of(Self::STEPS_PER_CLOCK_CHECK) && Instant::now() > self.deadline);
        self.steps.store(if exhausted { Self::EXHAUSTED } else { steps + 1 }, Ordering::Relaxed);
        !exhausted
    }

    fn is_exhausted(&self) -> bool {
        self.steps.load(Ordering::Relaxed) == Self::EXHAUSTED
    }
}

/// Adapts [`crate::model`] to the library's `Model` trait.
#[derive(Clone)]
struct KeyModel<'a>(PhantomData<&'a ()>);

/// An operation, with the per-key state that `Model::step` needs.
#[derive(Clone, Copy, Debug)]
struct ModelOp<'a> {
    entry: &'a SearchEntry<'a>,
    pruner: &'a PrefixPruner,
    budget: &'a TimeBudget,
}

impl<'a> Model for KeyModel<'a> {
    type State = Value;
    type Op = ModelOp<'a>;
    type Metadata = ();

    fn init() -> Value {
        None
    }

    fn step(value: &Value, model_op: &ModelOp<'a>) -> (bool, Value) {
        // After the deadline every step is rejected, which makes the search backtrack and end quickly.
        let after = if model_op.budget.try_step() { model_op.entry.step(value) } else { None };
        let after = after.filter(|after| model_op.pruner.allows(after));
        (after.is_some(), after.flatten())
    }
}
