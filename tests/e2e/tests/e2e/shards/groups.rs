//! Data stays intact while groups join, leave, crash and restart.

use std::time::Duration;

use flotilla_checker::history::OpOutcome;
use flotilla_checker::{CheckLimits, check_history_with_limits};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, TINY_SNAPSHOT_ENTRIES, eventually, key_in_shard, shards_of};
use flotilla_e2e::load::{Appenders, RandomClients};
use flotilla_e2e::proxy::LinkFaults;
use flotilla_e2e::rows::{assert_get_all, assert_scan, make_rows, put_all};
use flotilla_types::GroupId;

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
    let cluster = Cluster::builder().nodes(6).shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, OTHER_NODES)]).await;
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
    let cluster = Cluster::builder().shards(SHARDS).tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES)]).await;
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
async fn replica_catches_up_on_missed_configs() {
    let cluster = Cluster::builder().shards(SHARDS).tiny_snapshots().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let data = make_rows("row-", 300, 50);
    put_all(&client, &data).await;

    cluster.stop(&[3]).await;
    for shard in 0..4 {
        cluster.move_no_wait(&client, shard, 1).await;
        cluster.move_no_wait(&client, shard, 2).await;
    }
    // Group 3 bootstraps while one of its nodes is down.
    cluster.join(&client, &[(3, CONTROLLER_NODES)]).await;
    cluster.leave(&client, &[1]).await;
    let latest = cluster.config(&client).await.num;
    assert!(latest >= 6, "node 3 must miss several configs, but the latest is {latest}");

    cluster.restart(&[3]);
    for gid in [2, 3].map(GroupId) {
        eventually("node 3 has caught up and leads", WAIT_TIMEOUT, async || {
            client.admin().transfer_leader(gid, 3).await.map_err(|error| error.to_string())?;
            let leader = cluster.wait_leader(gid.get()).await;
            if leader == 3 { Ok(()) } else { Err(format!("node {leader} leads")) }
        })
        .await;
    }
    assert_get_all(&client, &data).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn history_is_linearizable_on_unreliable_network() {
    // A proxy chunk (one TCP read) can hold many messages and a cut loses everything in flight, so cutting on
    // 1.5% of the chunks loses more than 10% of the messages.
    let _permit = limiter::acquire(Weight::Medium).await;
    let link_faults = LinkFaults { delay_max: Duration::from_millis(26), cut_per_mille: 15 };
    let cluster = Cluster::builder()
        .nodes(4)
        .shards(SHARDS)
        .tiny_snapshots()
        .setting("heartbeat", "'150ms'")
        .setting("election_min", "'600ms'")
        .setting("election_max", "'1200ms'")
        .link_faults(link_faults)
        .start()
        .await;
    let client = cluster.client_with_timeout(Duration::from_secs(60)).await;
    cluster.join_no_wait(&client, &[(1, CONTROLLER_NODES)]).await;
    let appenders = Appenders::start(&cluster, 10).await;
    let shared: Vec<String> = (0..3).map(|index| format!("shared-{index}")).collect();
    let random_clients = RandomClients::start(&cluster, 5, &shared, 60).await;
    appenders.wait_for_acks(50).await;
    cluster.join_no_wait(&client, &[(2, &[2, 3, 4])]).await;
    appenders.wait_for_acks(50).await;
    cluster.join_no_wait(&client, &[(3, &[4, 1, 2])]).await;
    cluster.leave_no_wait(&client, &[1]).await;
    appenders.wait_for_acks(50).await;
    let history = random_clients.join().await;

    let cuts: u64 = cluster.nodes().into_iter().map(|node| cluster.proxy(node).cuts()).sum();
    assert!(cuts > 50, "only {cuts} connections were cut, too few for this test");
    cluster.nodes().into_iter().for_each(|node| cluster.proxy(node).heal());
    appenders.stop_and_verify(&client).await;
    let counted = history.iter().filter(|op| !matches!(op.outcome, OpOutcome::Fail { .. })).count();
    println!("{counted} operations on shared keys, {cuts} connections cut");
    assert!(counted > 200, "only {counted} operations on shared keys");
    let limits = CheckLimits { shards: Some(SHARDS), ..CheckLimits::default() };
    let verdicts = check_history_with_limits(&history, &limits);
    let violations: Vec<_> = verdicts.violations().map(|violation| &violation.message[..]).collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(
        verdicts.per_checker.iter().any(|verdict| verdict.checker == "wgl" && verdict.keys > 0),
        "{:?}",
        verdicts.per_checker
    );
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scale_out_and_in_preserves_all_keys() {
    const KEYS: usize = 100_000;
    let _permit = limiter::acquire(Weight::Medium).await;
    let cluster = Cluster::builder().shards(16).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES)]).await;
    let data = make_rows("row-", KEYS, 20);
    let appenders = Appenders::start(&cluster, 4).await;
    put_all(&client, &data).await;
    cluster.join(&client, &[(2, CONTROLLER_NODES)]).await;
    cluster.join(&client, &[(3, CONTROLLER_NODES)]).await;
    appenders.wait_for_acks(50).await;
    cluster.leave(&client, &[2, 3]).await;
    appenders.stop_and_verify(&client).await;
    assert_scan(&client, "row-", &data).await;
    let held =
        cluster.view().await.group(1).map(|group| group.shards.iter().map(|shard| shard.keys).sum::<u64>());
    assert_eq!(held, Some(KEYS as u64 + 4), "expected only the rows and one key per appender");
    cluster.wait_torn_down(&client, 2).await;
    cluster.wait_torn_down(&client, 3).await;
    cluster.finish().await;
}
