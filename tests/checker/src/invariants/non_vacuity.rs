//! The `non-vacuity` invariant: a run passes only if it had traffic and every recorded fault took effect.
//!
//! Whether the faults hit interesting code paths is checked across many runs, by [`crate::sometimes`].

use crate::history::{Fault, OpOutcome, Operation, Violation};

/// The activity that a run needs in order to be meaningful.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MinimumActivity {
    /// The minimum number of acknowledged operations.
    pub acknowledged: usize,
    /// The minimum number of injected faults.
    pub faults: usize,
}

/// Returns the operations that returned before `at_ns`. Use it to exclude operations after healing: clients
/// then retry until they succeed, which says nothing about the period with faults.
pub fn returned_before(history: &[Operation], at_ns: u64) -> Vec<Operation> {
    history
        .iter()
        .filter(|op| op.returned_ns.is_some_and(|returned_ns| returned_ns < at_ns))
        .cloned()
        .collect()
}

/// Returns a violation for each unmet minimum and for each fault without evidence.
pub fn check(history: &[Operation], faults: &[Fault], minimum: MinimumActivity) -> Vec<Violation> {
    let acknowledged = history.iter().filter(|op| matches!(op.outcome, OpOutcome::Ok(_))).count();
    let mut violations = Vec::new();
    let mut add = |at_ns, message| {
        violations.push(Violation { at_ns, check: "non-vacuity".to_owned(), message, key: None })
    };
    if acknowledged < minimum.acknowledged {
        let least = minimum.acknowledged;
        let all = history.len();
        add(0, format!("only {acknowledged} of {all} operations were acknowledged; the minimum is {least}"));
    }
    if faults.len() < minimum.faults {
        add(0, format!("only {} faults were injected; the minimum is {}", faults.len(), minimum.faults));
    }
    for fault in faults.iter().filter(|fault| fault.evidence.is_empty()) {
        add(
            fault.at_ns,
            format!("no evidence that fault {} on nodes {:?} took effect", fault.kind, fault.nodes),
        );
    }
    violations
}
