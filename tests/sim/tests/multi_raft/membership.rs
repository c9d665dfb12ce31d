//! Member 4 replaces member 1, and the leader changes meanwhile.

use std::collections::BTreeSet;

use flotilla_raft_store::MembershipError;
use flotilla_raft_store::test_machine::{PUT, Query, QueryResponse, command, incompressible_bytes};
use flotilla_types::MemberId;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, MS, SECOND, peer, wait_until};

fn members(ids: [u64; 3]) -> BTreeSet<MemberId> {
    ids.map(MemberId).into()
}

/// Returns a group that node 2 leads, and whose learner on node 4 has caught up.
async fn start_with_learner() -> Cluster {
    let mut cluster = Cluster::start(1).await;
    cluster.start_node(4).await;
    cluster.replica(1).add_learner(MemberId(4), peer(4)).await.expect("a learner");
    assert_eq!(cluster.replica(1).transfer_leader(MemberId(2)).await, Ok(true));
    sleep(SECOND).await;
    cluster
}

/// Makes the leader append the joint membership, and abandons the change before its second step.
async fn enter_joint_membership(cluster: &Cluster, leader: u64) {
    timeout(MS, cluster.replica(leader).change_members(members([2, 3, 4]))).await.expect_err("unfinished");
    sleep(100 * MS).await;
    assert!(cluster.replica(leader).members().is_joint);
}

/// The joint membership gets two successors whose quorums do not overlap: node 2 completes the change, and
/// node 3 rolls it back.
#[tokio::test(start_paused = true)]
async fn rollback_by_a_new_leader_loses_no_acknowledged_write() {
    let cluster = start_with_learner().await;
    // Node 4 will answer the heartbeats of node 3 long before it has this entry.
    cluster.net.block(2, 4);
    cluster.net.limit_bandwidth(3, 4, Some(20_000));
    cluster.replica(2).propose(command(PUT, "big", incompressible_bytes(1, 500_000))).await.expect("a write");
    enter_joint_membership(&cluster, 2).await;
    cluster.isolate(2);
    timeout(MS, cluster.replica(2).change_members(members([2, 3, 4]))).await.expect_err("no quorum");

    cluster.block_requests(1, 3);
    wait_until("node 3 leads", 10 * SECOND, || cluster.replica(3).is_leader()).await;
    sleep(SECOND).await;
    let rollback = cluster.replica(3).change_members(members([1, 2, 3])).await;
    let write = timeout(SECOND, cluster.replica(3).propose(command(PUT, "key", "new"))).await;
    let acknowledged = if matches!(write, Ok(Ok(_))) { "new" } else { "old" };

    let term = cluster.terms()[0];
    cluster.isolate(3);
    [(2, 4), (4, 2)].into_iter().for_each(|(from, to)| cluster.net.heal(from, to));
    let has_committed = || cluster.replica(2).watch().borrow().applied_term > term;
    wait_until("node 2 commits in a later term", 30 * SECOND, has_committed).await;
    let found = cluster.replica(2).read(Query::Get("key")).await;
    assert_eq!(found, Ok(QueryResponse::Value(Some(acknowledged.into()))));
    assert!(matches!(rollback, Err(MembershipError::InProgress(_))), "{rollback:?}");
}
