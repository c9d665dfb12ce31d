//! Redundant guards: removing one of them violates no property within these bounds.

use flotilla_model::schedule::{S, T, U};
use flotilla_model::{MoveMutation, Schedule};

use crate::{assert_holds_with, with_three_writes};

/// The target sends `DeleteShardsData` only after installing the final chunk, which only a sealed source (one
/// that has stopped serving the shard) sends.
#[test]
fn seal_check_in_delete_is_redundant() {
    let schedule = with_three_writes(Schedule::chain(&[S, T, S, T]));
    assert_holds_with(Some(MoveMutation::DeleteUnsealed), schedule, 71_000);
}

/// Waiting for the source GC only harms liveness, and only if the source is dead.
#[test]
fn waiting_for_source_gc_is_safe_without_failures() {
    let schedule = with_three_writes(Schedule::chain(&[S, T, U, T]));
    assert_holds_with(Some(MoveMutation::NextMoveWaitsForGc), schedule, 165_000);
}

/// The cursor check already refuses chunks that were installed before. Reinstalling an empty final chunk is
/// harmless, because the counter, time and floor only increase.
#[test]
fn phase_check_in_insert_is_redundant() {
    assert_holds_with(
        Some(MoveMutation::InsertIgnoresPhase),
        with_three_writes(Schedule::chain(&[S, T, S])),
        71_000,
    );
}
