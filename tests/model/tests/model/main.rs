//! The model checking tests (see `wiki/Testing.md`). Each schedule must satisfy all properties, and
//! each mutation must violate the property that its test names.
//!
//! - [`schedules`], [`full`], [`long`], [`mutations`]: the shard move protocol.
//! - [`migration`]: the cloud migration job.
//! - [`txn`], [`watch`]: transactions and watch. Their larger configurations are in [`long`] too.

mod configuration;
mod full;
mod long;
mod migration;
mod mutations;
mod schedules;
mod txn;
mod watch;

use std::collections::BTreeSet;

use flotilla_model::schedule::{append, delete};
use flotilla_model::{MoveModel, MoveMutation, Schedule};
use stateright::{Checker, HasDiscoveries, Model};

/// Explores the whole state space and asserts that all properties hold. `states_min` guards against a change
/// that accidentally shrinks the state space and makes the test vacuous.
fn assert_holds(schedule: Schedule, states_min: usize) {
    assert_holds_with(None, schedule, states_min);
}

/// Like [`assert_holds`], but optionally removes a redundant guard.
fn assert_holds_with(mutation: Option<MoveMutation>, schedule: Schedule, states_min: usize) {
    let checker = MoveModel { schedule, mutation }.checker().threads(2).spawn_bfs().join();
    println!("{} states, maximum depth {}", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
    assert!(checker.unique_state_count() >= states_min, "only {} states", checker.unique_state_count());
}

/// Asserts that `mutation` violates `property`, and prints the counterexample.
fn assert_violates(mutation: MoveMutation, property: &'static str, schedule: Schedule) {
    let finish_condition = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let checker = MoveModel { schedule, mutation: Some(mutation) }
        .checker()
        .finish_when(finish_condition)
        .spawn_bfs()
        .join();
    let path =
        checker.discovery(property).unwrap_or_else(|| panic!("{mutation:?} did not violate \"{property}\""));
    println!("{mutation:?} violates \"{property}\" ({} states)", checker.unique_state_count());
    path.into_actions().iter().for_each(|step| println!("  {step:?}"));
}

/// Adds two clients with one write each, which keeps the state space small for schedules in which a shard
/// changes its owner group many times.
fn with_two_writes(schedule: Schedule) -> Schedule {
    schedule.with_client(&[append(0)]).with_client(&[delete(1)])
}

/// Adds a client with two writes and a client with one, covering both keys.
fn with_three_writes(schedule: Schedule) -> Schedule {
    schedule.with_client(&[append(0), delete(1)]).with_client(&[append(0)])
}

/// Adds two clients with two writes each.
fn with_four_writes(schedule: Schedule) -> Schedule {
    schedule.with_client(&[append(0), delete(1)]).with_client(&[append(0), append(1)])
}
