//! The models, explored exhaustively (layer L0; wiki/Model.md): one test per schedule, which must hold, and one per
//! mutation, which must be caught by the property named.
//!
//! * [`schedules`], [`long`], [`redundant_guards`], [`mutations`]: the move protocol.
//! * [`migration`]: the record of a cloud migration.

mod long;
mod migration;
mod mutations;
mod redundant_guards;
mod schedules;

use std::collections::BTreeSet;

use flotilla_model::schedule::{append, delete};
use flotilla_model::{MoveModel, MoveMutation, Schedule};
use stateright::{Checker, HasDiscoveries, Model};

/// Explores everything within the schedule's bounds: no property is broken, and the fewest states expected
/// were seen (a schedule that shrinks by accident proves nothing).
fn assert_holds(schedule: Schedule, states_min: usize) {
    assert_holds_with(None, schedule, states_min);
}

/// The same, perhaps with a redundant guard removed.
fn assert_holds_with(mutation: Option<MoveMutation>, schedule: Schedule, states_min: usize) {
    let checker = MoveModel { schedule, mutation }.checker().threads(2).spawn_bfs().join();
    println!("{} states, at most {} deep", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
    assert!(checker.unique_state_count() >= states_min, "only {} states", checker.unique_state_count());
}

/// Explores with one guard taken out until the property named is seen broken.
fn assert_violates(mutation: MoveMutation, property: &'static str, schedule: Schedule) {
    let finish_condition = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let checker = MoveModel { schedule, mutation: Some(mutation) }
        .checker()
        .finish_when(finish_condition)
        .spawn_bfs()
        .join();
    let path =
        checker.discovery(property).unwrap_or_else(|| panic!("{mutation:?} did not break \"{property}\""));
    println!("{mutation:?} breaks \"{property}\" ({} states)", checker.unique_state_count());
    path.into_actions().iter().for_each(|step| println!("  {step:?}"));
}

/// One write of each of two clients. Long chains of owners use it, to keep their explorations short.
fn with_two_writes(schedule: Schedule) -> Schedule {
    schedule.with_client(&[append(0)]).with_client(&[delete(1)])
}

/// Two writes of one client and one of another, to both keys.
fn with_three_writes(schedule: Schedule) -> Schedule {
    schedule.with_client(&[append(0), delete(1)]).with_client(&[append(0)])
}

/// Two writes of each client.
fn with_four_writes(schedule: Schedule) -> Schedule {
    schedule.with_client(&[append(0), delete(1)]).with_client(&[append(0), append(1)])
}
