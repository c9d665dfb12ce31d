//! A dead group affects only its own shards.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, key_in_shard, shards_of};
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_proto::ctrl_v1::ShardConfig;

use super::{CONTROLLER_NODES, OTHER_NODES};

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
