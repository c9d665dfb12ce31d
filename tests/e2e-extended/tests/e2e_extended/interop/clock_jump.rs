//! A clock jump of all nodes is reported, and `flotilla ctl reset-clock` undoes it.

use std::time::Duration;

use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard};
use flotilla_e2e::raw_requests::{append, write_id};
use flotilla_proto::kv_v1::{Code, WriteId};
use flotilla_test_support::tools;

const NODES: &[u64] = &[1, 2, 3];
const SHARDS: u32 = 4;
const DAY_MS: u64 = 86_400_000;

#[tokio::test(flavor = "multi_thread")]
async fn clock_jump_is_reported_and_reset_clock_undoes_it() {
    let library = tools::datefudge();
    let (cluster, client) = Cluster::builder().shards(SHARDS).start_with_groups(&[(1, NODES)]).await;
    let [log, expired, during, new] = [0, 1, 2, 3].map(|nth| key_in_shard(1, SHARDS, nth));
    let before = append(write_id(1, 1), &log, "a");
    assert_eq!(cluster.command(&[1], &before).await.code(), Code::Ok);
    client.put_with_ttl(expired.clone(), "v", Duration::from_secs(3600)).await.unwrap();
    cluster.flotilla(&["ctl", "reset-clock"]).await.expect(0, &["nothing to reset"]);

    cluster.kill9(NODES);
    let day_ahead = [("LD_PRELOAD", library.to_str().unwrap()), ("DATEFUDGE", "-86400")];
    NODES.iter().for_each(|node| cluster.node(*node).start_with_env(&day_ahead));
    put_with_short_ttl(&client, &key_in_shard(1, SHARDS, 9)).await;
    client.admin().lock_migrations("alice", Duration::from_secs(1), Duration::ZERO).await.unwrap();
    let id = write_id(2, 1);
    let ahead = append(WriteId { issued_at_ms: id.issued_at_ms + DAY_MS, ..id }, &log, "b");
    assert_eq!(cluster.command(&[1], &ahead).await.code(), Code::Ok);
    let refused = cluster.flotilla(&["ctl", "reset-clock"]).await;
    assert!(refused.exit_code != 0 && refused.stderr.contains("differ by 86"), "{}", refused.stderr);

    cluster.kill9(NODES);
    cluster.restart(NODES);
    put_with_short_ttl(&client, &during).await;
    assert_eq!(cluster.command(&[1], &append(write_id(3, 1), &log, "x")).await.code(), Code::SessionExpired);
    assert!(client.get(during.clone()).await.unwrap().is_some(), "the shard's time is paused");
    expect_report(&cluster).await;

    cluster.flotilla(&["ctl", "reset-clock"]).await.expect(0, &["the controller and shard 1,", "ahead"]);
    assert_eq!(cluster.command(&[1], &append(write_id(4, 1), &log, "c")).await.code(), Code::Ok);
    assert_eq!(cluster.command(&[1], &before).await.code(), Code::SessionExpired);
    assert_eq!(cluster.command(&[1], &ahead).await.code(), Code::Ok);
    assert_eq!(client.get(log).await.unwrap().unwrap().value, "abc", "a retry was applied");
    assert_eq!(client.get(expired).await.unwrap(), None);
    put_with_short_ttl(&client, &new).await;
    eventually("the keys expire and the cluster is healthy", WAIT_TIMEOUT, async || {
        let values = (client.get(during.clone()).await.unwrap(), client.get(new.clone()).await.unwrap());
        let status = cluster.flotilla(&["status"]).await;
        (values == (None, None) && status.exit_code == 0).then_some(()).ok_or(status.stdout)
    })
    .await;
    client.admin().lock_migrations("bob", Duration::from_secs(1), WAIT_TIMEOUT).await.unwrap();
    cluster.finish().await;
}

/// Repeats the put if its outcome is unknown, as it is if a restart breaks its first attempt and a jump of
/// the shard's time then expires its write id.
async fn put_with_short_ttl(client: &flotilla_client::Client, key: &str) {
    eventually("a put with a TTL succeeds", WAIT_TIMEOUT, async || {
        let put = client.put_with_ttl(key.to_owned(), "v", Duration::from_millis(1)).await;
        put.map_err(|error| error.to_string())
    })
    .await;
}

/// Waits until `status` and the logs name the controller and shard 1, and no other shard.
async fn expect_report(cluster: &Cluster) {
    let found = eventually("status lists the clock jump", WAIT_TIMEOUT, async || {
        let found = cluster.flotilla(&["--json", "status"]).await.json()["clock_jumps"].clone();
        if found[1].is_null() { Err(found.to_string()) } else { Ok(found) }
    })
    .await;
    assert_eq!((&found[0]["gid"], &found[1]["shards"]), (&0.into(), &serde_json::json!([1])), "{found}");
    assert!(found[1]["ahead_ms"].as_u64().is_some_and(|ms| (DAY_MS / 2..=DAY_MS).contains(&ms)), "{found}");
    cluster.flotilla(&["status"]).await.expect(1, &["shard 1 of group 1 is 23 h", "ctl reset-clock"]);
    eventually("the logs name the clock jump", WAIT_TIMEOUT, async || {
        let logs: String = NODES.iter().map(|node| cluster.node(*node).log_text()).collect();
        let parts = ["the time of shards [1] is 86", "the time of the controller is 86", "ctl reset-clock"];
        parts.iter().find(|part| !logs.contains(**part)).map_or(Ok(()), |part| Err((*part).to_owned()))
    })
    .await;
}
