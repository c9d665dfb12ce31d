//! The `wgl` checker: searches for a linearization of each key's history, using values only.
//!
//! The algorithm is Wing and Gong's backtracking search, with Lowe's cache of visited states (Gavin Lowe,
//! "Testing for linearizability", 2017).
//!
//! ```text
//!   pick an operation that no unplaced one precedes in real time ---> does its reply match the value?
//!            ^                                                        yes: place it and continue
//!            `---- try the next candidate, or backtrack <------------ no
//! ```
//!
//! * An unknown operation may take effect at any time after its call, or never.
//! * A failed operation has no effect, so its value must never be read.
//! * Linearizability is compositional, so each key is checked on its own.
//!
//! [`prefix_pruning`] and [`unobserved`] keep the search tractable with many appends and unknown operations.
//!
//! Versions, configs and the conditions of swaps by version are left to the `version` checker. A key with
//! more operations or search states than [`CheckLimits`] allows is undecided; the `append` checker still
//! covers it if it is append-only.

use std::collections::HashSet;

use crate::describe;
use crate::history::{OpOutcome, Operation};
use crate::keys::OpsByKey;
use crate::model::{is_increment, is_relevant, reply_of, written_value};
use crate::verdict::{CheckLimits, Verdict};

mod entry;
mod prefix_pruning;
mod search;
mod unobserved;

pub(crate) use entry::{SearchEntry, entries};
pub(crate) use prefix_pruning::PrefixPruner;
pub(crate) use search::is_linearizable;
pub(crate) use unobserved::unobserved_writes;

/// The name of this checker in verdicts and violations.
pub(crate) const NAME: &str = "wgl";

/// The number of preceding operations shown in a violation message.
const CONTEXT_OPS_MAX: usize = 12;

/// Checks each key for linearizability.
pub fn check(keys: &OpsByKey<'_>, limits: &CheckLimits) -> Verdict {
    let mut verdict = Verdict::new(NAME);
    for (key, operations) in keys {
        if let Some((read, failed)) = find_read_of_failed_write(operations) {
            let message = format!(
                "a read returned the value of a failed write:{}",
                describe::operations([failed, read])
            );
            verdict.add_violation(read, message);
            verdict.keys += 1;
            continue;
        }
        let entries = entries(operations);
        if entries.len() > limits.search_ops_max {
            verdict.add_undecided(key, format!("{} operations are too many to search", entries.len()));
            continue;
        }
        match is_linearizable(&entries, limits.search_steps_max) {
            Some(true) => verdict.keys += 1,
            Some(false) => {
                verdict.keys += 1;
                let (culprit, message) = explain(&entries, limits.search_steps_max);
                verdict.add_violation(culprit, message);
            }
            None => verdict.add_undecided(key, "the search exceeded its state limit"),
        }
    }
    verdict
}

/// Finds a read of a value that only a failed operation tried to write. Returns the read and the failed
/// write.
pub(crate) fn find_read_of_failed_write<'a>(
    operations: &[&'a Operation],
) -> Option<(&'a Operation, &'a Operation)> {
    let is_failed = |op: &&&Operation| matches!(op.outcome, OpOutcome::Fail { .. });
    if !operations.iter().any(|op| is_failed(&op)) || operations.iter().any(|op| is_increment(op)) {
        return None;
    }
    let others: HashSet<_> =
        operations.iter().filter(|op| is_relevant(op)).filter_map(|op| written_value(&op.action)).collect();
    let failed = operations.iter().filter(is_failed).filter_map(|op| Some((written_value(&op.action)?, *op)));
    let failed: std::collections::HashMap<_, _> = failed.filter(|(text, _)| !others.contains(text)).collect();
    operations.iter().find_map(|read| Some((*read, *failed.get(reply_of(read)?.value.as_ref()?)?)))
}

/// Finds the earliest reply that makes the history non-linearizable. Returns its operation and a message.
fn explain<'a>(entries: &[SearchEntry<'a>], steps_max: usize) -> (&'a Operation, String) {
    let mut returns: Vec<(u64, &'a Operation)> =
        entries.iter().filter_map(|entry| Some((entry.returned()?, entry.op))).collect();
    returns.sort_by_key(|(returned, _)| *returned);
    // Every extension of a non-linearizable prefix is non-linearizable, so binary search finds the shortest
    // one.
    let bad = returns.partition_point(|(until, _)| {
        is_linearizable(&history_prefix(entries, *until), steps_max) != Some(false)
    });
    let (until, culprit) = returns[bad.min(returns.len() - 1)];
    let mut before: Vec<&Operation> =
        history_prefix(entries, until).iter().map(|entry| entry.op).filter(|op| *op != culprit).collect();
    let omitted = before.len().saturating_sub(CONTEXT_OPS_MAX);
    let before = before.split_off(omitted);
    let message = format!(
        "no linearization explains this reply:{}\npreceding operations ({omitted} earlier ones omitted):{}",
        describe::operations([culprit]),
        describe::operations(before)
    );
    (culprit, message)
}

/// Returns the history as of time `until`. Operations that were still in flight become unknown operations.
fn history_prefix<'a>(entries: &[SearchEntry<'a>], until: u64) -> Vec<SearchEntry<'a>> {
    let known = entries.iter().filter(|entry| entry.op.called_ns <= until);
    known
        .map(|entry| SearchEntry { reply: entry.reply.filter(|(returned, _)| *returned <= until), ..*entry })
        .collect()
}
