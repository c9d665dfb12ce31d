//! Draining a node, after which it hosts no replicas and is safe to stop, and leader balancing.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, ClusterView, eventually, key_in_shard, shards_of};
use flotilla_e2e::load::Appenders;

/// Returns how many of `gids` each of `nodes` leads.
fn leaders_per_node(view: &ClusterView, gids: &[u64], nodes: &[u64]) -> Vec<usize> {
    let leaders: Vec<u64> = gids.iter().filter_map(|gid| view.leader(*gid)).map(|entry| entry.node).collect();
    nodes.iter().map(|node| leaders.iter().filter(|leader| *leader == node).count()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_node_is_safe_to_stop() {
    let cluster = Cluster::builder().nodes(5).shards(6).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[3, 4, 5]), (3, &[3])]).await;
    let appenders = Appenders::start(&cluster, 4).await;
    appenders.wait_for_acks(20).await;
    // Node 3 has a replica of every group, including the controller and the only replica of group 3.
    cluster
        .flotilla(&["ctl", "drain", "3", "--wait"])
        .await
        .expect(0, &["hosts no replicas", "safe to stop"]);
    // The registry changes first. The node tears down its replicas when it learns of the change.
    eventually("node 3 has no replicas", Duration::from_secs(10), async || {
        let view = cluster.view().await;
        let has_replicas = [0, 1, 2, 3].iter().any(|gid| view.replicas(*gid).any(|entry| entry.node == 3));
        if has_replicas { Err(view.describe()) } else { Ok(()) }
    })
    .await;
    let view = cluster.view().await;
    assert_eq!(view.replicas(0).count() + view.replicas(1).count() + view.replicas(2).count(), 9);
    cluster.stop(&[3]).await;
    appenders.wait_for_acks(40).await;
    appenders.stop_and_verify(&client).await;
    cluster.restart(&[3]);
    cluster.flotilla(&["ctl", "drain", "--cancel", "3"]).await.expect(0, &["may host"]);
    cluster.finish().await;
}

const GIDS: [u64; 6] = [0, 1, 2, 3, 4, 5];
const NODES: &[u64] = &[1, 2, 3];
const SHARDS: u32 = 8;

/// Starts five groups and the controller, each on all three nodes.
async fn start_six_groups() -> (Cluster, Client) {
    let builder = Cluster::builder().shards(SHARDS).stable_leaders();
    let cluster = builder.cluster_setting("balance-leaders-after", "1s").start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, NODES), (2, NODES), (3, NODES), (4, NODES), (5, NODES)]).await;
    (cluster, client)
}

/// Starts `appenders_per_group` appenders for each of the `busy` groups, and none for the others. A group
/// gets at most 500 appends per second. With many appenders, that rate depends little on the latency.
async fn keep_busy(
    cluster: &Cluster,
    client: &Client,
    busy: &[u64],
    appenders_per_group: usize,
) -> Appenders {
    let config = cluster.config(client).await;
    let shards = busy.iter().map(|gid| shards_of(&config, *gid)[0]);
    let keys =
        shards.flat_map(|shard| (0..appenders_per_group).map(move |nth| key_in_shard(shard, SHARDS, nth)));
    Appenders::start_on_keys(cluster, keys, Duration::from_millis(2 * appenders_per_group as u64)).await
}

/// Waits until the groups' Raft leaders are balanced over the nodes. Equal leader counts are not enough: no
/// node may lead two busy groups.
async fn wait_leaders_balanced(cluster: &Cluster, busy: &[u64]) -> ClusterView {
    // After a transfer has timed out, the scheduler avoids its target for a minute.
    eventually("every node leads two groups, at most one busy", Duration::from_secs(120), async || {
        let view = cluster.view().await;
        let all = leaders_per_node(&view, &GIDS, NODES);
        let busy_counts = leaders_per_node(&view, busy, NODES);
        if all == [2, 2, 2] && busy_counts.iter().all(|count| *count <= 1) {
            Ok(view)
        } else {
            Err(format!("leaders per node: {all:?}, busy: {busy_counts:?}\n{}", view.describe()))
        }
    })
    .await
}

/// Asserts that the balancer does not oscillate: no term changes for longer than the load reporting interval.
async fn assert_leaders_stable(cluster: &Cluster, balanced: &ClusterView, appenders: &Appenders) {
    let terms = |view: &ClusterView| GIDS.map(|gid| view.leader(gid).map(|entry| entry.replica.term));
    appenders.wait_for_acks(50).await;
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(terms(&cluster.view().await), terms(balanced));
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_leaders_on_one_node_are_separated_then_stabilize() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let (cluster, client) = start_six_groups().await;
    let initial = wait_leaders_balanced(&cluster, &[]).await;
    let node_of = |gid: u64| initial.leader(gid).expect("every group has a leader").node;
    let node = NODES.iter().find(|node| **node != node_of(0)).expect("there are three nodes");
    let busy: Vec<u64> = GIDS.into_iter().filter(|gid| node_of(*gid) == *node).collect();
    let appenders = keep_busy(&cluster, &client, &busy, 24).await;
    let balanced = wait_leaders_balanced(&cluster, &busy).await;
    assert_leaders_stable(&cluster, &balanced, &appenders).await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}
