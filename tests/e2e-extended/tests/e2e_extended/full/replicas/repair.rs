//! Automatic repair: the scheduler replaces the replicas of a lost node, and replicas that have stopped.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::proxy::LinkFaults;

use super::manual::{fill_and_purge_log, wait_group_on_nodes};
use super::refusals::corrupt_databases;

/// The smallest allowed value of `node-lost-after`.
const LOST_AFTER: &str = "8s";

#[tokio::test(flavor = "multi_thread")]
async fn lost_node_is_replaced_and_rejoins_empty() {
    let builder = Cluster::builder().nodes(5).shards(4).cluster_setting("node-lost-after", LOST_AFTER);
    let (cluster, client) =
        builder.zones(&["a", "b", "c", "", "a"]).start_with_groups(&[(1, &[1, 2, 4]), (2, &[2, 3, 4])]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    appenders.wait_for_acks(20).await;
    cluster.kill9(&[4]);
    // Nodes 3 and 5 are candidates. Node 5 hosts fewer replicas, but is in the same zone as node 1.
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3]).await;
    eventually("group 2 is repaired", Duration::from_secs(60), async || {
        let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
        let group = registry.group(2).ok_or("group 2 is not in the registry")?;
        let is_repaired = group.replicas.len() == 3 && !group.has_replica_on(4) && group.change.is_none();
        is_repaired.then_some(()).ok_or_else(|| format!("{group:?}"))
    })
    .await;
    // Nodes 1 and 5 are both in a zone that has no replica of group 2, and node 5 hosts fewer replicas.
    wait_group_on_nodes(&cluster, 2, &[2, 3, 5]).await;
    appenders.wait_for_acks(20).await;
    // The repaired groups tolerate another failure.
    cluster.kill9(&[2]);
    appenders.wait_for_acks(20).await;
    cluster.restart(&[2, 4]);
    cluster
        .wait_view("node 4 has removed its old replicas", |view| {
            let remaining: Vec<u64> =
                [1, 2].into_iter().filter(|gid| view.replicas(*gid).any(|entry| entry.node == 4)).collect();
            if remaining.is_empty() && view.nodes.contains_key(&4) {
                Ok(())
            } else {
                Err(format!("node 4 still hosts groups {remaining:?}"))
            }
        })
        .await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}

