//! Schedules under which the move protocol must satisfy all properties.

use flotilla_model::Schedule;
use flotilla_model::schedule::{S, T, U, UNASSIGNED, append, append_if_absent, delete, put_with_ttl};

use super::{assert_holds, with_four_writes, with_three_writes};

#[test]
fn single_move_holds() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T])), 11_200);
}

#[test]
fn single_move_with_hot_key_holds() {
    let writes = [append(0), append(0), delete(0)];
    assert_holds(Schedule::chain(&[S, T]).with_client(&writes).with_client(&[append(0), append(0)]), 40_500);
}

#[test]
fn chained_move_to_third_group_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, U])), 62_000);
}

#[test]
fn round_trip_holds() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T, S])), 80_000);
}

#[test]
fn initially_unassigned_shard_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[UNASSIGNED, S, T, S])), 15_800);
}

#[test]
fn two_shard_swap_holds() {
    let schedule = Schedule::chains(&[&[S, T], &[T, S]]);
    assert_holds(
        schedule.with_client(&[append(0), delete(1).at_shard(1)]).with_client(&[append(0).at_shard(1)]),
        19_800,
    );
}

#[test]
fn failed_compare_during_move_holds() {
    let schedule = Schedule::chain(&[S, T, S]).with_client(&[append_if_absent(0), append(1)]);
    assert_holds(schedule.with_client(&[delete(0), append(0)]), 75_000);
}

#[test]
fn aborted_move_holds() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T, S]).with_aborts()), 101_000);
}

#[test]
fn aborted_move_to_dead_group_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, S]).with_aborts().with_dead_group(T)), 390);
}

#[test]
fn ttl_expiry_during_moves_holds() {
    let schedule = Schedule::chain(&[S, T, S]).with_time_advancing();
    assert_holds(
        schedule.with_client(&[put_with_ttl(0), append(1).issued_late()]).with_client(&[append(1)]),
        145_000,
    );
}
