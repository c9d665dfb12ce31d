//! B30: a node that is gone for too long is done without, and so is a replica that has stopped.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::proxy::LinkFaults;

use super::manual::{fill_and_purge, wait_on};
use super::refused::spoil_rows;

/// The shortest silence that may be set.
const LOST_AFTER_MS: u64 = 8000;

#[tokio::test(flavor = "multi_thread")]
async fn b30_a_lost_node_is_replaced_and_comes_back_empty() {
    let builder = Cluster::builder().nodes(5).shards(4).setting("node_lost_after_ms", LOST_AFTER_MS);
    let cluster = builder.zones(&["a", "b", "c", "", "a"]).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 4]), (2, &[2, 3, 4])]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    appenders.more(20).await;
    cluster.kill9(&[4]);
    // Nodes 3 and 5 could take it. 5 hosts less, but shares its zone with 1.
    wait_on(&cluster, 1, &[1, 2, 3]).await;
    eventually("group 2 is whole again", Duration::from_secs(60), async || {
        let directory = client.admin().directory().await.map_err(|error| error.to_string())?;
        let group = directory.group(2).ok_or("it is gone")?;
        let whole = group.replicas.len() == 3 && !group.is_on(4) && group.change.is_none();
        whole.then_some(()).ok_or_else(|| format!("{group:?}"))
    })
    .await;
    // Of nodes 1 and 5, both in a zone without the group, 5 hosts less.
    wait_on(&cluster, 2, &[2, 3, 5]).await;
    appenders.more(20).await;
    // Now another may fail.
    cluster.kill9(&[2]);
    appenders.more(20).await;
    cluster.restart(&[2, 4]);
    cluster
        .wait_view("node 4 has let go of what it had", |view| {
            let left: Vec<u64> =
                [1, 2].into_iter().filter(|gid| view.replicas(*gid).any(|seen| seen.node == 4)).collect();
            if left.is_empty() && view.nodes.contains_key(&4) {
                Ok(())
            } else {
                Err(format!("it has {left:?}"))
            }
        })
        .await;
    appenders.stop_and_judge(&client).await;
    cluster.finish().await;
}

/// Spoils the rows of one group's replica behind its node's back. Gives the replica's directory.
async fn ruin(cluster: &Cluster, gid: u64, node: u64) -> PathBuf {
    cluster.stop(&[node]).await;
    let all = std::fs::read_dir(cluster.node(node).data().join("data")).expect("a directory");
    let own =
        all.flatten().find(|entry| entry.file_name().to_string_lossy().starts_with(&format!("g{gid}-")));
    let replica = own.expect("the node hosts it").path();
    spoil_rows(&replica);
    cluster.restart(&[node]);
    replica
}

#[tokio::test(flavor = "multi_thread")]
async fn b30_a_replica_that_has_stopped_on_a_living_node_is_replaced() {
    let builder = Cluster::builder().nodes(4).shards(4).setting("node_lost_after_ms", LOST_AFTER_MS);
    let cluster = builder.start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    appenders.more(20).await;
    let remains = ruin(&cluster, 1, 3).await;
    wait_on(&cluster, 1, &[1, 2, 4]).await;
    eventually("what is left of it is removed", Duration::from_secs(30), async || {
        (!remains.exists()).then_some(()).ok_or_else(|| format!("{} is there", remains.display()))
    })
    .await;
    // Now another may fail: group 1 needs its new replica for that, and group 2 its old one on node 3.
    wait_on(&cluster, 2, &[1, 2, 3]).await;
    cluster.kill9(&[2]);
    appenders.more(20).await;
    cluster.restart(&[2]);
    appenders.stop_and_judge(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b30_so_is_one_of_the_controller() {
    let builder = Cluster::builder().nodes(4).shards(2).setting("node_lost_after_ms", LOST_AFTER_MS);
    let cluster = builder.start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 3, 4])]).await;
    ruin(&cluster, 0, 3).await;
    wait_on(&cluster, 0, &[1, 2, 4]).await;
    // The controller needs its new replica for this.
    cluster.kill9(&[2]);
    cluster.join_only(&client, &[(2, &[1, 3, 4])]).await;
    cluster.restart(&[2]);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b30_rows_that_the_log_has_forgotten_go_once_nobody_needs_them() {
    let cluster = Cluster::builder().shards(2).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    let group = cluster.directory(&client).await.group(1).cloned().expect("it has joined");
    let rows = |member| cluster.node(3).data().join(format!("data/g1-i{}-m{member}", group.incarnation));
    // The first id is the controller's, so group 1 has no such member. Of the other, this node may not have heard yet.
    let (former, unknown) = (rows(1), rows(1_000_000));
    [&unknown, &former].into_iter().for_each(|dir| std::fs::create_dir(dir).expect("it can be made"));
    eventually("they are removed", Duration::from_secs(30), async || {
        (!former.exists()).then_some(()).ok_or_else(|| format!("{} is there", former.display()))
    })
    .await;
    assert!(unknown.exists());
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b30_a_stopped_replica_with_nowhere_to_go_is_named_and_made_anew_by_hand() {
    let cluster = Cluster::builder().shards(4).setting("node_lost_after_ms", LOST_AFTER_MS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3])]).await;
    let appenders = Appenders::start(&cluster, 3).await;
    appenders.more(20).await;
    ruin(&cluster, 1, 3).await;
    eventually("the controller says so", Duration::from_secs(60), async || {
        let care = client.admin().care().await.map_err(|error| error.to_string())?;
        let words = "no node can take the replica of group 1 on node 3";
        care.obstacles.iter().any(|one| one.contains(words)).then_some(()).ok_or_else(|| format!("{care:?}"))
    })
    .await;
    for command in ["remove-replica", "add-replica"] {
        cluster.flotilla(&["ctl", command, "1", "3", "--wait"]).await.expect(0, &[]);
    }
    wait_on(&cluster, 1, &[1, 2, 3]).await;
    appenders.more(20).await;
    appenders.stop_and_judge(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b30_a_node_that_is_heard_but_cannot_be_reached_gets_no_replica() {
    let builder = Cluster::builder().nodes(5).shards(4).setting("node_lost_after_ms", LOST_AFTER_MS);
    let cluster = builder.link_faults(LinkFaults::default()).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 4])]).await;
    cluster.proxy(5).hold_answers_after(0);
    cluster.kill9(&[4]);
    // Node 5 hosts less.
    wait_on(&cluster, 1, &[1, 2, 3]).await;
    let care = client.admin().care().await.expect("the controller answers");
    let is_told = care.obstacles.iter().any(|words| words.contains("node 5 is heard, but does not answer"));
    assert!(is_told && cluster.proxy(5).is_holding(), "{care:?}");
    eventually("it counts as silent", Duration::from_secs(30), async || {
        let care = client.admin().care().await.map_err(|error| error.to_string())?;
        let is_lost = care.nodes.iter().any(|seen| seen.node == 5 && seen.health == "lost");
        is_lost.then_some(()).ok_or_else(|| format!("{care:?}"))
    })
    .await;
    let by_hand = cluster.flotilla(&["ctl", "add-replica", "1", "5"]).await;
    by_hand.expect(1, &["node 5 is heard, but has not answered at its address"]);
}

