//! Mutation tests of the move protocol. Each removes one guard and expects a specific property to fail.

use flotilla_model::properties::*;
use flotilla_model::schedule::{S, T, U, append, append_if_absent, delete, put_with_ttl};
use flotilla_model::{MoveMutation, Schedule};

use super::{assert_violates, with_three_writes};

fn three_alternating_moves() -> Schedule {
    with_three_writes(Schedule::chain(&[S, T, S, T]))
}

fn single_move() -> Schedule {
    with_three_writes(Schedule::chain(&[S, T]))
}

#[test]
fn insert_without_config_check_loses_writes() {
    assert_violates(MoveMutation::InsertIgnoresConfig, NO_LOST_WRITES, three_alternating_moves());
}

#[test]
fn insert_without_cursor_check_loses_writes() {
    assert_violates(MoveMutation::InsertIgnoresCursor, NO_LOST_WRITES, single_move());
}

#[test]
fn get_without_config_check_loses_writes() {
    assert_violates(MoveMutation::GetIgnoresConfig, NO_LOST_WRITES, three_alternating_moves());
}

#[test]
fn seal_without_config_check_seals_early() {
    assert_violates(MoveMutation::SealIgnoresConfig, SEALED_ONLY_IN_DELTA_PHASE, three_alternating_moves());
}

#[test]
fn seal_in_base_phase_is_detected() {
    assert_violates(MoveMutation::SealInBasePhase, SEALED_ONLY_IN_DELTA_PHASE, single_move());
}

#[test]
fn delete_without_config_check_drops_source_early() {
    assert_violates(
        MoveMutation::DeleteIgnoresConfig,
        SOURCE_KEPT_UNTIL_INSTALLED,
        three_alternating_moves(),
    );
}

#[test]
fn ack_without_config_check_never_settles() {
    assert_violates(MoveMutation::AckIgnoresConfig, EVENTUALLY_SETTLED, three_alternating_moves());
}

#[test]
fn accepting_writes_after_seal_loses_them() {
    assert_violates(MoveMutation::WritesAfterSeal, NO_LOST_WRITES, single_move());
}

#[test]
fn non_idempotent_seal_never_settles() {
    assert_violates(MoveMutation::SealNotIdempotent, EVENTUALLY_SETTLED, single_move());
}

#[test]
fn not_copying_sessions_duplicates_writes() {
    assert_violates(MoveMutation::SessionsNotCopied, NO_DUPLICATE_WRITES, single_move());
}

#[test]
fn not_copying_counter_regresses_versions() {
    assert_violates(MoveMutation::CounterNotCopied, MONOTONIC_VERSIONS, single_move());
}

#[test]
fn not_copying_time_resurrects_rows() {
    let schedule = Schedule::chain(&[S, T]).with_time_advancing();
    assert_violates(
        MoveMutation::TimeNotCopied,
        NO_RESURRECTED_ROWS,
        schedule.with_client(&[put_with_ttl(0)]),
    );
}

#[test]
fn not_copying_session_floor_duplicates_writes() {
    let schedule = Schedule::chain(&[S, T]).with_client(&[append(0)]).with_client(&[append(1).issued_late()]);
    assert_violates(MoveMutation::FloorNotCopied, NO_DUPLICATE_WRITES, schedule);
}

#[test]
fn using_expired_sessions_duplicates_writes() {
    let schedule =
        Schedule::chain(&[S, T]).with_client(&[append(0), append(0)]).with_client(&[append(1).issued_late()]);
    assert_violates(MoveMutation::ExpiredSessionsUsed, NO_DUPLICATE_WRITES, schedule);
}

#[test]
fn omitting_tombstones_resurrects_rows() {
    assert_violates(MoveMutation::NoTombstones, NO_RESURRECTED_ROWS, single_move());
}

#[test]
fn starting_change_log_late_loses_writes() {
    assert_violates(MoveMutation::ChangeLogStartsLate, NO_LOST_WRITES, single_move());
}

