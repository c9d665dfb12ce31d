//! The larger schedules of the move protocol, which `make test` leaves out.

use flotilla_model::Schedule;
use flotilla_model::schedule::{S, T, U, append, delete, put_with_ttl};

use super::{assert_holds, with_four_writes, with_three_writes, with_two_writes};

mod redundant_guards;

#[test]
fn two_round_trips_hold() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, S, T, S])), 207_000);
}

#[test]
fn three_alternating_moves_hold() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, S, T])), 71_000);
}

#[test]
fn three_group_cycle_holds() {
    assert_holds(with_two_writes(Schedule::chain(&[S, T, U, S])), 77_000);
}

#[test]
fn return_from_third_group_holds() {
    assert_holds(with_two_writes(Schedule::chain(&[S, T, U, T])), 84_000);
}

#[test]
fn two_shard_swap_and_return_with_dead_group_holds() {
    let schedule = Schedule::chains(&[&[S, T, S], &[T, S, T]]).with_extra_dead_group();
    assert_holds(
        schedule.with_client(&[append(0), delete(1).at_shard(1)]).with_client(&[append(0)]),
        291_000,
    );
}

#[test]
fn chained_move_with_dead_first_source_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, U]).fails_after_install(S, 2)), 97_000);
}

#[test]
fn move_repeated_after_abort_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, S, T]).with_aborts()), 110_000);
}

#[test]
fn aborted_move_to_third_group_holds() {
    assert_holds(with_two_writes(Schedule::chain(&[S, T, U, T]).with_aborts()), 100_000);
}

#[test]
fn abort_two_configs_later_holds() {
    assert_holds(with_two_writes(Schedule::chain(&[S, T, T, S, U]).with_aborts()), 210_000);
}

#[test]
fn aborted_move_to_failing_group_holds() {
    let schedule = Schedule::chain(&[S, T, S]).with_aborts().fails_in_base_phase(T, 2);
    assert_holds(with_four_writes(schedule), 110_000);
}

#[test]
fn aborted_move_to_failing_third_group_holds() {
    let schedule = Schedule::chain(&[S, T, U, T]).with_aborts().fails_in_base_phase(U, 3);
    assert_holds(with_two_writes(schedule), 137_000);
}

#[test]
fn ttl_expiry_during_aborted_moves_holds() {
    let schedule = Schedule::chain(&[S, T, S, T]).with_time_advancing().with_aborts();
    assert_holds(schedule.with_client(&[put_with_ttl(0)]).with_client(&[append(1).issued_late()]), 178_000);
}
