//! The etcd API under faults. The checks of the seeds are in `flotilla_checker::etcd` and `src/etcd.rs`.

mod elections;
mod leases;

use crate::{assert_seeds_reach, run_seed};

const SMALL: &str = "--etcd true --clients 1 --txn-clients 0 --watchers 0";

#[test]
fn one_history_explains_all_replies_under_crashes_and_moves() {
    let faults = "--classes crash,network --with crash,network --faults-ms 8000 --partial-failure false";
    let names = [
        "moves",
        "etcd_writes",
        "etcd_unknown_writes",
        "etcd_old_ranges",
        "etcd_lease_ends",
        "etcd_locks",
        "etcd_progress",
        "etcd_watches_compacted",
        "etcd_keyspaces_deleted",
    ];
    assert_seeds_reach(4..=5, &format!("{SMALL} {faults} --admins 1 --shards 2 --migrates false"), &names);
}

#[test]
fn promoted_standby_has_a_recent_state_at_a_new_revision() {
    let flags = format!("{SMALL} --admins 0 --no-faults --faults-ms 3000 --continuous promote");
    assert_seeds_reach(1..=1, &flags, &["etcd_restores"]);
}

#[test]
fn history_and_watchers_go_on_after_a_cutover() {
    let flags = format!("{SMALL} --admins 0 --no-faults --faults-ms 3000 --continuous cutover");
    assert_seeds_reach(1..=1, &flags, &["cutovers", "etcd_writes"]);
}

#[test]
fn recovery_issues_no_revision_twice() {
    let flags = format!("{SMALL} --loses-quorum --no-faults --admins 0 --migrates false --faults-ms 1000");
    assert_seeds_reach(1..=2, &flags, &["etcd_recoveries_with_loss"]);
}

mod full {
    use super::*;

    #[test]
    fn restore_is_safe_only_because_it_raises_the_revision() {
        let flags =
            format!("{SMALL} --no-faults --admins 0 --migrates true --restores true --faults-ms 1000");
        assert_seeds_reach(1..=1, &flags, &["etcd_restores"]);
        let summary = run_seed(&format!("--seed 1 {flags} --mutant revision-not-raised"));
        assert!(summary.violations.iter().any(|(checker, _)| checker == "etcd"), "{summary:?}");
    }
}
