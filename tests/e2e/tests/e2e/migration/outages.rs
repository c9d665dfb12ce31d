//! The object store or a node stays down: writes resume, and the status names the cause.

use flotilla_e2e::cluster::binary::run_in;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use serde_json::Value;

use super::fixture::{Fixture, Store, TIMEOUT};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};

async fn fixture(store: Store, variables: &[(&str, &str)]) -> Fixture {
    let cluster = Cluster::builder().shards(4).http().variables(variables);
    let fixture = Fixture::of(store, cluster, &[(1, &[1, 2, 3])]).await;
    fixture.fill(4000).await;
    fixture
}

/// Starts a slow dump, and takes the store away from under it.
async fn lose_the_store(fixture: &Fixture, prefix: &str, more: &[&str]) {
    let proxy = Proxy::start(fixture.store.address(), LinkFaults::default()).await;
    fixture.store.write_keys("keys", SECRET_KEY, &proxy.address());
    fixture.start(prefix, &[&["--dump-bytes-per-second=1000000"], more].concat()).await;
    fixture.until("dump", |status| status["state"] == "dump").await;
    drop(proxy);
}

/// Waits until a metric of some nodes together is as wanted.
async fn until_metric(fixture: &Fixture, nodes: &[u64], name: &str, wanted: impl Fn(u64) -> bool) {
    eventually(name, TIMEOUT, async || {
        let mut sum = 0;
        for node in nodes {
            sum += fixture.cluster.metric(*node, name).await;
        }
        if wanted(sum) { Ok(()) } else { Err(sum.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_do_not_wait_for_a_store_that_is_gone() {
    let Some(store) = Store::start() else { return };
    let fixture = fixture(store, &[]).await;
    lose_the_store(&fixture, "gone", &[]).await;
    fixture.writable_again().await;
    let status = fixture.status().await;
    assert_eq!(status["state"], "dump", "the store is still waited for: {status}");
    assert_eq!(status["files_dumped"], status["files"], "{status}");
    fixture.store.write_keys("keys", SECRET_KEY, &fixture.store.address());
    assert_eq!(fixture.over().await["state"], "done");
    fixture.verify("gone").await;
    assert_eq!(fixture.store.manifest("gone")["sums"]["data"]["rows"], 4000, "nothing from after the thaw");
}

/// Whoever asked for a freeze to the end gets an end; and hears of it, although the store can never be tidied up.
#[tokio::test(flavor = "multi_thread")]
async fn a_freeze_to_the_end_does_not_outlast_the_store() {
    let Some(store) = Store::start() else { return };
    let fixture = fixture(store, &[]).await;
    lose_the_store(&fixture, "end", &["--freeze-until=done", "--freeze-timeout-ms=10000"]).await;
    until_metric(&fixture, &[1], "migration_read_only_milliseconds", |ms| ms > 0).await;
    assert_eq!(fixture.status().await["freeze"]["read_only_ms"], Value::Null, "it is told while it lasts");
    let watched = tokio::time::timeout(TIMEOUT, fixture.cluster.flotilla(&["migration", "watch"])).await;
    let why = "given up after 10000 ms, since writers wait";
    let said = ["error target_unreachable in dump", why, "retry may help", "to tidy up", "object store"];
    watched.expect("it ends before the store's own two minutes").expect(1, &said);
    fixture.cluster.flotilla(&["put", "after", "x"]).await.expect(0, &[]);
    until_metric(&fixture, &[1, 2, 3], "migration_errors", |errors| errors == 1).await;
    until_metric(&fixture, &[1], "migration_cleanup_pending", |owed| owed == 1).await;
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
    let fixture = fixture(store, &keys).await;
    fixture.cluster.stop(&[3]).await;
    let words = ["migration", "start", &url, "--wait"];
    let waited = tokio::time::timeout(TIMEOUT, fixture.cluster.flotilla(&words)).await;
    waited.expect("the dead are not waited for").expect(0, &["done, 100 %", "to tidy up: node 3"]);
    let words = ["migration", "verify", &url, "--deep"];
    run_in(&words, std::process::Stdio::null(), &keys).await.expect(0, &["every byte was read"]);
    assert!(!fixture.logs().contains(SECRET_KEY));

    let status = fixture.status().await;
    let number = |value: &Value| value.as_u64().filter(|number| *number > 0).expect("more than nothing");
    let read_only_ms = number(&status["freeze"]["read_only_ms"]);
    until_metric(&fixture, &[1], "migration_read_only_milliseconds", |ms| ms == read_only_ms).await;
    until_metric(&fixture, &[1, 2], "backup_duration_milliseconds", |ms| ms >= read_only_ms).await;
    until_metric(&fixture, &[1], "migration_progress", |percent| percent == 100).await;
    until_metric(&fixture, &[1, 2], "migration_state{state=\"done\"}", |nodes| nodes == 2).await;
    until_metric(&fixture, &[1, 2], "migration_errors", |errors| errors == 0).await;
    until_metric(&fixture, &[1, 2], "dump_bytes", |bytes| bytes >= number(&status["bytes_dumped"])).await;
    until_metric(&fixture, &[1, 2], "upload_bytes", |bytes| bytes >= number(&status["bytes_files"])).await;
}
