//! Lays out faults as chart bands and classifies their effect on nodes.

use serde::Serialize;

use super::escaping::truncate;
use super::time::ms;
use crate::history::Fault;
use crate::sorted_history::SortedHistory;

/// The number of rows in the fault track. Further concurrent faults share the last row.
const ROWS_MAX: usize = 6;
/// The maximum number of faults drawn.
const FAULTS_MAX: usize = 2_000;
const DETAIL_CHARS_MAX: usize = 300;

/// A fault as drawn on the charts. Times are in milliseconds.
#[derive(Serialize)]
pub(super) struct FaultBand {
    at: f64,
    until: Option<f64>,
    kind: String,
    /// The name of a [`FaultEffect`], which is also the name of its CSS colour variable.
    effect: &'static str,
    nodes: Vec<u64>,
    detail: String,
    evidence: String,
    row: usize,
}

/// The effect of a fault on its target nodes, which determines how it is drawn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FaultEffect {
    /// The process is not running.
    Down,
    /// The process is suspended.
    Paused,
    /// The process runs, but some or all of its messages are blocked.
    Partitioned,
    /// The process runs under any other fault, such as a slow disk.
    Degraded,
}

impl FaultEffect {
    /// Classifies a fault by keywords in its class name, so that most new classes need no change here.
    pub(super) fn of(kind: &str) -> Self {
        let has = |keywords: &[&str]| keywords.iter().any(|keyword| kind.contains(keyword));
        if has(&["rolling"]) {
            // Nodes restart one at a time, so none is down for the whole duration.
            Self::Degraded
        } else if has(&["crash", "kill", "power", "wipe", "restart"]) {
            Self::Down
        } else if has(&["pause", "stop", "freeze"]) {
            Self::Paused
        } else if has(&[
            "partition",
            "cut",
            "isolat",
            "one_way",
            "apart",
            "clog",
            "hold",
            "reset",
            "half_open",
        ]) {
            Self::Partitioned
        } else {
            Self::Degraded
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Down => "down",
            Self::Paused => "paused",
            Self::Partitioned => "partitioned",
            Self::Degraded => "degraded",
        }
    }
}

/// Returns the faults as bands, packed into as few rows as their overlaps allow.
pub(super) fn bands(history: &SortedHistory<'_>) -> Vec<FaultBand> {
    let mut busy_until = Vec::new();
    history.faults.iter().take(FAULTS_MAX).map(|fault| band(fault, row(&mut busy_until, fault))).collect()
}

fn row(busy_until: &mut Vec<u64>, fault: &Fault) -> usize {
    let until = fault.until_ns.unwrap_or(fault.at_ns);
    let free = busy_until.iter().position(|busy| *busy < fault.at_ns);
    match free {
        Some(row) => busy_until[row] = until,
        None if busy_until.len() < ROWS_MAX => busy_until.push(until),
        None => return ROWS_MAX - 1,
    }
    free.unwrap_or(busy_until.len() - 1)
}

fn band(fault: &Fault, row: usize) -> FaultBand {
    FaultBand {
        at: ms(fault.at_ns),
        until: fault.until_ns.map(ms),
        kind: fault.kind.clone(),
        effect: FaultEffect::of(&fault.kind).name(),
        nodes: fault.nodes.clone(),
        detail: truncate(&fault.detail, DETAIL_CHARS_MAX),
        evidence: truncate(&fault.evidence, DETAIL_CHARS_MAX),
        row,
    }
}
