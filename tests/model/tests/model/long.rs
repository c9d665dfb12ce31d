//! Schedules of [`super::schedules`] with more writes, and longer chains of owners. Each takes up to a few minutes
//! and half a gigabyte:
//!
//!     cargo test -p flotilla-model long -- --ignored --nocapture --test-threads 1

use flotilla_model::Schedule;
use flotilla_model::schedule::{S, T, U, append, delete, put_with_ttl};

use super::{busy_clients, holds, two_clients};

#[test]
#[ignore = "long: run by make test-long"]
fn round_and_home_busy() {
    holds(busy_clients(Schedule::chain(&[S, T, U, S])), 1_000_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn there_and_back_by_a_third_with_cancellations() {
    holds(two_clients(Schedule::chain(&[S, T, U, T, S]).cancelling()), 2_200_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn there_and_back_twice_with_cancellations() {
    holds(busy_clients(Schedule::chain(&[S, T, S, T, S]).cancelling()), 1_900_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn taken_back_and_given_again_with_many_writes() {
    let writes = [append(0), delete(1), append(1)];
    let schedule = Schedule::chain(&[S, T, S, T]).client(&writes).client(&[append(0), append(1)]);
    holds(schedule.cancelling(), 1_600_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn on_to_a_third() {
    holds(busy_clients(Schedule::chain(&[S, T, U])), 273_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn there_and_back_and_there() {
    holds(busy_clients(Schedule::chain(&[S, T, S, T])), 313_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn round_and_home() {
    holds(two_clients(Schedule::chain(&[S, T, U, S])), 357_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn on_and_back_again() {
    holds(two_clients(Schedule::chain(&[S, T, U, T])), 394_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn taken_back_and_given_again() {
    holds(busy_clients(Schedule::chain(&[S, T, S, T]).cancelling()), 497_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn taken_back_from_the_third() {
    holds(two_clients(Schedule::chain(&[S, T, U, T]).cancelling()), 473_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn taken_back_late() {
    holds(two_clients(Schedule::chain(&[S, T, T, S, U]).cancelling()), 982_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn taken_back_from_the_third_that_dies() {
    let schedule = Schedule::chain(&[S, T, U, T]).cancelling().dies_in_the_base_copy(U, 3);
    holds(two_clients(schedule), 624_000);
}

#[test]
#[ignore = "long: run by make test-long"]
fn time_passes_while_moves_are_taken_back() {
    let schedule = Schedule::chain(&[S, T, S, T]).ticking().cancelling();
    holds(schedule.client(&[put_with_ttl(0), append(1).late()]).client(&[append(1)]), 934_000);
}
