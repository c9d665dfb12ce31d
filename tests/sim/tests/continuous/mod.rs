//! Short runs with a continuous backup and a second cluster. The checks are in `src/continuous`.

mod buckets;
mod damage;
mod following;
mod handover;
mod promotion;
pub mod scripted;
mod unattended;
mod writers;

use crate::{assert_seeds_reach, run_seed};

const SMALL: &str = "--clients 2 --txn-clients 3 --watchers 0 --admins 1 --shards 4 --faults-ms 4000";

#[test]
fn restore_to_a_time_gives_the_state_of_that_time() {
    let flags = format!("--continuous restore --classes store --with store {SMALL}");
    assert_seeds_reach(1..=2, &flags, &["points_restored", "rows_restored_from_points"]);
}

#[test]
fn promoted_standby_equals_its_point() {
    let flags = format!("--continuous promote --classes crash --with crash {SMALL}");
    assert_seeds_reach(
        1..=2,
        &flags,
        &["promotions", "promotions_reported", "rows_restored_from_points", "target_faults"],
    );
}

#[test]
fn interrupted_cutover_loses_no_write_and_applies_retries_once() {
    let flags = format!("--continuous cutover --classes partition --with partition {SMALL}");
    let names =
        ["cutovers", "event_cutover_interrupted", "standbys_abandoned", "writes_retried_after_cutover"];
    assert_seeds_reach(1..=3, &flags, &names);
}

#[test]
fn clients_and_watchers_follow_a_cutover_under_crashes() {
    let flags = format!("--continuous cutover --classes crash --with crash {SMALL}");
    let flags = flags.replace("--watchers 0", "--watchers 4");
    assert_seeds_reach(1..=2, &flags, &["operations_followed", "watchers_followed", "successors_backed_up"]);
}

#[test]
fn delayed_cut_is_consistent_only_because_its_rounds_are_compared() {
    let flags = "--continuous restore --classes failpoints --with failpoints --clients 6 --txn-clients 0 \
                 --watchers 0 --admins 0 --shards 6 --faults-ms 4000";
    let is_detected = |seed: &u64| {
        let summary = run_seed(&format!("--seed {seed} {flags} --mutant cut-ignores-counters"));
        format!("{:?}", summary.violations).contains("which returned before it was called")
    };
    let seed = (1..=8).find(is_detected).expect("a seed detects the mutant");
    assert_seeds_reach(seed..=seed, flags, &["points_checked"]);
}

#[test]
fn cutover_keeps_every_change_of_the_users() {
    let flags = format!("--continuous cutover --users --no-faults {SMALL}");
    assert_seeds_reach(1..=1, &flags, &["cutovers", "users_restored"]);
}

#[test]
fn impostor_changes_nothing_and_its_takeover_destroys_nothing() {
    let flags = format!("--continuous impostor --classes crash,store --with crash,store {SMALL}");
    assert_seeds_reach(
        1..=2,
        &flags,
        &["impostors_refused", "impostor_faults", "prefixes_taken_over", "moves"],
    );
}

#[test]
fn impostor_is_detected_if_a_backup_knows_its_writer_only_by_id() {
    let flags = format!("--seed 1 --continuous impostor --no-faults {SMALL} --mutant writer-known-by-id");
    let violations = format!("{:?}", run_seed(&flags).violations);
    assert!(violations.contains("the impostor has written"), "{violations}");
}

#[test]
fn bucket_that_forbids_deletion_holds_a_continuous_backup() {
    let flags = format!("--continuous restore --forbids-deletion --classes crash --with crash {SMALL}");
    assert_seeds_reach(1..=1, &flags, &["points_restored", "store_deletions_denied"]);
}
