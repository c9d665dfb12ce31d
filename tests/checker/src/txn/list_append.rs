//! The `list-append` checker, after Elle (Kingsbury and Alvaro, "Elle: Inferring isolation anomalies from
//! experimental observations", 2020).
//!
//! A list only grows, so its longest observed value gives the order of the appends to it. The checks are:
//!
//! - Every observed value of a list is a prefix of the longest one.
//! - An append that was acknowledged, or whose transaction was seen to commit, is in every later read.
//! - The graph of write-write, write-read, read-write, real-time and program-order dependencies has no cycle,
//!   so the transactions are strictly serializable, in an order that keeps that of each pipeline.
//! - No write of a pipeline takes effect unless all earlier ones do, whether they failed or got no reply.
//!
//! [`super::index`] finds aborted, intermediate and duplicated writes. A transaction with an unknown outcome
//! counts as committed if one of its tokens was read.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{CycleStep, Dependency, DependencyGraph};
use super::index::{KeyEffect, TxnIndex, quote};
use super::{Findings, LIST_PREFIX, TxnOutcome, has_prefix};
use crate::history::ByteString;

/// The committed transactions that use one list, and what each did to it.
type Uses<'i> = [(usize, &'i KeyEffect<'i>)];

pub(super) fn check(index: &TxnIndex<'_>, findings: &mut Findings) {
    let mut lists = BTreeMap::<&ByteString, Vec<_>>::new();
    for (txn, entry) in index.committed() {
        for (key, effect) in entry.effects.iter().filter(|(key, _)| has_prefix(key, LIST_PREFIX)) {
            lists.entry(*key).or_default().push((txn, effect));
        }
    }
    findings.verdict.keys = lists.len();
    let mut graph = DependencyGraph::new(index);
    for (key, uses) in &lists {
        if let Err((txn, message)) = add_dependencies(index, key, uses, &mut graph) {
            findings.violation(index.txns[txn].txn.end_ns(), message);
        }
    }
    for pipeline in &index.pipelines {
        if let Some([skipped, applied]) = find_gap(index, pipeline, &lists) {
            let message = "a write of a pipeline took effect, but an earlier one did not";
            let at_ns = index.txns[applied].txn.end_ns();
            findings.violation(at_ns, format!("{message}:{}", index.describe([skipped, applied])));
        }
    }
    if let Some(cycle) = graph.short_cycle() {
        let at_ns = cycle.iter().map(|(txn, _)| index.txns[*txn].txn.end_ns()).max().unwrap_or(0);
        findings.violation(at_ns, describe_cycle(index, &cycle));
    }
}

/// Returns a write of `pipeline` that did not take effect before a later one did, and that later one.
fn find_gap(
    index: &TxnIndex<'_>,
    pipeline: &[usize],
    lists: &BTreeMap<&ByteString, Vec<(usize, &KeyEffect<'_>)>>,
) -> Option<[usize; 2]> {
    let mut writes = pipeline.iter().copied().filter(|txn| index.txns[*txn].writes());
    let skipped = writes.find(|txn| index.txns[*txn].visible_ns.is_none())?;
    let (applied, visible_ns) = writes.find_map(|txn| Some((txn, index.txns[txn].visible_ns?)))?;
    // A write with an unknown outcome is missing only if a client has read one of its lists since.
    let entry = &index.txns[skipped];
    let written = entry.effects.iter().filter(|(_, effect)| effect.writes);
    let mut uses = written.filter_map(|(key, _)| lists.get(*key)).flatten();
    let was_read =
        uses.any(|(txn, effect)| effect.before.is_some() && index.txns[*txn].txn.called_ns > visible_ns);
    (was_read || entry.is_aborted()).then_some([skipped, applied])
}

/// Adds the edges of one list to `graph`, or returns a transaction and the anomaly that it shows.
fn add_dependencies<'i>(
    index: &TxnIndex<'_>,
    key: &'i ByteString,
    uses: &Uses<'_>,
    graph: &mut DependencyGraph<'i>,
) -> Result<(), (usize, String)> {
    // The index has reported a value that cannot be attributed to its writers.
    let Ok(order) = index.writers_of(key, &longest_value(index, key, uses)?) else { return Ok(()) };
    let observed: BTreeSet<usize> = order.iter().copied().collect();
    let appenders = uses.iter().filter(|(_, effect)| effect.writes).map(|(txn, _)| *txn);
    let unobserved: Vec<usize> = appenders.filter(|txn| !observed.contains(txn)).collect();
    check_not_lost(index, key, uses, &unobserved)?;

    // Returns the appends that can directly follow the first `count` ones.
    let successors = |count: usize| order.get(count..=count).unwrap_or(&unobserved);
    let mut lengths = Vec::new();
    for (position, writer) in order.iter().enumerate() {
        lengths.push(lengths.last().unwrap_or(&0) + index.txns[*writer].effects[key].written.len());
        for next in successors(position + 1) {
            graph.add(*writer, *next, Dependency::WriteWrite(key));
        }
    }
    for (reader, value) in uses.iter().filter_map(|(txn, effect)| Some((*txn, effect.before?))) {
        let count = lengths.partition_point(|length| *length <= value.len());
        if let Some(writer) = order[..count].last() {
            graph.add(*writer, reader, Dependency::WriteRead(key));
        }
        for next in successors(count) {
            graph.add(reader, *next, Dependency::ReadWrite(key));
        }
    }
    Ok(())
}