#[test]
fn keeping_first_change_log_entry_loses_writes() {
    assert_violates(MoveMutation::ChangeLogKeepsFirstEntry, NO_LOST_WRITES, single_move());
}

#[test]
fn cursor_skipping_changes_loses_writes() {
    assert_violates(MoveMutation::CursorSkipsChanges, NO_LOST_WRITES, single_move());
}

#[test]
fn splitting_write_across_chunks_duplicates_writes() {
    assert_violates(MoveMutation::WriteSplitAcrossChunks, NO_DUPLICATE_WRITES, single_move());
}

fn move_with_failing_compare() -> Schedule {
    Schedule::chain(&[S, T]).with_client(&[append_if_absent(0)]).with_client(&[append(1), delete(0)])
}

#[test]
fn not_logging_failed_compare_duplicates_writes() {
    assert_violates(MoveMutation::FailedCompareNotLogged, NO_DUPLICATE_WRITES, move_with_failing_compare());
}

#[test]
fn numbering_changes_by_write_counter_duplicates_writes() {
    assert_violates(
        MoveMutation::ChangeLogUsesWriteCounter,
        NO_DUPLICATE_WRITES,
        move_with_failing_compare(),
    );
}

fn abortable_moves(owners: &[u8]) -> Schedule {
    with_three_writes(Schedule::chain(owners).with_aborts())
}

#[test]
fn abort_after_seal_gives_two_owners() {
    assert_violates(MoveMutation::AbortSealed, SINGLE_OWNER, abortable_moves(&[S, T, S]));
}

#[test]
fn drop_without_config_check_never_settles() {
    assert_violates(MoveMutation::DropIgnoresConfig, EVENTUALLY_SETTLED, abortable_moves(&[S, T, S, T]));
}

#[test]
fn keeping_dropped_copy_resurrects_rows() {
    assert_violates(MoveMutation::DropKeepsRows, NO_RESURRECTED_ROWS, abortable_moves(&[S, T, S, T]));
}

#[test]
fn handing_off_dropped_shard_gives_two_owners() {
    assert_violates(MoveMutation::DroppedShardHandedOff, SINGLE_OWNER, abortable_moves(&[S, T, S]));
}

#[test]
fn last_chunk_before_seal_gives_two_owners() {
    assert_violates(MoveMutation::LastChunkBeforeSeal, SINGLE_OWNER, single_move());
}

#[test]
fn non_idempotent_delete_never_settles() {
    assert_violates(MoveMutation::DeleteNotIdempotent, EVENTUALLY_SETTLED, single_move());
}

#[test]
fn skipping_configs_never_settles() {
    assert_violates(MoveMutation::SkipConfigs, EVENTUALLY_SETTLED, three_alternating_moves());
}

#[test]
fn source_replying_with_new_config_gives_two_owners() {
    assert_violates(MoveMutation::SourceRepliesWithNewConfig, SINGLE_OWNER_PER_CONFIG, single_move());
}

#[test]
fn keeping_deleted_shard_resurrects_rows() {
    assert_violates(
        MoveMutation::OldRowsVisible,
        NO_RESURRECTED_ROWS,
        with_three_writes(Schedule::chain(&[S, T, S])),
    );
}

#[test]
fn waiting_for_dead_source_gc_never_settles() {
    let schedule = Schedule::chain(&[S, T, U]).fails_after_install(S, 2);
    assert_violates(MoveMutation::NextMoveWaitsForGc, EVENTUALLY_SETTLED, with_three_writes(schedule));
}

#[test]
fn dropping_pending_gc_at_next_config_never_settles() {
    assert_violates(
        MoveMutation::PendingGcEndsWithConfig,
        EVENTUALLY_SETTLED,
        with_three_writes(Schedule::chain(&[S, T, S])),
    );
}

#[test]
fn missing_next_owner_hint_breaks_redirects() {
    assert_violates(
        MoveMutation::NoNextOwnerHint,
        HINTS_REACH_OWNER,
        with_three_writes(Schedule::chain(&[S, T, U])),
    );
}
