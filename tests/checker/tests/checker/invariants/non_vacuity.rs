//! Tests of `invariants::non_vacuity`.

use flotilla_checker::generate;
use flotilla_checker::history::{Fault, Violation};
use flotilla_checker::invariants::non_vacuity::{MinimumActivity, check};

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
    assert!(messages(check(&history, &[fault("")], minimum)).contains("no evidence that fault partition"));
    assert!(messages(check(&history, &[], minimum)).contains("only 0 faults"));
    assert!(
        messages(check(&history[..50], &[fault("x")], minimum))
            .contains("were acknowledged; the minimum is 100")
    );
}
