//! Redundant guards: removing one of them violates no property within these bounds.

use flotilla_model::schedule::{S, T, U};
use flotilla_model::{MoveMutation, Schedule};

use super::{assert_holds_with, with_three_writes};

/// T sends DeleteShardsData only once it has installed a sealed last chunk.
#[test]
fn seal_check_in_delete_is_redundant() {
    let schedule = with_three_writes(Schedule::chain(&[S, T, S, T]));
    assert_holds_with(Some(MoveMutation::DeleteUnsealed), schedule, 71_000);
}

/// Waiting costs availability when a group is dead, nothing else.
#[test]
fn waiting_for_source_gc_is_safe_without_failures() {
    let schedule = with_three_writes(Schedule::chain(&[S, T, U, T]));
    assert_holds_with(Some(MoveMutation::NextMoveWaitsForGc), schedule, 165_000);
}

/// The cursor stands past whatever a chunk that was installed begins with, and counters only grow.
#[test]
fn phase_check_in_insert_is_redundant() {
    assert_holds_with(
        Some(MoveMutation::InsertIgnoresPhase),
        with_three_writes(Schedule::chain(&[S, T, S])),
        71_000,
    );
}
