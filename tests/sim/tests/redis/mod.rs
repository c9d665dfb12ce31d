//! Redis clients against the nodes' own connections, pipelines, transactions and scripts.

use flotilla_sim::runner::SeedSummary;

mod blocking;
mod failover;
mod forwarding;
mod health;
mod keep_alive;
pub mod keyspace;
mod listing;
mod own_pause;
mod pubsub;

const CLIENTS: &str =
    "--redis --shards 6 --txn-clients 8 --clients 3 --restores false --partial-failure false";
const FAULTS: &str = "--with crash,partition,failpoints --admins 1";

fn run_seed(seed: u64, flags: &str) -> SeedSummary {
    crate::run_seed(&format!("--seed {seed} {CLIENTS} --migrates false --faults-ms 4000 {flags}"))
}

#[test]
fn redis_clients_keep_program_order_under_faults_and_moves() {
    let names = [
        "txns_pipelined",
        "txns_scanned",
        "redis_keys_pipelined",
        "redis_lists_multi",
        "redis_lists_eval",
        "redis_bank_watch",
        "redis_bank_listing",
        "redis_lost_replies",
        "redis_equal_deadlines",
        "redis_queues_list_pops",
        "redis_queues_sortedset_pops",
        "redis_queues_movedlist_pops",
        "redis_queues_stream_pops",
        "redis_queues_stream_acks",
        "redis_queues_timeouts",
        "redis_queues_wake_ups",
        "redis_queues_scratch_writes",
        "redis_failover_brpop",
        "redis_failover_multi",
        "fault_failover",
        "pages_kept",
        "moves",
        "crashes",
    ];
    crate::assert_seeds_reach(1..=3, &format!("{CLIENTS} {FAULTS} --faults-ms 8000"), &names);
}

#[test]
fn equal_seeds_give_equal_traces_with_scripts() {
    let first = run_seed(1, FAULTS);
    assert!(first.counts.keys().any(|name| name.ends_with("_eval")), "no script ran");
    assert_eq!(first.hash, run_seed(1, FAULTS).hash);
}

#[test]
fn forwarded_write_that_applies_twice_is_detected() {
    let flags = "--redis --no-faults --migrates false --clients 1 --txn-clients 0 --admins 0 --faults-ms 500";
    let is_detected = |seed| {
        let summary =
            crate::run_seed(&format!("--seed {seed} {flags} --failovers 10 --mutant forward-without-id"));
        format!("{:?}", summary.violations).contains("an increment was doubled")
    };
    assert!((1..=8).any(is_detected), "no seed detected the mutant");
}

#[test]
fn queues_survive_a_restore_and_a_cutover() {
    let small = "--redis --no-faults --clients 1 --txn-clients 0 --admins 0 --shards 4 --faults-ms 2000";
    for backup in ["--migrates true --restores true", "--continuous cutover"] {
        crate::assert_seeds_reach(1..=1, &format!("{small} {backup}"), &["pages_restored"]);
    }
}

mod full {
    use super::*;

    #[test]
    fn reordered_pipeline_is_detected() {
        let is_detected = |seed| {
            let summary = run_seed(seed, "--no-faults --admins 0 --mutant pipeline-reorders");
            format!("{:?}", summary.violations).contains("(program order)")
        };
        assert!((1..=8).any(is_detected), "no seed detected the mutant");
    }

    #[test]
    fn partly_expired_deadline_is_detected() {
        let is_detected = |seed| {
            let summary = run_seed(seed, "--no-faults --admins 0 --mutant txn-ignores-deadlines");
            format!("{:?}", summary.violations).contains("expire in sets")
        };
        assert!((1..=8).any(is_detected), "no seed detected the mutant");
    }
}