/// Returns the longest value that the list is known to have had, of which all others must be prefixes.
fn longest_value(
    index: &TxnIndex<'_>,
    key: &ByteString,
    uses: &Uses<'_>,
) -> Result<Vec<u8>, (usize, String)> {
    let values: Vec<_> = uses.iter().filter_map(|(txn, effect)| Some((*txn, effect.after()?))).collect();
    let Some((last, longest)) = values.iter().max_by_key(|(_, value)| value.len()) else {
        return Ok(Vec::new());
    };
    let Some((txn, value)) = values.iter().find(|(_, value)| !longest.starts_with(value)) else {
        return Ok(longest.clone());
    };
    let message =
        format!("{key} had both {} and {}, and neither extends the other", quote(value), quote(longest));
    Err((*txn, format!("{message}:{}", index.describe([*txn, *last]))))
}

/// Checks that no read of the list was called after one of the `unobserved` appends had become visible.
fn check_not_lost(
    index: &TxnIndex<'_>,
    key: &ByteString,
    uses: &Uses<'_>,
    unobserved: &[usize],
) -> Result<(), (usize, String)> {
    let readers = uses.iter().filter(|(_, effect)| effect.before.is_some());
    let last_read = readers.map(|(txn, _)| (index.txns[*txn].txn.called_ns, *txn)).max();
    let Some((called_ns, reader)) = last_read else { return Ok(()) };
    let is_lost = |txn: &usize| index.txns[*txn].visible_ns.is_some_and(|visible_ns| visible_ns < called_ns);
    let Some(writer) = unobserved.iter().copied().find(is_lost) else { return Ok(()) };
    let message = match index.txns[writer].txn.outcome {
        TxnOutcome::Committed => format!("an acknowledged append to {key} was lost"),
        _ => format!("a transaction was applied in part, without its append to {key}"),
    };
    Err((reader, format!("{message}:{}", index.describe([writer, reader]))))
}

fn describe_cycle(index: &TxnIndex<'_>, cycle: &[CycleStep<'_>]) -> String {
    let mut txns = String::new();
    let mut reasons = String::new();
    for (position, (txn, dependency)) in cycle.iter().enumerate() {
        let this = position + 1;
        let next = (position + 1) % cycle.len() + 1;
        let entry = &index.txns[*txn];
        let reason = match *dependency {
            Dependency::WriteWrite(key) => format!("T{next} appended to {key} after T{this} (ww)"),
            Dependency::WriteRead(key) => format!("T{next} read the append of T{this} to {key} (wr)"),
            Dependency::ReadWrite(key) => {
                let value = quote(entry.effects[key].before.unwrap_or_default());
                format!("T{this} read {key} as {value}, without the append of T{next} (rw)")
            }
            Dependency::RealTime => format!("T{this} returned before T{next} was called (real time)"),
            Dependency::ProgramOrder => format!("T{this} was sent before T{next} (program order)"),
        };
        txns += &format!("\n  T{this} = {}", entry.txn);
        reasons += &format!("\n  T{this} < T{next}, because {reason}");
    }
    format!("the transactions are not strictly serializable, as these form a cycle:{txns}{reasons}")
}
