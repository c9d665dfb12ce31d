//! A search that decides too few keys proves nothing.

use flotilla_checker::generate::{self, HistoryShape};
use flotilla_checker::{CheckLimits, check_enough_decided, check_history_with_limits};

#[test]
fn mostly_undecided_search_is_reported() {
    let history = generate::history(
        1,
        &HistoryShape { operations: 3_000, operations_per_key: 20, ..HistoryShape::default() },
    );
    let undecided =
        |limits: &CheckLimits| check_enough_decided(&check_history_with_limits(&history, limits).per_checker);
    assert_eq!(undecided(&CheckLimits::default()), []);
    let found = undecided(&CheckLimits { search_ops_max: 0, ..CheckLimits::default() });
    assert_eq!(found.len(), 2, "one per search checker: {found:?}");
    assert!(found.iter().all(
        |violation| violation.check == "non-vacuity" && violation.message.contains("too many to search")
    ));
}
