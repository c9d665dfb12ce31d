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

use crate::history::Action;
use crate::keys::Keys;
use crate::search::{Entry, Guide, entries, failed_value_seen, unseen_writes};
use crate::text::Text;
use crate::value::Value;
use crate::verdict::{Limits, Verdict};

/// Judges every key.
pub fn check(keys: &Keys<'_>, limits: &Limits) -> Verdict {
    let mut verdict = Verdict::new("C");
    for (key, operations) in keys {
        let entries = entries(operations);
        if entries.len() > limits.search_ops_max {
            verdict.leave(key, format!("{} operations are too many to search", entries.len()));
        } else if let Some((read, _)) = failed_value_seen(operations) {
            verdict.keys += 1;
            verdict.wrong(read, "a value was read that was certainly not written".to_owned());
        } else {
            search(key, &that_matter(entries), limits, &mut verdict);
        }
    }
    verdict
}

fn search(key: &Text, entries: &[Entry<'_>], limits: &Limits, verdict: &mut Verdict) {
    let (guide, patience) = (Guide::of(entries), Patience::new(limits.search_time_max));
    let unknown = entries.iter().filter(|entry| entry.heard.is_none()).count();
    if unknown > limits.search_unknown_max && !guide.leads() {
        return verdict.leave(key, format!("{unknown} unknown outcomes are too many to search"));
    }
    let asked = entries.iter().map(|entry| operation(Asked { entry, guide: &guide, patience: &patience }));
    let has_order = porcupine_rs::check_operations::<Key<'_>>(&asked.collect::<Vec<_>>());
    if !has_order && patience.is_over() {
        return verdict.leave(key, "no verdict within the time allowed");
    }
    verdict.keys += 1;
    if !has_order {
        let last = entries.last().expect("what has no operations has an order").op;
        verdict.wrong(last, "no order of its operations explains the answers".to_owned());
    }
}

fn operation(asked: Asked<'_>) -> porcupine_rs::Operation<Key<'_>> {
    let ns = |at: u64| i64::try_from(at).unwrap_or(i64::MAX);
    porcupine_rs::Operation {
        client_id: None,
        call_time: ns(asked.entry.op.called_ns),
        return_time: asked.entry.returned().map_or(i64::MAX, ns),
        op: asked,
        metadata: None,
    }
}

/// Leaves out the writes of unknown outcome that no answer can tell of: those whose word is in no answer, on a key where
/// no answer tells whether the key was there. Each of them would double the work, and change nothing.
fn that_matter<'a>(entries: Vec<Entry<'a>>) -> Vec<Entry<'a>> {
    let tells_presence = |entry: &Entry<'_>| matches!(entry.op.action, Action::Delete | Action::Swap { .. });
    if entries.iter().all(|entry| entry.heard.is_some()) || entries.iter().any(tells_presence) {
        return entries;
    }
    let unseen = unseen_writes(&entries);
    let numbered = entries.into_iter().enumerate();
    numbered.filter(|(at, _)| unseen.binary_search(at).is_err()).map(|(_, entry)| entry).collect()
}

/// How long the search of one key may go on. The library can look at the clock itself, but starts threads for that, for each key.
#[derive(Debug)]
struct Patience {
    until: Instant,
    steps: AtomicU64,
}

impl Patience {
    /// Every so many steps the clock is looked at.
    const STEPS: u64 = 1024;
    /// Instead of a number of steps: it is over.
    const OVER: u64 = u64::MAX;

    fn new(time: Duration) -> Self {
        Self { until: Instant::now() + time, steps: AtomicU64::new(1) }
    }

    /// Counts a step; whether it may still be made.
    fn step(&self) -> bool {
        let steps = self.steps.load(Ordering::Relaxed);
        let over = steps == Self::OVER || (steps.is_multiple_of(Self::STEPS) && Instant::now() > self.until);
        self.steps.store(if over { Self::OVER } else { steps + 1 }, Ordering::Relaxed);
        !over
    }

    fn is_over(&self) -> bool {
        self.steps.load(Ordering::Relaxed) == Self::OVER
    }
}

/// One key, as the library wants it.
#[derive(Clone)]
struct Key<'a>(PhantomData<&'a ()>);

/// An operation, as the library wants it.
#[derive(Clone, Copy, Debug)]
struct Asked<'a> {
    entry: &'a Entry<'a>,
    /// What is known of the key's values.
    guide: &'a Guide,
    patience: &'a Patience,
}

impl<'a> Model for Key<'a> {
    type State = Value;
    type Op = Asked<'a>;
    type Metadata = ();

    fn init() -> Value {
        None
    }

    fn step(value: &Value, asked: &Asked<'a>) -> (bool, Value) {
        // Once nothing is allowed any more, the search soon ends.
        let after = if asked.patience.step() { asked.entry.step(value) } else { None };
        let after = after.filter(|after| asked.guide.allows(after));
        (after.is_some(), after.flatten())
    }
}
