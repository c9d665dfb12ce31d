//! The search itself, on a counter.

use flotilla_model::search::{FINITE, Model, Property, check};

/// Counts from 0 to `last` in steps of 0 or 1, and then stops or starts again.
struct Counter {
    last: u8,
    wraps: bool,
}

impl Model for Counter {
    type State = u8;
    type Step = u8;

    fn initial_state(&self) -> u8 {
        0
    }

    fn steps(&self, _: &u8) -> Vec<u8> {
        vec![0, 1]
    }

    fn next_state(&self, count: &u8, step: &u8) -> Option<u8> {
        if count + step <= self.last { Some(count + step) } else { self.wraps.then_some(0) }
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("below 3", |_, count| *count < 3),
            Property::sometimes("reaches 2", |_, count| *count == 2),
        ]
    }
}

#[test]
fn search_reports_violations_unreached_states_and_cycles() {
    let search = |last, wraps| check(&Counter { last, wraps }).map_err(|it| (it.property, it.steps.len()));
    assert_eq!(search(2, false), Ok(3));
    assert_eq!(search(3, false), Err(("below 3", 3)));
    assert_eq!(search(1, false), Err(("reaches 2", 0)));
    assert_eq!(search(2, true), Err((FINITE, 3)));
}
