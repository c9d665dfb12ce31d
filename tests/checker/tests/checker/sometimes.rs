//! The situations that a soak test must hit.

use std::collections::BTreeMap;

use flotilla_checker::history::RunEnd;
use flotilla_checker::sometimes::{ALL, missing, sum};

#[test]
fn unmet_assertions_are_listed() {
    let counted = |name: &str, count| RunEnd {
        counts: BTreeMap::from([(name.to_owned(), count)]),
        ..RunEnd::default()
    };
    let mut ends: Vec<RunEnd> = ALL.iter().map(|assertion| counted(assertion.name, 1)).collect();
    assert_eq!(missing(&sum(&ends)), []);
    ends.retain(|end| !end.counts.contains_key("moves"));
    ends.push(counted("moves", 0));
    assert_eq!(missing(&sum(&ends)).iter().map(|assertion| assertion.name).collect::<Vec<_>>(), ["moves"]);
}
