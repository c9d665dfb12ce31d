//! A replica that loses its disk.

use flotilla_e2e::cluster::{Cluster, ClusterView};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};

const ALL_NODES: &[u64] = &[1, 2, 3, 4, 5];

/// Returns the member id of a group's replica on `node` and whether it is a voter, according to the leader.
/// Returns `None` while the member is being replaced, when the node briefly has both the old member and a
/// learner.
fn member_on(view: &ClusterView, gid: u64, node: u64) -> Option<(u64, bool)> {
    let leader = view.leader(gid)?;
    let mut members = leader.replica.members.iter().filter(|member| member.node == node);
    let only = members.next()?;
    members.next().is_none().then_some((only.member, only.voter))
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_replica_rejoins_with_new_member_id() {
    let (cluster, client) =
        Cluster::builder().nodes(5).shards(2).tiny_snapshots().start_with_groups(&[(1, ALL_NODES)]).await;
    let data = make_rows("row-", 300, 50);
    put_all(&client, &data).await;
    for (key, value) in data.iter().take(60) {
        // Sequential writes get one log entry each.
        client.put(key.clone(), value.clone()).await.unwrap();
    }
    // The snapshot and the log purge happen shortly after the writes that trigger them.
    cluster
        .wait_view("the log is purged, so that catching up needs a snapshot", |view| {
            let purged = view.leader(1).ok_or("no leader")?.replica.purged;
            if purged > 0 { Ok(()) } else { Err("nothing is purged".to_owned()) }
        })
        .await;
    // Pick a node that has no controller replica and does not lead the group.
    let leader = cluster.wait_leader(1).await;
    let victim = if leader == 5 { 4 } else { 5 };
    let before = cluster.view().await;
    let term = before.leader(1).expect("a leader").replica.term;
    let (old, _) = member_on(&before, 1, victim).expect("a member on each node");

    let appenders = Appenders::start(&cluster, 2).await;
    cluster.kill9(&[victim]);
    cluster.node(victim).wipe();
    appenders.wait_for_acks(20).await;
    cluster.restart(&[victim]);
    let new = cluster
        .wait_view("the wiped replica is a voter again, under another id, and has caught up", |view| {
            let (member, voter) = member_on(view, 1, victim).ok_or("not exactly one member")?;
            let replica =
                view.replicas(1).find(|entry| entry.node == victim).ok_or("no replica yet")?.replica;
            let caught_up =
                replica.snapshot > 0 && replica.applied >= before.leader(1).map_or(0, |l| l.replica.applied);
            if member != old && voter && replica.member == member && caught_up {
                Ok(member)
            } else {
                Err(format!("member {member} (was {old}), voter: {voter}, applied {}", replica.applied))
            }
        })
        .await;
    assert!(new > old, "member ids must not be reused");
    let after = cluster.view().await;
    assert_eq!(after.leader(1).expect("a leader").replica.term, term, "the term changed");
    appenders.wait_for_acks(20).await;
    appenders.stop_and_verify(&client).await;
    assert_get_all(&client, &data).await;
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}
