//! Data stays intact while groups join, leave, crash and restart.

use std::time::Duration;

use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, TINY_SNAPSHOT_ENTRIES, key_in_shard, shards_of};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::rows::{assert_get_all, assert_scan, make_rows, put_all};

use super::{CONTROLLER_NODES, OTHER_NODES};

const SHARDS: u32 = 10;

#[tokio::test(flavor = "multi_thread")]
async fn each_group_serves_only_its_own_shards() {
    let cluster = Cluster::builder().nodes(6).shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, OTHER_NODES)]).await;
    let config = cluster.config(&client).await;
    let keys: Vec<String> = (0..SHARDS).map(|shard| key_in_shard(shard, SHARDS, 0)).collect();
    for key in &keys {
        client.put(key.clone(), format!("value of {key}")).await.unwrap();
    }

    cluster.kill9(OTHER_NODES);
    let short_timeout_client = client.with_timeout(Duration::from_secs(2));
    let responses = keys.iter().map(async |key| {
        short_timeout_client.get(key.clone()).await.map(|found| found.map(|found| found.value))
    });
    let responses = futures::future::join_all(responses).await;
    for ((shard, key), response) in (0..SHARDS).zip(&keys).zip(responses) {
        let alive = shards_of(&config, 1).contains(&shard);
        assert_eq!(response.is_ok(), alive, "{key} of shard {shard}: {response:?}");
        assert!(!alive || response.unwrap().unwrap() == format!("value of {key}"), "{key}");
    }

    cluster.restart(OTHER_NODES);
    for key in &keys {
        let found = client.get(key.clone()).await.unwrap().expect("the key exists");
        assert_eq!(found.value, format!("value of {key}"));
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_follows_joins_and_leaves() {
    let (cluster, client) =
        Cluster::builder().nodes(6).shards(SHARDS).start_with_groups(&[(1, OTHER_NODES)]).await;
    let first = make_rows("first-", 500, 100);
    put_all(&client, &first).await;
    cluster.join(&client, &[(2, CONTROLLER_NODES)]).await;
    assert_get_all(&client, &first).await;
    let second = make_rows("second-", 500, 100);
    put_all(&client, &second).await;
    cluster.leave(&client, &[1]).await;
    cluster.wait_torn_down(&client, 1).await;
    cluster.stop(OTHER_NODES).await;
    assert_get_all(&client, &first).await;
    assert_scan(&client, "second-", &second).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_survives_frequent_snapshots_and_restart() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let (cluster, client) =
        Cluster::builder().shards(SHARDS).tiny_snapshots().start_with_groups(&[(1, CONTROLLER_NODES)]).await;
    let data = make_rows("row-", 600, 50);
    for (key, value) in data.iter().take(100) {
        // Sequential writes get one log entry each, which triggers many snapshots.
        client.put(key.clone(), value.clone()).await.unwrap();
    }
    put_all(&client, &data).await;
    cluster.join(&client, &[(2, CONTROLLER_NODES)]).await;
    cluster.leave(&client, &[1]).await;
    cluster.join(&client, &[(3, CONTROLLER_NODES)]).await;
    assert_get_all(&client, &data).await;
    // The number of entries so far varies, because reports and chunks can be batched. These writes alone are
    // enough to trigger a snapshot in group 2 and in the controller.
    let key = key_in_shard(shards_of(&cluster.config(&client).await, 2)[0], SHARDS, 0);
    for entry in 1..=TINY_SNAPSHOT_ENTRIES {
        client.admin().configure("moves-max", &entry.to_string()).await.unwrap();
        client.put(key.clone(), "an entry").await.unwrap();
    }
    cluster
        .wait_view("logs are compacted behind snapshots", |view| {
            let compacted =
                |gid| view.replicas(gid).all(|entry| entry.replica.snapshot > 0 && entry.replica.purged > 0);
            if compacted(2) && compacted(0) { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;

    cluster.kill9(CONTROLLER_NODES);
    cluster.restart(CONTROLLER_NODES);
    assert_scan(&client, "row-", &data).await;
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_apply_once_across_reconfiguration_and_crashes() {
    let cluster = Cluster::builder().nodes(6).shards(SHARDS).tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES)]).await;
    let appenders = Appenders::start(&cluster, 10).await;
    appenders.wait_for_acks(100).await;
    cluster.join_no_wait(&client, &[(2, OTHER_NODES)]).await;
    cluster.join_no_wait(&client, &[(3, &[2, 4, 6])]).await;
    appenders.wait_for_acks(100).await;
    cluster.kill9(&[4]);
    cluster.leave_no_wait(&client, &[1]).await;
    appenders.wait_for_acks(100).await;
    cluster.restart(&[4]);
    cluster.kill9(&[5, 6]);
    cluster.restart(&[5, 6]);
    cluster.wait_settled(&client).await;
    cluster.wait_torn_down(&client, 1).await;
    cluster.join_no_wait(&client, &[(1, CONTROLLER_NODES)]).await;
    cluster.leave_no_wait(&client, &[2]).await;
    cluster.stop(&[4]).await;
    appenders.wait_for_acks(100).await;
    cluster.restart(&[4]);
    cluster.wait_settled(&client).await;
    appenders.wait_for_acks(100).await;
    appenders.stop_and_verify(&client).await;
    cluster.finish().await;
}
