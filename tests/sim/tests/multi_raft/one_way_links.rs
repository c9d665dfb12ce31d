//! A leader that reaches no quorum resets no election timers, even where its messages still arrive.

use flotilla_raft_store::RaftTimings;
use flotilla_raft_store::test_machine::{PUT, command};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, MS, SECOND, wait_until};

/// Leaves node 1 only its link to node 2, and sends an entry over it that is never acknowledged.
async fn write_over_one_way_link(cluster: &Cluster) {
    sleep(100 * MS).await;
    cluster.isolate(1);
    cluster.net.heal(1, 2);
    let write = Box::pin(cluster.replica(1).propose(command(PUT, "key", "new")));
    assert!(timeout(100 * MS, write).await.is_err());
    assert!(cluster.replica(2).last_log_id() > cluster.replica(3).last_log_id());
}

#[tokio::test(start_paused = true)]
async fn retried_append_does_not_keep_the_only_complete_follower_from_campaigning() {
    // The network decides at random whether a retry can reconnect. Earlier writes vary these decisions.
    for writes in 0..8 {
        // An append is retried more often than the election timer expires.
        let timings = RaftTimings {
            election_ms_min: 2400,
            election_ms_max: 2500,
            append_ms_max: 200,
            ..RaftTimings::default()
        };
        let cluster = Cluster::start_with(1, timings).await;
        for _ in 0..writes {
            cluster.write_all("old").await;
        }
        write_over_one_way_link(&cluster).await;
        wait_until("node 2 leads", 9 * SECOND, || cluster.replica(2).is_leader()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_is_silent_until_a_quorum_answers_and_then_resumes_its_term() {
    let cluster = Cluster::start(1).await;
    let terms = cluster.terms();
    cluster.isolate(3);
    write_over_one_way_link(&cluster).await;
    sleep(2 * SECOND).await;
    for _ in 0..100 {
        assert!(cluster.replica(2).is_leader_silent());
        sleep(100 * MS).await;
    }
    // Node 2 can now answer, but still cannot campaign.
    cluster.net.allow_replies(2, 1);
    wait_until("node 2 applies the entry", 5 * SECOND, || cluster.replica(2).machine().applied() == 2).await;
    assert_eq!(cluster.terms(), terms);
}
