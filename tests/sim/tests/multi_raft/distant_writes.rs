//! Writes to a group whose members are 20 ms of round trip apart.

use flotilla_raft_store::test_machine::{PUT, command};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, MS, SECOND};

#[tokio::test(start_paused = true)]
async fn overlapping_writes_to_a_distant_quorum_take_one_round_trip_each() {
    let cluster = Cluster::start(1).await;
    for follower in [2, 3] {
        cluster.net.degrade(1, follower, 9 * MS, 0);
        cluster.net.degrade(follower, 1, 9 * MS, 0);
    }
    // The group stays awake until its leader has forgotten the shorter round trips.
    for _ in 0..12 {
        sleep(SECOND).await;
        cluster.write_all("new").await;
    }
    let leader = cluster.replica(1);
    let write = |delay_ms: u32| async move {
        sleep(delay_ms * MS).await;
        let started = Instant::now();
        leader.propose(command(PUT, "may-linger", "new")).await.expect("a write");
        started.elapsed()
    };
    let alone = write(0).await;
    let slowest = join_all((0..150).step_by(3).map(write)).await.into_iter().max().expect("a write");
    assert!(alone >= 20 * MS && slowest <= alone + 2 * MS, "{slowest:?}, but {alone:?} alone");

    // Without pacing, these would fill the window in half a round trip.
    let slowest = join_all((0..20).map(write)).await.into_iter().max().expect("a write");
    assert!(slowest <= alone + 10 * MS, "{slowest:?} in a burst, but {alone:?} alone");
}
