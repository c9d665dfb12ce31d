//! B29: a drained node gives up all it leads and all it hosts, and is then safe to stop; B31: leaders spread.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, View, eventually, key_of, shards_of};
use flotilla_e2e::load::Appenders;

/// How many groups each of these nodes leads.
fn leads(view: &View, gids: &[u64], nodes: &[u64]) -> Vec<usize> {
    let leaders: Vec<u64> = gids.iter().filter_map(|gid| view.leader(*gid)).map(|seen| seen.node).collect();
    nodes.iter().map(|node| leaders.iter().filter(|leader| *leader == node).count()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn b29_a_drained_node_is_safe_to_stop() {
    let cluster = Cluster::builder().nodes(5).shards(6).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[3, 4, 5]), (3, &[3])]).await;
    let appenders = Appenders::start(&cluster, 4).await;
    appenders.more(20).await;
    // Node 3 has a replica of everything, the controller's and the only one of group 3 included.
    cluster.flotilla(&["ctl", "drain", "3", "--wait"]).await.expect(0, &["hosts nothing", "safe to stop"]);
    // The directory says so first; the node tears down what it held as soon as it hears of it.
    eventually("node 3 has nothing left", Duration::from_secs(10), async || {
        let view = cluster.view().await;
        let rest = [0, 1, 2, 3].iter().any(|gid| view.replicas(*gid).any(|seen| seen.node == 3));
        if rest { Err(view.words()) } else { Ok(()) }
    })
    .await;
    let view = cluster.view().await;
    assert_eq!(view.replicas(0).count() + view.replicas(1).count() + view.replicas(2).count(), 9);
    cluster.stop(&[3]).await;
    appenders.more(40).await;
    appenders.stop_and_judge(&client).await;
    cluster.restart(&[3]);
    cluster.flotilla(&["ctl", "undrain", "3"]).await.expect(0, &["may host"]);
    cluster.finish().await;
}

const GIDS: [u64; 6] = [0, 1, 2, 3, 4, 5];
const NODES: &[u64] = &[1, 2, 3];
const SHARDS: u32 = 8;

/// Five groups and the controller, each on all three nodes.
async fn six_groups() -> (Cluster, Client) {
    let cluster = Cluster::builder().shards(SHARDS).setting("balance_leaders_after_ms", 1000).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, NODES), (2, NODES), (3, NODES), (4, NODES), (5, NODES)]).await;
    (cluster, client)
}

/// Appenders that keep these groups busy and no others, so many for each.
async fn keep_busy(cluster: &Cluster, client: &Client, busy: &[u64], each: usize) -> Appenders {
    let config = cluster.config(client).await;
    let shards = busy.iter().map(|gid| shards_of(&config, *gid)[0]);
    let keys = shards.flat_map(|shard| (0..each).map(move |nth| key_of(shard, SHARDS, nth)));
    Appenders::start_on(cluster, keys, Duration::from_millis(3)).await
}

/// Waits until nothing is left to spread: even counts alone are not that, while one node leads two busy groups.
async fn wait_spread(cluster: &Cluster, busy: &[u64]) -> View {
    eventually("every node leads two of six, and at most one busy one", Duration::from_secs(30), async || {
        let view = cluster.view().await;
        let (all, of_busy) = (leads(&view, &GIDS, NODES), leads(&view, busy, NODES));
        if all == [2, 2, 2] && of_busy.iter().all(|count| *count <= 1) {
            Ok(view)
        } else {
            Err(format!("they lead {all:?}, busy ones {of_busy:?}\n{}", view.words()))
        }
    })
    .await
}

/// Nothing swings back and forth: terms stand still, for longer than groups take to report their loads.
async fn assert_stays(cluster: &Cluster, spread: &View, appenders: &Appenders) {
    let terms = |view: &View| GIDS.map(|gid| view.leader(gid).map(|seen| seen.replica.term));
    appenders.more(50).await;
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(terms(&cluster.view().await), terms(spread));
}

#[tokio::test(flavor = "multi_thread")]
async fn b31_leaders_spread_after_a_restart_and_then_stay() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let (cluster, client) = six_groups().await;
    // One busy group is as well off at one node as at another.
    let appenders = keep_busy(&cluster, &client, &[1], 2).await;
    wait_spread(&cluster, &[1]).await;
    cluster.stop(&[2]).await;
    cluster.restart(&[2]);
    let spread = wait_spread(&cluster, &[1]).await;
    assert_stays(&cluster, &spread, &appenders).await;
    appenders.stop_and_judge(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b31_two_busy_leaders_of_one_node_are_parted_and_then_stay() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let (cluster, client) = six_groups().await;
    let even = wait_spread(&cluster, &[]).await;
    let node_of = |gid: u64| even.leader(gid).expect("all six are led").node;
    let node = NODES.iter().find(|node| **node != node_of(0)).expect("there are three");
    let busy: Vec<u64> = GIDS.into_iter().filter(|gid| node_of(*gid) == *node).collect();
    let appenders = keep_busy(&cluster, &client, &busy, 8).await;
    let spread = wait_spread(&cluster, &busy).await;
    assert_stays(&cluster, &spread, &appenders).await;
    appenders.stop_and_judge(&client).await;
    cluster.finish().await;
}