/// Stops `node`, corrupts the database of its replica of `gid`, and restarts it. Returns the replica's
/// directory.
async fn corrupt_replica(cluster: &Cluster, gid: u64, node: u64) -> PathBuf {
    cluster.stop(&[node]).await;
    let all = std::fs::read_dir(cluster.node(node).data_dir().join("data")).expect("a directory");
    let replica_entry =
        all.flatten().find(|entry| entry.file_name().to_string_lossy().starts_with(&format!("g{gid}-")));
    let replica = replica_entry.expect("the node hosts the group").path();
    corrupt_databases(&replica);
    cluster.restart(&[node]);
    replica
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_replica_on_live_node_is_replaced() {
    let builder = Cluster::builder().nodes(4).shards(4).cluster_setting("node-lost-after", LOST_AFTER);
    let (cluster, client) = builder.start_with_groups(&[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    appenders.wait_for_acks(20).await;
    let replica_dir = corrupt_replica(&cluster, 1, 3).await;
    wait_group_on_nodes(&cluster, 1, &[1, 2, 4]).await;
    eventually("the corrupt replica's directory is removed", Duration::from_secs(30), async || {
        (!replica_dir.exists()).then_some(()).ok_or_else(|| format!("{} exists", replica_dir.display()))
    })
    .await;
    // Another failure is tolerated only if group 1 has its new replica and group 2 kept its replica on
    // node 3.
    wait_group_on_nodes(&cluster, 2, &[1, 2, 3]).await;
    cluster.kill9(&[2]);
    appenders.wait_for_acks(20).await;
    cluster.restart(&[2]);
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_controller_replica_is_replaced() {
    let builder = Cluster::builder().nodes(4).shards(2).cluster_setting("node-lost-after", LOST_AFTER);
    let (cluster, client) = builder.start_with_groups(&[(1, &[1, 3, 4])]).await;
    corrupt_replica(&cluster, 0, 3).await;
    wait_group_on_nodes(&cluster, 0, &[1, 2, 4]).await;
    // Without node 2, the controller needs its new replica for a quorum.
    cluster.kill9(&[2]);
    cluster.join_no_wait(&client, &[(2, &[1, 3, 4])]).await;
    cluster.restart(&[2]);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphaned_replica_directory_is_removed() {
    let (cluster, client) = Cluster::builder().shards(2).start_with_groups(&[(1, &[1, 2, 3])]).await;
    let group = cluster.registry(&client).await.group(1).cloned().expect("the group has joined");
    let replica_path =
        |member| cluster.node(3).data_dir().join(format!("data/g1-i{}-m{member}", group.incarnation));
    // Member id 1 belongs to the controller, so that directory is certainly an orphan. Member 1 000 000 could
    // be a new replica that this node has not learned of yet, so its directory must stay.
    let orphan = replica_path(1);
    let unknown = replica_path(1_000_000);
    [&unknown, &orphan].into_iter().for_each(|dir| std::fs::create_dir(dir).expect("mkdir succeeds"));
    eventually("the orphaned directory is removed", Duration::from_secs(30), async || {
        (!orphan.exists()).then_some(()).ok_or_else(|| format!("{} exists", orphan.display()))
    })
    .await;
    assert!(unknown.exists());
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_replica_without_spare_node_is_reported_and_can_be_recreated() {
    let cluster = Cluster::builder().shards(4).cluster_setting("node-lost-after", LOST_AFTER).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    appenders.wait_for_acks(20).await;
    corrupt_replica(&cluster, 1, 3).await;
    eventually("the scheduler reports the blocker", Duration::from_secs(60), async || {
        let scheduler_status = client.admin().scheduler_status().await.map_err(|error| error.to_string())?;
        let expected_text = "no node can take the replica of group 1 on node 3";
        scheduler_status
            .blockers
            .iter()
            .any(|blocker| blocker.contains(expected_text))
            .then_some(())
            .ok_or_else(|| format!("{scheduler_status:?}"))
    })
    .await;
    for command in ["remove-replica", "add-replica"] {
        cluster.flotilla(&["ctl", command, "1", "3", "--force", "--wait"]).await.expect(0, &[]);
    }
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3]).await;
    appenders.wait_for_acks(20).await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeating_but_unreachable_node_gets_no_replica() {
    let builder = Cluster::builder().nodes(5).shards(4).cluster_setting("node-lost-after", LOST_AFTER);
    let (cluster, client) =
        builder.link_faults(LinkFaults::default()).start_with_groups(&[(1, &[1, 2, 4])]).await;
    cluster.proxy(5).hold_responses_after(0);
    cluster.kill9(&[4]);
    // Node 5 hosts fewer replicas than node 3, and would be chosen if it were reachable.
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3]).await;
    let scheduler_status = client.admin().scheduler_status().await.expect("the controller responds");
    let is_reported = scheduler_status
        .blockers
        .iter()
        .any(|blocker| blocker.contains("node 5 sends heartbeats but is unreachable at"));
    assert!(is_reported && cluster.proxy(5).is_holding(), "{scheduler_status:?}");
    eventually("node 5 is considered lost", Duration::from_secs(30), async || {
        let scheduler_status = client.admin().scheduler_status().await.map_err(|error| error.to_string())?;
        let is_lost = scheduler_status.nodes.iter().any(|entry| entry.node == 5 && entry.health == "lost");
        is_lost.then_some(()).ok_or_else(|| format!("{scheduler_status:?}"))
    })
    .await;
    let manual_add = cluster.flotilla(&["ctl", "add-replica", "1", "5"]).await;
    manual_add.expect(1, &["node 5 sends heartbeats but has been unreachable at its peer address"]);
}

/// While a replica is being added, another replica loses its disk and then its node. Unless the lost node is
/// replaced, the replica change would wait for it forever.
#[tokio::test(flavor = "multi_thread")]
async fn lost_node_is_replaced_during_a_replica_change() {
    let builder = Cluster::builder().nodes(5).shards(2).cluster_setting("node-lost-after", LOST_AFTER);
    let (cluster, client) = builder.tiny_snapshots().start_with_groups(&[(1, &[1, 2, 4])]).await;
    fill_and_purge_log(&cluster, &client).await;
    // The wait per chunk is capped at 3 s, so at this rate a snapshot transfer takes half a minute.
    cluster.flotilla(&["ctl", "settings", "snapshot-bytes-per-second=1"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "add-replica", "1", "3"]).await.expect(0, &[]);
    cluster.kill9(&[4]);
    cluster.node(4).wipe();
    cluster.restart(&[4]);
    eventually("the pending change replaces the wiped replica", Duration::from_secs(30), async || {
        let registry = cluster.registry(&client).await;
        let change = registry.group(1).and_then(|group| group.change.as_ref());
        let both = change.is_some_and(|change| change.adding_node == 3 && change.removing.len() == 1);
        both.then_some(()).ok_or_else(|| format!("{registry:?}"))
    })
    .await;
    cluster.kill9(&[4]);
    cluster.flotilla(&["ctl", "settings", "snapshot-bytes-per-second=default"]).await.expect(0, &[]);
    let appenders = Appenders::start_on_keys(&cluster, ["later".to_owned()], Duration::from_millis(3)).await;
    wait_group_on_nodes(&cluster, 1, &[1, 2, 3, 5]).await;
    appenders.wait_for_acks(20).await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_is_suspended_when_half_the_nodes_are_lost() {
    // The nodes' last heartbeats are up to a second apart. Even with the shortest timeout, all three nodes
    // must count as unreachable before the first is declared lost.
    let builder = Cluster::builder().nodes(6).shards(2).cluster_setting("node-lost-after", LOST_AFTER);
    let cluster = builder.start().await;
    let too_short = cluster.flotilla(&["ctl", "settings", "node-lost-after=7999ms"]).await;
    too_short.expect(2, &["node-lost-after: 7999", "at least 8000"]);
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 4]), (2, &[2, 3, 5]), (3, &[1, 3, 6])]).await;
    let before = cluster.registry(&client).await;
    // Kill exactly half of the nodes. The controller and every group keep a quorum, but no replica may be
    // replaced.
    cluster.kill9(&[4, 5, 6]);
    let blocker = eventually("the scheduler reports a blocker", Duration::from_secs(30), async || {
        let scheduler_status = client.admin().scheduler_status().await.map_err(|error| error.to_string())?;
        let lost = scheduler_status.nodes.iter().filter(|node| node.health == "lost").count();
        let first_blocker = scheduler_status.blockers.first().cloned().filter(|_| lost == 3);
        first_blocker.ok_or_else(|| format!("{scheduler_status:?}"))
    })
    .await;
    assert!(blocker.contains("only 3 of 6 nodes are reachable"), "{blocker}");
    let expected_text =
        ["the scheduler is blocked: only 3 of 6 nodes are reachable", "lost: no heartbeat for"];
    cluster.flotilla(&["status"]).await.expect(1, &expected_text);
    cluster.flotilla(&["ctl", "nodes"]).await.expect(0, &expected_text);
    client.put("key", "value").await.expect("every group has a quorum");
    let groups = cluster.registry(&client).await.groups;
    let changed = groups.iter().zip(&before.groups).filter(|(now, was)| now.replicas != was.replicas);
    assert_eq!(changed.count(), 0, "a replica was replaced: {groups:?}");
    cluster.restart(&[4, 5, 6]);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}