/// A replica is being added when another one loses its disk, and then its node: the change would wait for its vote for ever.
#[tokio::test(flavor = "multi_thread")]
async fn b30_a_lost_node_is_replaced_in_the_middle_of_a_change() {
    let builder = Cluster::builder().nodes(5).shards(2).setting("node_lost_after_ms", LOST_AFTER_MS);
    let cluster = builder.tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 4])]).await;
    fill_and_purge(&cluster, &client).await;
    // A snapshot takes half a minute now.
    cluster.flotilla(&["ctl", "settings", "snapshot-bytes-per-second=1"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "add-replica", "1", "3"]).await.expect(0, &[]);
    cluster.kill9(&[4]);
    cluster.node(4).wipe();
    cluster.restart(&[4]);
    eventually("the new disk is part of that change", Duration::from_secs(30), async || {
        let directory = cluster.directory(&client).await;
        let change = directory.group(1).and_then(|group| group.change.as_ref());
        let both = change.is_some_and(|change| change.joins == 3 && change.goes.len() == 1);
        both.then_some(()).ok_or_else(|| format!("{directory:?}"))
    })
    .await;
    cluster.kill9(&[4]);
    cluster.flotilla(&["ctl", "settings", "snapshot-bytes-per-second=default"]).await.expect(0, &[]);
    let appenders = Appenders::start_on(&cluster, ["later".to_owned()], Duration::from_millis(3)).await;
    wait_on(&cluster, 1, &[1, 2, 3, 5]).await;
    appenders.more(20).await;
    appenders.stop_and_judge(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b30_whoever_cannot_see_most_nodes_replaces_nobody() {
    // The nodes' last words are up to a second apart. Also with the shortest setting all three are missed before the first is given up.
    let builder = Cluster::builder().nodes(6).shards(2).setting("node_lost_after_ms", LOST_AFTER_MS);
    let cluster = builder.start().await;
    let hasty = cluster.flotilla(&["ctl", "settings", "node-lost-after-ms=7999"]).await;
    hasty.expect(2, &["node-lost-after-ms: 7999", "at least 8000"]);
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 4]), (2, &[2, 3, 5]), (3, &[1, 3, 6])]).await;
    let before = cluster.directory(&client).await;
    // Half of the nodes, which is no majority: the controller and every group go on, and nothing is placed elsewhere.
    cluster.kill9(&[4, 5, 6]);
    let obstacle = eventually("what is in the way is said", Duration::from_secs(30), async || {
        let care = client.admin().care().await.map_err(|error| error.to_string())?;
        let lost = care.nodes.iter().filter(|node| node.health == "lost").count();
        let said = care.obstacles.first().cloned().filter(|_| lost == 3);
        said.ok_or_else(|| format!("{care:?}"))
    })
    .await;
    assert!(obstacle.contains("only 3 of 6 nodes are seen"), "{obstacle}");
    let words = ["stuck: only 3 of 6 nodes are seen", "given up: out of touch for"];
    cluster.flotilla(&["status"]).await.expect(1, &words);
    cluster.flotilla(&["ctl", "nodes"]).await.expect(0, &words);
    client.put("key", "value").await.expect("every group has its majority");
    let groups = cluster.directory(&client).await.groups;
    let changed = groups.iter().zip(&before.groups).filter(|(now, was)| now.replicas != was.replicas);
    assert_eq!(changed.count(), 0, "something was placed elsewhere: {groups:?}");
    cluster.restart(&[4, 5, 6]);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}
