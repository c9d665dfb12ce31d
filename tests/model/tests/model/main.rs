//! The model checking tests (see `wiki/Testing.md`).

mod migration;
mod moves;
mod search;

use flotilla_model::search::{Model, check};

/// Explores the whole state space and asserts that all properties hold. `states_min` guards against a change
/// that accidentally shrinks the state space and makes the test vacuous.
fn assert_holds(model: impl Model, states_min: usize) {
    let states = check(&model).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{states} states");
    assert!(states >= states_min, "only {states} states");
}
