//! A store or a node is gone and stays away: no writer waits for it, and no operator is left in the dark.

use flotilla_e2e::cluster::binary::run_in;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::proxy::{Proxy, Weather};
use serde_json::Value;

use crate::stage::{PATIENCE, Stage, Store};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};

async fn stage(store: Store, variables: &[(&str, &str)]) -> Stage {
    let cluster = Cluster::builder().shards(4).http().variables(variables);
    let stage = Stage::of(store, cluster, &[(1, &[1, 2, 3])]).await;
    stage.fill(4000).await;
    stage
}

/// Starts a slow dump, and takes the store away from under it.
async fn lose_the_store(stage: &Stage, prefix: &str, more: &[&str]) {
    let proxy = Proxy::start(stage.store.address(), Weather::default()).await;
    stage.store.write_keys("keys", SECRET_KEY, &proxy.address());
    stage.start(prefix, &[&["--dump-bytes-per-second=1000000"], more].concat()).await;
    stage.until("dump", |status| status["state"] == "dump").await;
    drop(proxy);
}

/// Waits until a metric of some nodes together is as wanted.
async fn until_metric(stage: &Stage, nodes: &[u64], name: &str, wanted: impl Fn(u64) -> bool) {
    eventually(name, PATIENCE, async || {
        let mut sum = 0;
        for node in nodes {
            sum += stage.cluster.metric(*node, name).await;
        }
        if wanted(sum) { Ok(()) } else { Err(sum.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_do_not_wait_for_a_store_that_is_gone() {
    let Some(store) = Store::start() else { return };
    let stage = stage(store, &[]).await;
    lose_the_store(&stage, "gone", &[]).await;
    stage.writable_again().await;
    let status = stage.status().await;
    assert_eq!(status["state"], "dump", "the store is still waited for: {status}");
    assert_eq!(status["files_dumped"], status["files"], "{status}");
    stage.store.write_keys("keys", SECRET_KEY, &stage.store.address());
    assert_eq!(stage.over().await["state"], "done");
    stage.verify("gone").await;
    assert_eq!(stage.store.manifest("gone")["sums"]["data"]["rows"], 4000, "nothing from after the thaw");
}

/// Whoever asked for a freeze to the end gets an end; and hears of it, although the store can never be tidied up.
#[tokio::test(flavor = "multi_thread")]
async fn a_freeze_to_the_end_does_not_outlast_the_store() {
    let Some(store) = Store::start() else { return };
    let stage = stage(store, &[]).await;
    lose_the_store(&stage, "end", &["--freeze-until=done", "--freeze-timeout-ms=10000"]).await;
    until_metric(&stage, &[1], "migration_read_only_milliseconds", |ms| ms > 0).await;
    assert_eq!(stage.status().await["freeze"]["read_only_ms"], Value::Null, "it is told while it lasts");
    let watched = tokio::time::timeout(PATIENCE, stage.cluster.flotilla(&["migration", "watch"])).await;
    let why = "given up after 10000 ms, since writers wait";
    let said = ["error target_unreachable in dump", why, "retry may help", "to tidy up", "object store"];
    watched.expect("it ends before the store's own two minutes").expect(1, &said);
    stage.cluster.flotilla(&["put", "after", "x"]).await.expect(0, &[]);
    until_metric(&stage, &[1, 2, 3], "migration_errors", |errors| errors == 1).await;
    until_metric(&stage, &[1], "migration_cleanup_pending", |owed| owed == 1).await;
}

/// The command as it is first typed, with keys in the nodes' environment; one of them is dead, and will never say that it has tidied up.
#[tokio::test(flavor = "multi_thread")]
async fn keys_of_the_environment_and_two_nodes_of_three_will_do() {
    let Some(store) = Store::start() else { return };
    let (url, endpoint) = (store.url("plain"), format!("http://{}", store.address()));
    let keys = [
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ("AWS_ENDPOINT_URL", &endpoint),
        ("AWS_ALLOW_HTTP", "true"),
    ];
    let stage = stage(store, &keys).await;
    stage.cluster.stop(&[3]).await;
    let words = ["migration", "start", &url, "--wait"];
    let waited = tokio::time::timeout(PATIENCE, stage.cluster.flotilla(&words)).await;
    waited.expect("the dead are not waited for").expect(0, &["done, 100 %", "to tidy up: node 3"]);
    let words = ["migration", "verify", &url, "--deep"];
    run_in(&words, std::process::Stdio::null(), &keys).await.expect(0, &["every byte was read"]);
    assert!(!stage.logs().contains(SECRET_KEY));

    let status = stage.status().await;
    let number = |value: &Value| value.as_u64().filter(|number| *number > 0).expect("more than nothing");
    let read_only_ms = number(&status["freeze"]["read_only_ms"]);
    until_metric(&stage, &[1], "migration_read_only_milliseconds", |ms| ms == read_only_ms).await;
    until_metric(&stage, &[1, 2], "backup_duration_milliseconds", |ms| ms >= read_only_ms).await;
    until_metric(&stage, &[1], "migration_progress", |percent| percent == 100).await;
    until_metric(&stage, &[1, 2], "migration_state{state=\"done\"}", |nodes| nodes == 2).await;
    until_metric(&stage, &[1, 2], "migration_errors", |errors| errors == 0).await;
    until_metric(&stage, &[1, 2], "dump_bytes", |bytes| bytes >= number(&status["bytes_dumped"])).await;
    until_metric(&stage, &[1, 2], "upload_bytes", |bytes| bytes >= number(&status["bytes_files"])).await;
}
