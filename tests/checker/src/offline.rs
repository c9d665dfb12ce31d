//! Checks a recorded history after the run: its operations, its views, and the evidence for its faults.
//!
//! `convergence`, `key-space` and `process-health` need the live cluster, and `availability` needs the run's
//! own bound, so these are not checked again. Violations that the run recorded are returned unchanged.

use std::collections::BTreeMap;

use crate::check::{Verdicts, check_history_with_limits};
use crate::history::{Event, Fault, HistoryLine, NodeView, Operation, RunInfo, Violation};
use crate::invariants::{Invariants, non_vacuity};
use crate::read::ReadError;
use crate::txn::{self, TxnVerdicts};
use crate::verdict::CheckLimits;

/// The result of checking a recorded history.
#[derive(Clone, Debug)]
pub struct CheckedRun {
    /// The run's metadata, if the history has a `run` line.
    pub run: Option<RunInfo>,
    /// The client operations.
    pub history: Vec<Operation>,
    /// The number of lines that record a transaction.
    pub transactions: usize,
    /// The verdicts of the history checkers.
    pub verdicts: Verdicts,
    /// The verdicts on transactions across shards and on watchers. Dumps are not part of a history file.
    pub txns: TxnVerdicts,
    /// The number of views checked.
    pub views: usize,
    /// The invariant violations found in the views, and the faults without evidence.
    pub invariants: Vec<Violation>,
    /// The violations that the run itself recorded.
    pub recorded: Vec<Violation>,
}

impl CheckedRun {
    /// Returns whether there is no violation of any kind.
    pub fn passed(&self) -> bool {
        self.verdicts.all_passed()
            && self.txns.violations().next().is_none()
            && self.invariants.is_empty()
            && self.recorded.is_empty()
    }
}

/// Reads a history and checks it.
///
/// # Errors
/// Returns the first [`ReadError`] in `lines`.
pub fn check_lines(
    lines: impl Iterator<Item = Result<HistoryLine, ReadError>>,
) -> Result<CheckedRun, ReadError> {
    let mut nodes = NodeChecker::default();
    let mut txn_lines = Vec::new();
    let mut run = None;
    let mut history = Vec::new();
    let mut faults = Vec::<Fault>::new();
    let mut recorded = Vec::new();
    for line in lines {
        match line? {
            HistoryLine::Run(info) => run = Some(info),
            HistoryLine::Op(operation) => history.push(operation),
            line @ (HistoryLine::Txn(_) | HistoryLine::Watch(_)) => txn_lines.push(line),
            HistoryLine::Fault(fault) => faults.push(fault),
            HistoryLine::View(view) => nodes.on_view(&view),
            HistoryLine::Event(event) => nodes.on_event(&event),
            HistoryLine::Violation(violation) => recorded.push(violation),
            HistoryLine::End(_) => {}
        }
    }
    let NodeChecker { views, violations: mut invariants, .. } = nodes;
    invariants.extend(non_vacuity::check(
        &history,
        &faults,
        non_vacuity::MinimumActivity { acknowledged: 0, faults: 0 },
    ));
    let verdicts = check_history_with_limits(
        &history,
        &CheckLimits { shards: run.as_ref().and_then(shard_count), ..CheckLimits::default() },
    );
    let transactions = txn_lines.iter().filter(|line| matches!(line, HistoryLine::Txn(_))).count();
    let txns = txn::check(&txn_lines, &[]);
    Ok(CheckedRun { run, history, transactions, verdicts, txns, views, invariants, recorded })
}

/// Replays a history's views and node events into the invariants.
#[derive(Default)]
struct NodeChecker {
    invariants: Invariants,
    /// The time of each node's latest start.
    started: BTreeMap<u64, u64>,
    views: usize,
    violations: Vec<Violation>,
}

impl NodeChecker {
    fn on_view(&mut self, view: &NodeView) {
        self.views += 1;
        self.violations.extend(self.invariants.observe(view));
        // A view requested before a restart but recorded after it describes the previous process. Discard the
        // state that it just added.
        if self.started.get(&view.node).is_some_and(|started| view.at_ns < *started) {
            self.invariants.on_restart(view.node);
        }
    }

    fn on_event(&mut self, event: &Event) {
        match (&event.name[..], event.node) {
            // The chaos harness records `restarted`, and the simulator `started`. Both are written before the
            // node starts.
            ("restarted" | "started", Some(node)) => {
                self.started.insert(node, event.at_ns);
                self.invariants.on_restart(node);
            }
            ("disk_rolled_back", Some(node)) => self.invariants.on_disk_rollback(node),
            // A new cluster replaces the old one on the same hosts, so no earlier state applies.
            ("cluster_reset", _) => self.invariants = Invariants::default(),
            _ => {}
        }
    }
}

/// Returns the run's `shards` parameter, if it is a positive integer.
fn shard_count(run: &RunInfo) -> Option<u32> {
    run.params.get("shards")?.parse().ok().filter(|shards| *shards > 0)
}
