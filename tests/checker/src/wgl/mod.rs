//! Checker B. Is the history of each key linearizable? Wing and Gong's search with Lowe's memory of configurations
//! already refuted ("Testing for linearizability", 2017), on values only.
//!
//! ```text
//!   calls and returns in time ---> pick an operation that nobody returned before ---> does its answer fit the value?
//!            ^                                                                        yes: go on with the rest
//!            `--------------- undo the latest pick, take the next <------------------ no
//! ```
//!
//! * An operation of unknown outcome may take effect at any time after its call, or never.
//! * An operation that failed did not take effect: the value it would have written is never seen.
//! * Keys are independent, so histories are judged key by key.
//!
//! What it does not check: versions and configurations (A does), which version a swap found, and keys with more
//! operations or more possible orders than the limits allow. Those stay open; appends on them are D's.

use std::collections::HashSet;

use crate::describe;
use crate::history::{OpOutcome, Operation};
use crate::keys::OpsByKey;
use crate::model::{is_relevant, reply_of, written_value};
use crate::verdict::{CheckLimits, Verdict};

mod entry;
mod prefix_pruning;
mod search;
mod unobserved;

pub(crate) use entry::{SearchEntry, entries};
pub(crate) use prefix_pruning::PrefixPruner;
pub(crate) use search::is_linearizable;
pub(crate) use unobserved::unobserved_writes;

/// How many operations before the impossible one are shown.
const CONTEXT_OPS_MAX: usize = 12;

/// Judges every key.
pub fn check(keys: &OpsByKey<'_>, limits: &CheckLimits) -> Verdict {
    let mut verdict = Verdict::new("B");
    for (key, operations) in keys {
        if let Some((read, failed)) = find_read_of_failed_write(operations) {
            let message = format!(
                "a value was read that was certainly not written:{}",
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
            None => verdict.add_undecided(key, "too many orders are possible to try them all"),
        }
    }
    verdict
}

/// A read of exactly what a failed operation would have written, where nobody else wrote the same.
pub(crate) fn find_read_of_failed_write<'a>(
    operations: &[&'a Operation],
) -> Option<(&'a Operation, &'a Operation)> {
    let is_failed = |op: &&&Operation| matches!(op.outcome, OpOutcome::Fail { .. });
    if !operations.iter().any(|op| is_failed(&op)) {
        return None;
    }
    let others: HashSet<_> =
        operations.iter().filter(|op| is_relevant(op)).filter_map(|op| written_value(&op.action)).collect();
    let failed = operations.iter().filter(is_failed).filter_map(|op| Some((written_value(&op.action)?, *op)));
    let failed: std::collections::HashMap<_, _> = failed.filter(|(text, _)| !others.contains(text)).collect();
    operations.iter().find_map(|read| Some((*read, *failed.get(reply_of(read)?.value.as_ref()?)?)))
}

/// Finds the first answer that cannot be: up to it, the history has an order.
fn explain<'a>(entries: &[SearchEntry<'a>], steps_max: usize) -> (&'a Operation, String) {
    let mut returns: Vec<(u64, &'a Operation)> =
        entries.iter().filter_map(|entry| Some((entry.returned()?, entry.op))).collect();
    returns.sort_by_key(|(returned, _)| *returned);
    // What has no order never finds one again when more is added, so the first time can be bisected.
    let bad = returns.partition_point(|(until, _)| {
        is_linearizable(&history_prefix(entries, *until), steps_max) != Some(false)
    });
    let (until, culprit) = returns[bad.min(returns.len() - 1)];
    let mut before: Vec<&Operation> =
        history_prefix(entries, until).iter().map(|entry| entry.op).filter(|op| *op != culprit).collect();
    let omitted = before.len().saturating_sub(CONTEXT_OPS_MAX);
    let before = before.split_off(omitted);
    let message = format!(
        "no order of its operations explains this answer:{}\nafter ({omitted} earlier ones left out):{}",
        describe::operations([culprit]),
        describe::operations(before)
    );
    (culprit, message)
}

/// The history as it was known at this moment.
fn history_prefix<'a>(entries: &[SearchEntry<'a>], until: u64) -> Vec<SearchEntry<'a>> {
    let known = entries.iter().filter(|entry| entry.op.called_ns <= until);
    known
        .map(|entry| SearchEntry { reply: entry.reply.filter(|(returned, _)| *returned <= until), ..*entry })
        .collect()
}
