//! I12: nothing passes vacuously. There was traffic, and every fault really fired.
//!
//! What it does not check: that a fault hit anything that mattered (the sometimes-assertions of a night do).

use crate::history::{Fault, OpOutcome, Operation, Violation};

/// What a run must have had to prove anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MinimumActivity {
    /// So many acknowledged operations.
    pub acknowledged: usize,
    /// So many faults.
    pub faults: usize,
}

/// The operations that were answered before a moment. Once all is healed, clients ask until they are answered: that proves nothing of the
/// time before.
pub fn returned_before(history: &[Operation], at_ns: u64) -> Vec<Operation> {
    history
        .iter()
        .filter(|op| op.returned_ns.is_some_and(|returned_ns| returned_ns < at_ns))
        .cloned()
        .collect()
}

/// What is missing.
pub fn check(history: &[Operation], faults: &[Fault], minimum: MinimumActivity) -> Vec<Violation> {
    let acknowledged = history.iter().filter(|op| matches!(op.outcome, OpOutcome::Ok(_))).count();
    let mut violations = Vec::new();
    let mut add = |at_ns, message| {
        violations.push(Violation { at_ns, check: "non-vacuity".to_owned(), message, key: None })
    };
    if acknowledged < minimum.acknowledged {
        let (least, all) = (minimum.acknowledged, history.len());
        add(0, format!("only {acknowledged} of {all} operations were acknowledged, the floor is {least}"));
    }
    if faults.len() < minimum.faults {
        add(0, format!("only {} faults were installed, the floor is {}", faults.len(), minimum.faults));
    }
    for fault in faults.iter().filter(|fault| fault.evidence.is_empty()) {
        add(
            fault.at_ns,
            format!("nothing shows that the fault {} on nodes {:?} fired", fault.kind, fault.nodes),
        );
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate;

    #[test]
    fn vacuous_run_is_detected() {
        let history = generate::history(1, &generate::HistoryShape::default());
        let fault = |evidence: &str| Fault {
            at_ns: 1,
            until_ns: None,
            kind: "partition".to_owned(),
            nodes: vec![2],
            detail: String::new(),
            evidence: evidence.to_owned(),
        };
        let minimum = MinimumActivity { acknowledged: 100, faults: 1 };
        assert_eq!(check(&history, &[fault("9 dropped")], minimum), []);
        let messages = |violations: Vec<Violation>| {
            violations.into_iter().map(|violation| violation.message).collect::<String>()
        };
        assert!(
            messages(check(&history, &[fault("")], minimum))
                .contains("nothing shows that the fault partition")
        );
        assert!(messages(check(&history, &[], minimum)).contains("only 0 faults"));
        assert!(
            messages(check(&history[..50], &[fault("x")], minimum))
                .contains("were acknowledged, the floor is 100")
        );
    }
}
