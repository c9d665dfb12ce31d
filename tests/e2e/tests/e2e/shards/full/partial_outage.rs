//! A dead or busy group affects only its own shards.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, key_in_shard, shards_of};
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_proto::ctrl_v1::ShardConfig;

use crate::shards::{CONTROLLER_NODES, OTHER_NODES};

const SHARDS: u32 = 12;
/// The latency bound for a shard that the outage should not affect.
const LATENCY_MAX: Duration = Duration::from_secs(2);

/// Asserts that group `gid` serves a write and a read on each of `shards` within [`LATENCY_MAX`].
async fn assert_served(client: &Client, shards: &[u32], gid: u64) {
    let short_timeout_client = client.with_timeout(LATENCY_MAX);
    for shard in shards {
        let key = key_in_shard(*shard, SHARDS, 1);
        let written = short_timeout_client
            .append(key.clone(), "x")
            .await
            .unwrap_or_else(|error| panic!("shard {shard}: {error}"));
        let found =
            short_timeout_client.get(key).await.unwrap_or_else(|error| panic!("shard {shard}: {error}"));
        assert!(
            found.is_some_and(|found| found.version == written.version && found.gid == gid),
            "shard {shard}"
        );
    }
}

/// Asserts that a read of each of `shards` fails.
async fn assert_unserved(client: &Client, shards: &[u32]) {
    let short_timeout_client = client.with_timeout(Duration::from_secs(1));
    let reads = shards
        .iter()
        .map(async |shard| (shard, short_timeout_client.get(key_in_shard(*shard, SHARDS, 1)).await));
    for (shard, read) in futures::future::join_all(reads).await {
        assert!(read.is_err(), "shard {shard} of a dead group returned {read:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_group_affects_only_its_own_shards() {
    let cluster = Cluster::builder().nodes(6).shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, OTHER_NODES)]).await;
    let data = make_rows("row-", 200, 50);
    put_all(&client, &data).await;
    let before = cluster.config(&client).await;

    cluster.kill9(OTHER_NODES);
    cluster.leave_no_wait(&client, &[2]).await;
    cluster
        .wait_view("group 1 has applied the config that gives it all shards", |view| {
            let group = view.group(1).ok_or("no leader")?;
            if group.config > before.num { Ok(()) } else { Err(format!("at config {}", group.config)) }
        })
        .await;
    assert_served(&client, &shards_of(&before, 1), 1).await;
    assert_unserved(&client, &shards_of(&before, 2)).await;

    cluster.restart(OTHER_NODES);
    cluster.wait_settled(&client).await;
    assert_served(&client, &shards_of(&before, 2), 1).await;
    assert_get_all(&client, &data).await;
    cluster.wait_torn_down(&client, 2).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_from_live_groups_are_served_while_another_source_is_dead() {
    let cluster = Cluster::builder().nodes(6).shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, OTHER_NODES)]).await;
    let data = make_rows("row-", 200, 50);
    put_all(&client, &data).await;
    let before = cluster.config(&client).await;

    cluster.kill9(OTHER_NODES);
    cluster.join_no_wait(&client, &[(3, CONTROLLER_NODES)]).await;
    let after = cluster.config(&client).await;
    let from_live_group = shards_moved_from(&before, &after, 1);
    let from_dead_group = shards_moved_from(&before, &after, 2);
    assert!(
        !from_live_group.is_empty() && !from_dead_group.is_empty(),
        "group 3 must get shards from both groups: {from_live_group:?}, {from_dead_group:?}"
    );
    for shard in &from_live_group {
        cluster.wait_phase(3, *shard, flotilla_proto::kv_v1::ShardPhase::Serving).await;
    }
    assert_served(&client, &from_live_group, 3).await;
    assert_served(&client, &shards_of(&after, 1), 1).await;
    assert_unserved(&client, &from_dead_group).await;

    cluster.restart(OTHER_NODES);
    cluster.wait_settled(&client).await;
    assert_served(&client, &from_dead_group, 3).await;
    assert_get_all(&client, &data).await;
    cluster.finish().await;
}

/// Returns the shards that move from group `from` to group 3.
fn shards_moved_from(before: &ShardConfig, after: &ShardConfig, from: u64) -> Vec<u32> {
    let had: BTreeSet<u32> = shards_of(before, from).into_iter().collect();
    shards_of(after, 3).into_iter().filter(|shard| had.contains(shard)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn live_groups_serve_while_half_the_groups_are_dead() {
    let cluster = Cluster::builder().nodes(6).shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster
        .join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES), (3, OTHER_NODES), (4, OTHER_NODES)])
        .await;
    let config = cluster.config(&client).await;
    cluster.kill9(OTHER_NODES);
    for gid in [1, 2] {
        assert_served(&client, &shards_of(&config, gid), gid).await;
    }
    // The same holds for a new client with no cached routes.
    let new_client = cluster.client_with_timeout(LATENCY_MAX).await;
    for gid in [1, 2] {
        assert_served(&new_client, &shards_of(&config, gid), gid).await;
    }
    cluster.restart(OTHER_NODES);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_churn_does_not_slow_unmoved_shards() {
    let cluster = Cluster::builder().nodes(6).shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    put_all(&client, &make_rows("row-", 300, 200)).await;

    let churn = async {
        let mut configs = vec![cluster.config(&client).await];
        for _ in 0..4 {
            cluster.join_no_wait(&client, &[(9, OTHER_NODES)]).await;
            configs.push(cluster.wait_settled(&client).await);
            cluster.leave_no_wait(&client, &[9]).await;
            configs.push(cluster.wait_settled(&client).await);
            cluster.wait_torn_down(&client, 9).await;
        }
        configs
    };
    let stop = tokio_util::sync::CancellationToken::new();
    let watching = tokio::spawn(max_latencies(cluster.client().await, stop.clone()));
    let configs = churn.await;
    stop.cancel();
    let slowest = watching.await.unwrap();
    let is_unmoved = |shard: &u32| {
        configs.iter().all(|config| config.shards[*shard as usize] == configs[0].shards[*shard as usize])
    };
    let unmoved: Vec<u32> = (0..SHARDS).filter(is_unmoved).collect();
    assert!(!unmoved.is_empty() && unmoved.len() < SHARDS as usize, "only some shards may move: {unmoved:?}");
    for shard in unmoved {
        let slowest = slowest[shard as usize];
        assert!(slowest < LATENCY_MAX, "an operation on shard {shard}, which never moved, took {slowest:?}");
        assert!(!slowest.is_zero(), "shard {shard} got no requests");
    }
    cluster.finish().await;
}

/// Writes to every shard in a loop and returns the highest put latency of each.
async fn max_latencies(client: Client, stop: tokio_util::sync::CancellationToken) -> Vec<Duration> {
    let mut slowest = vec![Duration::ZERO; SHARDS as usize];
    while !stop.is_cancelled() {
        let requests = (0..SHARDS).map(async |shard| {
            let started = Instant::now();
            client
                .put(key_in_shard(shard, SHARDS, 2), "x")
                .await
                .unwrap_or_else(|error| panic!("shard {shard}: {error}"));
            started.elapsed()
        });
        let round_latencies = futures::future::join_all(requests).await;
        slowest
            .iter_mut()
            .zip(round_latencies)
            .for_each(|(slowest, round_latencies)| *slowest = round_latencies.max(*slowest));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    slowest
}
