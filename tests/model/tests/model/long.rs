//! Larger versions of [`super::schedules`], with more writes or more moves, and configurations that combine
//! the faults of [`super::txn`] or [`super::watch`]. Each takes up to a few minutes and about 500 MB of
//! memory.
//!
//! ```text
//! cargo test --workspace --test model long -- --ignored --nocapture --test-threads 1
//! ```

use flotilla_model::Schedule;
use flotilla_model::schedule::{S, T, U, append, delete, put_with_ttl};

use super::{assert_holds, with_four_writes, with_three_writes};

#[test]
#[ignore = "long: run by make test-long"]
fn three_group_cycle_with_four_writes_holds() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T, U, S])), 1_000_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn return_via_third_group_with_aborts_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, U, T, S]).with_aborts()), 2_200_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn two_round_trips_with_aborts_hold() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T, S, T, S]).with_aborts()), 1_900_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn move_repeated_after_abort_with_five_writes_holds() {
    let writes = [append(0), delete(1), append(1)];
    let schedule = Schedule::chain(&[S, T, S, T]).with_client(&writes).with_client(&[append(0), append(1)]);
    assert_holds(schedule.with_aborts(), 1_600_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn chained_move_to_third_group_holds() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T, U])), 273_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn three_alternating_moves_hold() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T, S, T])), 313_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn three_group_cycle_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, U, S])), 357_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn return_from_third_group_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, U, T])), 394_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn move_repeated_after_abort_holds() {
    assert_holds(with_four_writes(Schedule::chain(&[S, T, S, T]).with_aborts()), 497_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn aborted_move_to_third_group_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, U, T]).with_aborts()), 473_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn abort_two_configs_later_holds() {
    assert_holds(with_three_writes(Schedule::chain(&[S, T, T, S, U]).with_aborts()), 982_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn aborted_move_to_failing_third_group_holds() {
    let schedule = Schedule::chain(&[S, T, U, T]).with_aborts().fails_in_base_phase(U, 3);
    assert_holds(with_three_writes(schedule), 624_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn ttl_expiry_during_aborted_moves_holds() {
    let schedule = Schedule::chain(&[S, T, S, T]).with_time_advancing().with_aborts();
    assert_holds(
        schedule.with_client(&[put_with_ttl(0), append(1).issued_late()]).with_client(&[append(1)]),
        934_000,
    );
}

mod txn {
    use flotilla_model::txn::Op::{Append, Delete, Get};
    use flotilla_model::txn::{Read, TxnModel};

    use crate::configuration::assert_holds;
    use crate::txn::{A, B, C, create, requests};

    #[test]
    #[ignore = "long: run by make test-long"]
    fn retry_on_three_shards_holds() {
        let model = create(&[Append(A), Append(B), Append(C)]);
        assert_holds(
            TxnModel { has_retry: true, late_prepares: 1, ordered_attempts: vec![1], ..model },
            45_000,
        );
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn two_transactions_and_a_write_during_freeze_hold() {
        let model = requests(&[&[Append(A), Append(B)], &[Get(A), Append(B), Append(C)], &[Append(A)]]);
        assert_holds(TxnModel { freezes: true, ..model }, 62_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn read_of_two_transactions_during_expiry_and_moves_holds() {
        let model = TxnModel {
            expiring: vec![A],
            expiring_shard: Some(0),
            moving_shard: 0,
            moves: 2,
            read: Some(Read::Txn([A, B])),
            ..requests(&[&[Append(A), Append(B)], &[Get(A), Delete(B)]])
        };
        assert_holds(model, 1_080_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn retry_while_primary_changes_groups_holds() {
        let model = TxnModel {
            groups: Some([0, 1, 1]),
            moving_shard: 2,
            target_group: Some(0),
            moves: 2,
            has_retry: true,
            late_prepares: 1,
            ordered_attempts: vec![0, 1],
            has_lock_queues: true,
            ..create(&[Append(A), Append(B), Append(C)])
        };
        assert_holds(model, 276_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn parallel_and_ordered_attempt_in_lock_queues_hold() {
        let model = TxnModel {
            groups: Some([2, 1, 0]),
            ordered_attempts: vec![1],
            has_lock_queues: true,
            ..requests(&[&[Append(A), Append(B), Append(C)], &[Append(A), Append(B)]])
        };
        assert_holds(model, 15_000);
    }
}

mod watch {
    use flotilla_model::watch::Command::{Delete, Finish, Prepare, Put, PutWithTtl};
    use flotilla_model::watch::WatchModel;

    use crate::configuration::assert_holds;
    use crate::watch::commands;

    #[test]
    #[ignore = "long: run by make test-long"]
    fn move_from_lagging_replica_with_retention_and_expiry_holds() {
        let model = commands(&[PutWithTtl(0), Put(1), Delete(1)]);
        assert_holds(
            WatchModel { moves: 1, has_lagging_replica: true, trims: true, feed_ends: 1, ..model },
            820_000,
        );
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn list_during_transaction_and_move_holds() {
        let model = commands(&[PutWithTtl(0), Prepare(0), Put(1), Finish]);
        assert_holds(WatchModel { lists: true, moves: 1, trims: true, feed_ends: 1, ..model }, 410_000);
    }
}
