//! Log reversion: a follower restarts from an old copy of its disk.
//!
//! The copy is self-consistent, so the follower cannot detect the loss locally. The group is idle, so no new
//! append reveals it either.

use std::time::Duration;

use flotilla_raft_store::GroupLimits;
use flotilla_raft_store::test_machine::{APPEND, Query, command};
use flotilla_types::MemberId;
use tokio::time::{Instant, sleep};

use crate::common::{Cluster, TEST_TIMEOUT, crash_image, eventually, found};

/// Does one step of the membership repair that a leader's node performs in production: adds missing members
/// as learners, and promotes learners that have caught up.
async fn reconcile_members(cluster: &Cluster) {
    let leader = &cluster.leader().await.group;
    let members = leader.members();
    for node in cluster.nodes.values() {
        let id = MemberId(node.n);
        if members.learners.contains_key(&id) && leader.lag().get(&id) == Some(&Some(0)) {
            let all = cluster.nodes.keys().copied().map(MemberId).collect();
            let _ = leader.change_members(all).await;
        } else if !members.voters.contains_key(&id) {
            let _ = leader.add_learner(id, node.peer()).await;
        }
    }
}

/// Reported against another system: <https://github.com/etcd-io/etcd/issues/10166>.
#[tokio::test(flavor = "multi_thread")]
async fn member_restored_from_old_disk_cannot_lead_and_catches_up() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(APPEND, "a", "1")).await;
    let leader = cluster.leader().await.n;
    let reverted = *cluster.nodes.keys().find(|n| **n != leader).expect("a follower");
    cluster.wait_caught_up(reverted, leader).await;
    cluster.kill(reverted).await;
    let copy = crash_image(&cluster.dir(reverted));
    cluster.start_node(reverted).await;
    for _ in 0..10 {
        cluster.propose(command(APPEND, "a", "2")).await;
    }
    cluster.wait_caught_up(reverted, leader).await;
    let acknowledged = || cluster.nodes[&leader].group.lag().get(&MemberId(reverted)) == Some(&Some(0));
    eventually("the leader sees the follower caught up", acknowledged).await;

    cluster.kill(reverted).await;
    std::fs::remove_dir_all(cluster.dir(reverted)).expect("remove");
    std::fs::rename(copy.keep(), cluster.dir(reverted)).expect("rename");
    cluster.start_node(reverted).await;
    let transferred = cluster.nodes[&leader].group.transfer_leader(MemberId(reverted)).await;
    assert!(transferred.is_err(), "leadership was transferred to the reverted member: {transferred:?}");

    let started = Instant::now();
    let all = found(format!("1{}", "2".repeat(10)));
    let is_recovered = || {
        let same = cluster.nodes[&reverted].group.read_local(Query::Get("a")).as_ref() == Ok(&all);
        same && cluster.nodes.values().all(|node| node.group.members().voters.len() == 3)
    };
    while !is_recovered() {
        assert!(started.elapsed() < TEST_TIMEOUT, "the reverted member did not catch up");
        reconcile_members(&cluster).await;
        sleep(Duration::from_millis(20)).await;
    }
    let stopped = futures::FutureExt::now_or_never(cluster.nodes[&leader].group.stopped());
    assert!(stopped.is_none(), "the reverted member stopped its leader: {stopped:?}");
    cluster.propose(command(APPEND, "a", "3")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_killed_right_after_a_write_refuses_a_later_snapshot_without_it() {
    let mut cluster = Cluster::start(3, GroupLimits { keep_entries: 0, ..GroupLimits::default() }).await;
    cluster.propose(command(APPEND, "a", "old")).await;
    let image_of = |n| crash_image(&cluster.dir(n));
    for n in 1..=3 {
        eventually("the node has the write", || cluster.nodes[&n].group.machine().applied() == 1).await;
    }
    sleep(Duration::from_millis(500)).await;
    let images = [1, 2, 3].map(|n| (n, image_of(n)));
    cluster.propose(command(APPEND, "a", "lost")).await;
    let holder = cluster.leader().await.n;
    cluster.kill(holder).await;
    let others: Vec<u64> = cluster.nodes.keys().copied().collect();
    for (n, image) in images.into_iter().filter(|(n, _)| *n != holder) {
        cluster.kill(n).await;
        std::fs::remove_dir_all(cluster.dir(n)).expect("remove");
        std::fs::rename(image.keep(), cluster.dir(n)).expect("rename");
    }
    for n in others {
        cluster.start_node(n).await;
    }
    for _ in 0..10 {
        cluster.propose(command(APPEND, "a", "new")).await;
    }
    let leader = cluster.leader().await.group.clone();
    let started = Instant::now();
    while leader.status().purged < Some(10) {
        assert!(started.elapsed() < TEST_TIMEOUT, "the leader did not purge its log");
        leader.snapshot_now().await.expect("a snapshot");
        sleep(Duration::from_millis(50)).await;
    }
    drop(leader);

    cluster.start_node(holder).await;
    let group = &cluster.nodes[&holder].group;
    let reason = tokio::time::timeout(TEST_TIMEOUT, group.stopped()).await.expect("the replica stops");
    assert!(group.has_diverged(), "{reason}");
    assert_eq!(group.read_local(Query::Get("a")), Ok(found("oldlost")));
    cluster.stop().await;
}
