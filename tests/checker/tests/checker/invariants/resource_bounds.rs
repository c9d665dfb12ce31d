//! Tests of `invariants::resource_bounds`.

use flotilla_checker::invariants::resource_bounds::{ResourceBounds, ResourceLimit};

#[test]
fn sustained_excess_is_reported_but_brief_peak_is_not() {
    let limit = ResourceLimit { max: 100, grace_ns: 10 };
    let mut bounds = ResourceBounds::new([("storage_bytes".to_owned(), limit)]);
    let mut at = |at_ns, value| bounds.measure(at_ns, 1, "storage_bytes", value).is_some();
    assert!(!at(0, 50) && !at(5, 150) && !at(15, 150) && !at(16, 90) && !at(17, 150) && !at(27, 150));
    assert!(at(28, 150), "above for 11 ns");
    assert_eq!(bounds.measure(0, 1, "unknown", u64::MAX), None);
}
