//! A node is given an old copy of its disk. Nothing on that disk says what is missing, and the group is idle: no new entry shows it.

use std::time::Duration;

use flotilla_raft_store::GroupLimits;
use flotilla_raft_store::test_machine::{APPEND, Answer, Query, command};
use flotilla_types::MemberId;
use tokio::time::{Instant, sleep};

use crate::common::{Cluster, PATIENCE, crash_image, eventually};

/// What a node does when it leads: whoever is missing learns, and votes once it has caught up.
async fn keep_members(cluster: &Cluster) {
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

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_of_a_disk_does_not_lead_and_catches_up() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(APPEND, "a", "1")).await;
    let leader = cluster.leader().await.n;
    let old = *cluster.nodes.keys().find(|n| **n != leader).expect("a follower");
    cluster.caught_up(old, leader).await;
    cluster.kill(old).await;
    let copy = crash_image(&cluster.dir(old));
    cluster.start_node(old).await;
    for _ in 0..10 {
        cluster.propose(command(APPEND, "a", "2")).await;
    }
    cluster.caught_up(old, leader).await;
    let acknowledged = || cluster.nodes[&leader].group.lag().get(&MemberId(old)) == Some(&Some(0));
    eventually("the leader knows that it has everything", acknowledged).await;

    cluster.kill(old).await;
    std::fs::remove_dir_all(cluster.dir(old)).expect("remove");
    std::fs::rename(copy.keep(), cluster.dir(old)).expect("rename");
    cluster.start_node(old).await;
    let handed_over = cluster.nodes[&leader].group.transfer_leader(MemberId(old)).await;
    assert!(handed_over.is_err(), "it was asked to lead: {handed_over:?}");

    let begun = Instant::now();
    let all = Answer::Value(Some(format!("1{}", "2".repeat(10)).into()));
    let is_whole = || {
        let same = cluster.nodes[&old].group.read_local(Query::Get("a")).as_ref() == Ok(&all);
        same && cluster.nodes.values().all(|node| node.group.members().voters.len() == 3)
    };
    while !is_whole() {
        assert!(begun.elapsed() < PATIENCE, "it never caught up");
        keep_members(&cluster).await;
        sleep(Duration::from_millis(20)).await;
    }
    cluster.propose(command(APPEND, "a", "3")).await;
    cluster.stop().await;
}
