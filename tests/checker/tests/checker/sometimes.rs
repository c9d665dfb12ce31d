//! The situations that a soak test must hit.

use std::collections::BTreeMap;

use flotilla_checker::sometimes::{ALL, missing};

#[test]
fn unmet_assertions_are_listed() {
    let mut counts: BTreeMap<_, _> = ALL.iter().map(|assertion| (assertion.name.to_owned(), 1)).collect();
    assert_eq!(missing(&counts), []);
    counts.insert("moves".to_owned(), 0);
    assert_eq!(missing(&counts).iter().map(|assertion| assertion.name).collect::<Vec<_>>(), ["moves"]);
}
