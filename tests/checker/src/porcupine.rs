//! Checker C. A second opinion on linearizability, by `porcupine-rs`: somebody else's search, on values only.
//!
//! It sees what B sees, with the same reading of each operation, and must say the same. An operation of unknown outcome
//! returns at the end of time.
//!
//! What it does not check: versions and configurations (A does), and keys with more operations, or more of them of
//! unknown outcome, than the limits allow. What takes too long stays open.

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

/// Judges every key.
pub fn check(keys: &OpsByKey<'_>, limits: &CheckLimits) -> Verdict {
    let mut verdict = Verdict::new("C");
    for (key, operations) in keys {
        let entries = entries(operations);
        if entries.len() > limits.search_ops_max {
            verdict.add_undecided(key, format!("{} operations are too many to search", entries.len()));
        } else if let Some((read, _)) = find_read_of_failed_write(operations) {
            verdict.keys += 1;
            verdict.add_violation(read, "a value was read that was certainly not written".to_owned());
        } else {
            search(key, &without_unobserved_writes(entries), limits, &mut verdict);
        }
    }
    verdict
}

fn search(key: &ByteString, entries: &[SearchEntry<'_>], limits: &CheckLimits, verdict: &mut Verdict) {
    let (pruner, budget) = (PrefixPruner::new(entries), TimeBudget::new(limits.search_time_max));
    let unknown = entries.iter().filter(|entry| entry.reply.is_none()).count();
    if unknown > limits.search_unknown_max && !pruner.is_active() {
        return verdict.add_undecided(key, format!("{unknown} unknown outcomes are too many to search"));
    }
    let model_ops =
        entries.iter().map(|entry| operation(ModelOp { entry, pruner: &pruner, budget: &budget }));
    let is_linearizable = porcupine_rs::check_operations::<KeyModel<'_>>(&model_ops.collect::<Vec<_>>());
    if !is_linearizable && budget.is_exhausted() {
        return verdict.add_undecided(key, "no verdict within the time allowed");
    }
    verdict.keys += 1;
    if !is_linearizable {
        let last = entries.last().expect("what has no operations has an order").op;
        verdict.add_violation(last, "no order of its operations explains the answers".to_owned());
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

/// Leaves out the writes of unknown outcome that no answer can tell of: those whose word is in no answer, on a key where
/// no answer tells whether the key was there. Each of them would double the work, and change nothing.
fn without_unobserved_writes<'a>(entries: Vec<SearchEntry<'a>>) -> Vec<SearchEntry<'a>> {
    let observes_presence =
        |entry: &SearchEntry<'_>| matches!(entry.op.action, Action::Delete | Action::Swap { .. });
    if entries.iter().all(|entry| entry.reply.is_some()) || entries.iter().any(observes_presence) {
        return entries;
    }
    let unobserved = unobserved_writes(&entries);
    let numbered = entries.into_iter().enumerate();
    numbered.filter(|(at, _)| unobserved.binary_search(at).is_err()).map(|(_, entry)| entry).collect()
}

/// How long the search of one key may go on. The library can look at the clock itself, but starts threads for that, for each key.
#[derive(Debug)]
struct TimeBudget {
    deadline: Instant,
    steps: AtomicU64,
}

impl TimeBudget {
    /// Every so many steps the clock is looked at.
    const STEPS_PER_CLOCK_CHECK: u64 = 1024;
    /// Instead of a number of steps: it is over.
    const EXHAUSTED: u64 = u64::MAX;

    fn new(time: Duration) -> Self {
        Self { deadline: Instant::now() + time, steps: AtomicU64::new(1) }
    }

    /// Counts a step; whether it may still be made.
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

/// One key, as the library wants it.
#[derive(Clone)]
struct KeyModel<'a>(PhantomData<&'a ()>);

/// An operation, as the library wants it.
#[derive(Clone, Copy, Debug)]
struct ModelOp<'a> {
    entry: &'a SearchEntry<'a>,
    /// What is known of the key's values.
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
        // Once nothing is allowed any more, the search soon ends.
        let after = if model_op.budget.try_step() { model_op.entry.step(value) } else { None };
        let after = after.filter(|after| model_op.pruner.allows(after));
        (after.is_some(), after.flatten())
    }
}
